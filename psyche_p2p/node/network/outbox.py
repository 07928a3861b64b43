"""What this peer sends: kept for whoever asks, gossiped in order by one task."""

from __future__ import annotations

import asyncio

from psyche_p2p.errors import Unavailable
from psyche_p2p.log import get_logger
from psyche_p2p.net.gossip.pubsub import Gossip
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.wire import Envelope

_QUEUED = 4096
_log = get_logger(__name__)


class Outbox:
    """Sends without waiting; what gossip loses is repeated by its author or pulled.

    Whoever missed it gets it by comparing what it holds with us, so it is kept.
    """

    def __init__(self, statements: StatementPool) -> None:
        self._statements = statements
        self._waiting: asyncio.Queue[bytes] = asyncio.Queue(_QUEUED)

    def send(self, envelope: Envelope) -> None:
        """Tell everyone, whoever's words these are; dropped when too much waits to be sent."""
        self._statements.add(envelope)
        try:
            self._waiting.put_nowait(envelope.raw)
        except asyncio.QueueFull:
            _log.debug("too much to say at once: left to anti-entropy")

    async def run(self, gossip: Gossip) -> None:
        """Send what was said, until cancelled."""
        while True:
            data = await self._waiting.get()
            try:
                await gossip.pass_on(data)
            except Unavailable as error:
                _log.debug("not gossiped", cause=str(error))
