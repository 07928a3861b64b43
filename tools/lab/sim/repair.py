"""A simulated peer's anti-entropy: the shipped pool and core, over simulated calls."""

import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

from lab.sim.network import Blocks, Network, size_bytes
from psyche_p2p.common.ids import Height, PeerId
from psyche_p2p.coordinator import State
from psyche_p2p.member.inputs import BlocksReceived, CallFailed, HeightReported, Input
from psyche_p2p.member.member import MemberCore
from psyche_p2p.net.bulk.protocol import limit_statements
from psyche_p2p.net.gossip.anti_entropy import AntiEntropy
from psyche_p2p.net.gossip.statement_pool import Frontier, StatementPool
from psyche_p2p.wire import DecidedBlock, Envelope

_DIGEST_BYTES = 220
_ID_BYTES = 34


class Partner(Protocol):
    """The part of `SimPeer` that anti-entropy uses."""

    index: int
    is_honest: bool
    is_online: bool

    @property
    def now_ms(self) -> int: ...
    @property
    def member(self) -> MemberCore: ...
    @property
    def repair(self) -> Repair: ...
    def read_blocks(self, first: Height, count: int) -> tuple[DecidedBlock, ...]: ...
    def handle(self, event: Input) -> None: ...
    def on_envelope(self, envelope: Envelope) -> None: ...
    def later(self, delay_ms: int, call: Callable[..., None], *arguments: Any) -> None: ...


class _Pool(StatementPool):
    """A pool that looks envelopes up instead of opening them, since most signatures are fake."""

    def __init__(
        self,
        member: MemberCore,
        frontier: Frontier,
        on_new: Callable[[Envelope], None],
        sealed: dict[bytes, Envelope],
    ) -> None:
        super().__init__(member.state.run_id, member.is_member, frontier, on_new)
        self._sealed = sealed

    def verify(self, envelope: bytes) -> Envelope:
        return self._sealed[envelope]


class Repair:
    """The simulator's counterpart of `Reconciler`, for one incarnation of a peer.

    A Byzantine peer repairs its own losses and answers calls, but it passes no statement on. That
    wastes more periods than a call that hangs, since a hanging member is not called meanwhile.

    Args:
        sealed: Every envelope that a pool has held, by its bytes. All peers share it.
    """

    def __init__(
        self,
        peer: Partner,
        network: Network,
        period_s: float,
        rng: random.Random,
        sealed: dict[bytes, Envelope],
    ) -> None:
        self._peer = peer
        self._network = network
        self._period_ms = round(1000 * period_s)
        self._rng = rng
        self._sealed = sealed
        self._reported: list[Envelope] = []
        """What the pool has reported, and the member has yet to get."""
        frontier = self._find_frontier(peer.member.state)
        self._pool = _Pool(peer.member, frontier, self._reported.append, sealed)
        self._core = AntiEntropy(self._pool, period_s, rng.choice, peer.member.is_awaited)

    def start(self, partners: dict[PeerId, Partner]) -> None:
        """Call these peers in turn. Their periods are out of phase, as those of real peers are."""
        if partners:
            self._peer.later(self._rng.randrange(self._period_ms), self._begin_exchange, partners)

    def add(self, envelope: Envelope) -> None:
        """Keep an envelope that the member has sent, or gets by gossip."""
        if self._pool.add(envelope):
            self._sealed[envelope.raw] = envelope
            self._reported.pop()

    def follow(self, state: State) -> None:
        """Move the pool to the state after a block."""
        self._pool.move_to(self._find_frontier(state))
        if self._reported:  # not at once: the member's other effects come first
            self._peer.later(0, self._deliver)

    def _find_frontier(self, state: State) -> Frontier:
        member = self._peer.member
        is_recovering = member.wal_state.is_recovering_at(Height(state.height + 1))
        return Frontier.from_state(state, member.view, is_recovering=is_recovering)

    def _deliver(self) -> None:
        peer = self._peer
        while self._reported and peer.is_online:  # the peer may crash after any of them
            envelope = self._reported.pop(0)
            # An attacker's member must not learn what was sent in its name, or it would object.
            if peer.is_honest or envelope.sender != peer.member.peer:
                peer.on_envelope(envelope)

    def _begin_exchange(self, partners: dict[PeerId, Partner]) -> None:
        self._peer.later(self._period_ms, self._begin_exchange, partners)
        chosen = self._core.on_due(list(partners), self._peer.now_ms / 1000)
        if chosen is not None:
            self._continue(partners[chosen], self._exchange(partners[chosen]))

    def _continue(self, other: Partner, exchange: Iterator[int]) -> None:
        """Run an exchange up to its next message, and send that."""
        sent_bytes = next(exchange, None)
        if sent_bytes is None:
            self._core.on_success(other.member.peer)
            return
        delay_ms = self._network.send_reliably(sent_bytes, self._rng)
        self._peer.later(delay_ms, self._on_arrival, other, exchange)

    def _on_arrival(self, other: Partner, exchange: Iterator[int]) -> None:
        # Unlike gossip a call is retransmitted, so only a storm is likely to make it fail.
        is_lost = self._rng.random() < self._network.loss**8
        is_near = self._network.is_connected(self._peer.index, other.index)
        if other.is_online and is_near and not is_lost:
            self._continue(other, exchange)
            return
        self._core.on_failure(other.member.peer, self._peer.now_ms / 1000)
        self._peer.handle(CallFailed(other.member.peer))

    def _exchange(self, other: Partner) -> Iterator[int]:
        """Perform the calls of one exchange, and yield the size of each message on its way."""
        peer = self._peer
        ours = self._pool.digest()
        yield _ID_BYTES
        theirs = other.repair._pool.digest()
        yield 0 if theirs == ours else _DIGEST_BYTES
        plan = self._core.on_digest(theirs)
        if plan.first_block is not None:
            yield _ID_BYTES
            blocks = other.read_blocks(plan.first_block, plan.block_count)
            yield size_bytes(Blocks(blocks))
            peer.handle(BlocksReceived(blocks))
        if peer.is_online and not theirs.is_recovering:
            peer.handle(HeightReported(other.member.peer, Height(theirs.height + 1)))
        if plan.pull is None or not other.is_honest:
            return
        yield _ID_BYTES * sum(len(named.ids) for named in plan.pull.sets)
        wanted = other.repair._pool.wanted(plan.pull)
        pulled = limit_statements(other.repair._pool.lacking(plan.pull))
        yield sum(map(len, pulled))
        offered = self._core.on_pulled(wanted, pulled)
        self._deliver()
        if offered and peer.is_honest:
            yield sum(map(len, offered))
            other.repair._on_pushed(offered)

    def _on_pushed(self, envelopes: Sequence[bytes]) -> None:
        for envelope in envelopes:
            self._pool.accept(envelope)
        self._deliver()
