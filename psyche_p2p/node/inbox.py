"""Routing of incoming envelopes, member inputs and events, shared by all stages of a peer."""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from psyche_p2p.common import events
from psyche_p2p.common.clock import Clock
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import rules_of
from psyche_p2p.member.inputs import Input, MessageReceived, PeersRelayed
from psyche_p2p.member.member import MemberCore
from psyche_p2p.net.gossip.pubsub import Gossip, Validation, ignore, validate_sender
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.node.status.reporting import log_event
from psyche_p2p.node.status.waits import WaitWatch
from psyche_p2p.node.storage.writes import measure_written_bytes
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.wire import Envelope

_MAX_EARLY_ENVELOPES = 2048
_MAX_QUEUED_INPUTS = 4096  # gossip beyond this is dropped and left to anti-entropy


class Dispatcher:
    """Router of inputs to the member's queue and of events to the event sink."""

    def __init__(self, clock: Clock, sink: Callable[[events.Event], None]) -> None:
        self._clock = clock
        self._sink = sink
        self.inputs: asyncio.Queue[Input] = asyncio.Queue()
        self.history = PeerHistory()
        """Summary of the events emitted in this home directory, also by earlier processes."""
        self.waits = WaitWatch()

    def dispatch(self, message: Input | events.Event) -> None:
        """Queue an input for the member, or emit and log an event."""
        if isinstance(message, events.Event):
            self.emit(message)
            log_event(message, self.history.run_history)
        else:
            self.inputs.put_nowait(message)

    def emit(self, event: events.Event) -> None:
        """Record an event in the history and pass it to the sink."""
        self.history.on_event(events.Recorded(self._clock.time_ms(), event))
        self.waits.on_event(event)
        self._sink(event)

    def on_traffic(self, event: events.Event) -> None:
        """Emit a report of the network, and tell the member which peers are relayed."""
        if isinstance(event, events.Traffic):
            event = replace(event, written_bytes=measure_written_bytes())
        self.emit(event)
        if isinstance(event, events.PathsChanged):
            self.dispatch(PeersRelayed(frozenset(event.relayed)))


class Inbox:
    """Receiver of a run's envelopes, which buffers them until the member exists."""

    def __init__(self, config: RunConfig, dispatcher: Dispatcher) -> None:
        self._config = config
        self._rules = rules_of(config)
        self._dispatcher = dispatcher
        self._member: MemberCore | None = None
        self.early: deque[Envelope] = deque(maxlen=_MAX_EARLY_ENVELOPES)
        """Envelopes that arrived before the member existed; they may never be sent again."""

    def attach(self, member: MemberCore) -> None:
        """Deliver the buffered envelopes, and all later ones, to the member."""
        self._member = member
        while self.early:
            self.on_envelope(self.early.popleft())

    async def listen(self, gossip: Gossip, statements: StatementPool) -> None:
        """Receive gossip until cancelled."""
        while True:
            envelope = await gossip.receive()
            has_room = self._dispatcher.inputs.qsize() < _MAX_QUEUED_INPUTS
            # The pool itself calls `on_envelope` for each statement that is new to it.
            if has_room and not statements.add(envelope):
                self.on_envelope(envelope)

    def on_envelope(self, envelope: Envelope) -> None:
        """Deliver or buffer an envelope whose signature has been verified."""
        if self._member is not None:
            self._dispatcher.dispatch(MessageReceived(envelope))
            return
        self.early.append(envelope)

    def validate(self, envelope: Envelope) -> Validation:
        """Decide whether gossip accepts, ignores or rejects an envelope."""
        if self._member is not None and not envelope.is_of(self._member.state.genesis):
            return ignore("signed for another genesis of this run")
        is_member = self.is_member(envelope.sender)
        return validate_sender(envelope, self._config.run.owner, is_member=is_member)

    def is_member(self, peer: PeerId) -> bool:
        """Return whether a peer is a member or, before the log is synced, could be one."""
        if self._member is not None:
            return self._member.is_member(peer)
        rules = self._rules
        # A peer's own invitation shows only in the log, so with an owner anyone could be a member.
        return rules.owner is not None or rules.names(peer)
