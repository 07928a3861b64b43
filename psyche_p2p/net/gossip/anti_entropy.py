"""Anti-entropy: members reconcile their statement pools to recover what gossip loses.

Each period a peer compares its digest with that of one member; where they differ, both end
with the union. This is push-pull (Demers et al., 1987): if a fraction `p` of the peers lack a
statement, about `p * p` lack it one exchange later. Each peer calls the members in turn, in a
random order of its own, so that one which has not answered for a whole turn is probably gone.

This is the only repair of lost votes and round statements, so no partner may hold it up: exchanges
begin on schedule, beside those that hang.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import Height, PeerId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import limit_statements
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.wire import AntiEntropyDigest, DecidedBlock
from psyche_p2p.wire.requests import PullRequest

MAX_BLOCKS_AT_ONCE = 64
_LATE_S = 0.05
"""A timer that fires this late shows that this machine is short of CPU time."""
_RESPITE_S = 1.0
"""The seconds by which such a machine postpones an exchange. The failure detector allows them."""
_STRIKES = 3
"""The number of failed exchanges in a row after which a member is left out for a while."""
_PENALTY_S = 60.0
"""The seconds for which a failing member is left out at first; each further failure doubles it."""
_LONGEST_PENALTY_S = 3600.0
EXCHANGE_S = 60.0
"""The seconds that one exchange may take, so that a trickling peer cannot block anti-entropy."""
_log = get_logger(__name__)
FindMembers = Callable[[], Mapping[PeerId, Contact]]
OnBlocks = Callable[[PeerId, Sequence[DecidedBlock]], None]
OnHeight = Callable[[PeerId, Height], None]
"""Takes a member and the height that it is deciding, which is one above the tip of its log."""


@dataclass(frozen=True, slots=True)
class Exchange:
    """The requests to send to a member, given its digest."""

    pull: PullRequest | None
    """The ids in each of our statement sets that differs from the member's; None if none does."""
    first_block: Height | None
    """The first missing height, if the member's log is longer than ours."""
    block_count: int = 0


class AntiEntropy:
    """Sans-IO core of anti-entropy: scheduling, partner choice and backoff.

    Args:
        is_awaited: Tells whether the run may wait for a member. Such a member is never in backoff,
            or an attacker that makes a few calls fail could cut it off for an hour.
    """

    def __init__(
        self,
        pool: StatementPool,
        period_s: float,
        choose: Callable[[Sequence[PeerId]], PeerId],
        is_awaited: Callable[[PeerId], bool],
    ) -> None:
        self._pool = pool
        self._period_s = period_s
        self._choose = choose
        self._is_awaited = is_awaited
        self._next_at: float | None = None
        self._in_progress: set[PeerId] = set()
        """The members with which an exchange has begun, and has not ended."""
        self._called_at: dict[PeerId, float] = {}
        self._strikes: dict[PeerId, int] = {}
        self._backoff_until: dict[PeerId, float] = {}

    def next_deadline(self) -> float | None:
        """Return when to call `on_due`; None before the first call."""
        return self._next_at

    def on_due(self, members: Sequence[PeerId], now: float) -> PeerId | None:
        """Begin an exchange with the available member whose last call is the oldest.

        The caller ends it with `on_success` or `on_failure`.
        """
        self._next_at = now + self._period_s
        self._pool.begin_period()
        partners = [peer for peer in members if self._is_available(peer, now)]
        if not partners:
            return None
        # A member that is new, or back from a failure, queues behind the others.
        self._called_at = {peer: self._called_at.get(peer, now) for peer in partners}
        oldest = min(self._called_at.values())
        partner = self._choose([peer for peer in partners if self._called_at[peer] == oldest])
        self._called_at[partner] = self._next_at
        self._in_progress.add(partner)
        return partner

    def _is_available(self, peer: PeerId, now: float) -> bool:
        if peer in self._in_progress:
            return False
        return self._backoff_until.get(peer, 0.0) <= now or self._is_awaited(peer)

    def on_digest(self, theirs: AntiEntropyDigest) -> Exchange:
        """Compare a member's digest with ours and plan the exchange."""
        height = self._pool.frontier.height
        pull = self._pool.differing(theirs)
        behind = max(0, theirs.height - height)
        return Exchange(
            pull=pull if pull.sets else None,
            first_block=Height(height + 1) if behind else None,
            block_count=min(behind, MAX_BLOCKS_AT_ONCE),
        )

    def on_pulled(self, wanted: PullRequest, envelopes: Sequence[bytes]) -> Sequence[bytes]:
        """Add the pulled statements, and return the envelopes that the member wants pushed.

        Raises WireError if the member sent an invalid statement. An honest member relays only
        statements that it has verified.
        """
        for envelope in envelopes:
            self._pool.accept(envelope)
        return limit_statements(self._pool.named(wanted))

    def on_failure(self, peer: PeerId, now: float) -> None:
        """Count a failed exchange; repeated failures put the member in exponential backoff."""
        self._in_progress.discard(peer)
        if self._is_awaited(peer):
            return
        strikes = self._strikes.get(peer, 0) + 1
        self._strikes[peer] = strikes
        if strikes >= _STRIKES:  # each further failure renews the backoff
            self._backoff_until = {
                other: until for other, until in self._backoff_until.items() if until > now
            }
            doublings = min(strikes - _STRIKES, 10)  # capped, or the power would overflow one day
            penalty_s = _PENALTY_S * 2.0**doublings
            self._backoff_until[peer] = now + min(penalty_s, _LONGEST_PENALTY_S)

    def on_success(self, peer: PeerId) -> None:
        """End a successful exchange, which clears the member's failures."""
        self._in_progress.discard(peer)
        self.forgive(peer)

    def forgive(self, peer: PeerId) -> None:
        """Clear a member's failures and backoff, as when its route has changed."""
        self._strikes.pop(peer, None)
        self._backoff_until.pop(peer, None)


class Reconciler:
    """Driver that performs the exchanges of `AntiEntropy` over the bulk plane."""

    def __init__(
        self,
        pool: StatementPool,
        core: AntiEntropy,
        client: BulkClient,
        clock: Clock,
        find_members: FindMembers,
        on_blocks: OnBlocks,
        on_height: OnHeight = lambda _peer, _height: None,
        on_failure: Callable[[PeerId], None] = lambda _peer: None,
    ) -> None:
        self._pool = pool
        self._core = core
        self._client = client
        self._clock = clock
        self._find_members = find_members
        self._on_blocks = on_blocks
        self._on_height = on_height
        self._on_failure = on_failure

    async def run(self) -> None:
        """Begin an exchange in every period, until cancelled."""
        exchanges: list[asyncio.Task[None]] = []
        try:
            while True:
                await self._wait_until_due()
                for ended in [task for task in exchanges if task.done()]:
                    exchanges.remove(ended)
                    ended.result()
                members = self._find_members()
                peer = self._core.on_due(sorted(members), self._clock.monotonic_s())
                if peer is not None:
                    exchanges.append(asyncio.create_task(self._compare_with(members[peer])))
        finally:
            await cancel_all(exchanges)

    async def _wait_until_due(self) -> None:
        due_at = self._core.next_deadline()
        if due_at is None:
            return
        await asyncio.sleep(max(0.0, due_at - self._clock.monotonic_s()))
        # Under overload, most statements that an exchange finds missing wait in a queue, and it
        # would only delay them further. A slow answer is no such sign: its sender may intend it.
        late_s = self._clock.monotonic_s() - due_at
        if _LATE_S < late_s < _RESPITE_S:
            await asyncio.sleep(_RESPITE_S - late_s)

    async def _compare_with(self, contact: Contact) -> None:
        try:
            await asyncio.wait_for(self._exchange(contact), EXCHANGE_S)
            self._core.on_success(contact.peer)
        except (TimeoutError, PsycheError) as error:
            _log.debug("anti-entropy failed", peer=short_id(contact.peer), cause=str(error))
            self._core.on_failure(contact.peer, self._clock.monotonic_s())
            self._on_failure(contact.peer)

    async def _exchange(self, contact: Contact) -> None:
        theirs = await self._client.compare(contact, self._pool.digest())
        exchange = self._core.on_digest(theirs)
        if exchange.first_block is not None:
            blocks = await self._client.log(contact, exchange.first_block, exchange.block_count)
            self._on_blocks(contact.peer, blocks)
        # A recovering peer may have voted above its height, so its height is no evidence.
        if not theirs.is_recovering:
            self._on_height(contact.peer, Height(theirs.height + 1))
        if exchange.pull is not None:
            wanted, envelopes = await self._client.pull(contact, exchange.pull)
            offered = self._core.on_pulled(wanted, envelopes)
            if offered:
                await self._client.push(contact, offered)
