"""The queue of outgoing envelopes, which one task gossips in order."""

import asyncio

from psyche_p2p.common.log import get_logger
from psyche_p2p.net.gossip.pubsub import Gossip
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.wire import Envelope

_MAX_QUEUED = 4096
_log = get_logger(__name__)


class Outbox:
    """Non-blocking sender of envelopes.

    Each is also added to the statement pool, so that a peer that misses it gets it by anti-entropy.
    """

    def __init__(self, statements: StatementPool) -> None:
        self._statements = statements
        self._waiting: asyncio.Queue[bytes] = asyncio.Queue(_MAX_QUEUED)

    def send(self, envelope: Envelope) -> None:
        """Queue an envelope, by any author, for gossip; drop it if the queue is full."""
        self._statements.add(envelope)
        try:
            self._waiting.put_nowait(envelope.raw)
        except asyncio.QueueFull:
            _log.debug("outbox full; message left to anti-entropy")

    async def run(self, gossip: Gossip) -> None:
        """Gossip queued envelopes until cancelled."""
        while True:
            await gossip.pass_on(await self._waiting.get())
