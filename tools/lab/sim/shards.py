"""Sharded aggregation in the simulator: its ground truth and invariants, and a peer's data plane.

A sum is only a hash. A false one is registered with the stripes in which it is wrong.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol, TypeAlias

from lab.attacks.catalogue import Attack
from lab.sim.monitor import Monitor
from lab.sim.schedule import DISK_FAULTS, FaultKind, Schedule
from psyche_p2p.common.ids import BlobHash, PeerId
from psyche_p2p.coordinator import State
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.member.effects import CheckSums, FetchPiece, FetchSum, ReduceShard
from psyche_p2p.member.inputs import Input, PieceFetched, ShardReduced, SumFetched, SumsChecked
from psyche_p2p.wire.messages import AttestedBlob, Receipt, Reduction, ShardSum, SumAttestation
from psyche_p2p.wire.records import ClosedRound

ShardEffect: TypeAlias = FetchPiece | ReduceShard | FetchSum | CheckSums
_INDEX_BYTES_PER_SHARD = 40
_CRASHES = (FaultKind.CRASH, FaultKind.WITHDRAW, FaultKind.SLEEP, *DISK_FAULTS)


@dataclass
class ShardTruth:
    """The holders of every blob and the false sums, and the invariants that refer to them."""

    schedule: Schedule
    monitor: Monitor
    index_of: Callable[[PeerId], int]
    holders: defaultdict[Hashable, list[int]] = field(default_factory=lambda: defaultdict(list))
    """The peers that serve each piece or sum."""
    audiences: dict[Hashable, set[PeerId]] = field(default_factory=dict)
    """Of a withheld piece, the only honest peers that its trainer serves."""
    wrong_stripes: dict[ShardSum, range] = field(default_factory=dict)
    malformed: set[ShardSum] = field(default_factory=set)
    counts: Counter[str] = field(default_factory=Counter)
    """How often each notable thing has happened."""

    def compute_sum(self, closed: ClosedRound, shard: int, salt: bytes = b"") -> ShardSum:
        """Return the true sum of a shard or, with a salt, another."""
        updates = b"".join(blob.blob_hash for blob in closed.accepted)
        blob_hash = BlobHash(hash_parts("sum", updates, bytes([shard]), salt))
        size_bytes = self.schedule.count_sum_bytes(closed.bits) // closed.shard_count
        return ShardSum(shard, blob_hash, size_bytes)

    def list_stripes(self, closed: ClosedRound, shard: int) -> range:
        return range(shard, self.schedule.stripe_count, closed.shard_count)

    def on_block(self, before: State, after: State) -> None:
        """Check a block that no honest peer has stored before."""
        if before.sealed is None or after.closed_count == before.closed_count:
            return
        closed, schedule = after.closed_rounds[-1], self.schedule
        crashed = {i for fault in schedule.faults if fault.kind in _CRASHES for i in fault.peers}
        is_connected = all(fault.kind in _CRASHES for fault in schedule.faults)
        steady = {
            p for p in self.monitor.honest if is_connected and self.index_of(p) not in crashed
        }
        is_mild = is_connected and len(crashed) <= 1 and len(schedule.byzantine) <= 1
        sums = {shard_sum.shard: shard_sum for shard_sum in closed.sums}
        for shard, group in enumerate(closed.groups):
            where = f"round {closed.round}, shard {shard}"
            if shard in sums:
                self._check_sum(closed, sums[shard], steady.intersection(group.seats), where)
                continue
            self.counts["void shards"] += 1
            if is_mild:
                self.monitor.report("one attacker and one crash void no shard", where)
        strikes = {member.peer: member.strikes for member in before.members}
        for peer in (m.peer for m in after.members if m.strikes > strikes.get(m.peer, m.strikes)):
            self.counts["strikes"] += 1
            if peer in steady and not schedule.links.loss:
                self.monitor.report("no reachable honest reducer is struck", f"{closed.round}")

    def _check_sum(
        self, closed: ClosedRound, settled: ShardSum, live: set[PeerId], where: str
    ) -> None:
        if set(self.holders[settled]) <= self.schedule.byzantine_indices:
            self.monitor.report("a settled sum is held", where)
        if settled == self.compute_sum(closed, settled.shard):
            self.counts["true sums settled"] += 1
            return
        self.counts["false sums settled"] += 1
        seats = closed.groups[settled.shard].seats
        attackers = set(seats) - self.monitor.honest
        if live or 2 * len(attackers) < len(seats) or settled in self.malformed:
            self.monitor.report("a group with a live honest member has no false sum", where)


class Host(Protocol):
    """The part of `SimPeer` that its data plane uses."""

    index: int

    @property
    def state(self) -> State: ...
    def handle(self, event: Input) -> None: ...
    def later(self, delay_ms: int, call: Callable[..., None], *arguments: Any) -> None: ...
    def download(
        self, blob: Hashable, size: int, origins: Iterable[int], on_done: Callable[[bool], None]
    ) -> None: ...


class DataPlane:
    """Performs an honest member's effects on pieces and sums. What it holds survives a crash."""

    def __init__(self, host: Host, me: PeerId, truth: ShardTruth) -> None:
        self._host = host
        self._me = me
        self._truth = truth
        self._rng = random.Random(f"stripes {truth.schedule.seed} {host.index}")
        self._held: set[Hashable] = set()
        self._waiting: dict[Hashable, list[Callable[[bool], None]]] = {}

    def restart(self) -> None:
        self._waiting = {}

    def perform(self, effect: ShardEffect) -> None:
        match effect:
            case FetchPiece():
                self._fetch_piece(effect)
            case ReduceShard():
                self._reduce(effect)
            case FetchSum():
                self._fetch_sum(effect)
            case CheckSums():
                self._check(effect)

    def after_sums(self, call: Callable[[], None]) -> None:
        """Call once the sums of the recent closed rounds are here, as a trainer needs them."""
        sums = (s for closed in self._host.state.closed_rounds for s in closed.sums)
        lacking = [shard_sum for shard_sum in sums if shard_sum not in self._held]
        if not lacking:
            call()
            return
        done = _after_all(len(lacking), lambda _: self.after_sums(call))
        for shard_sum in lacking:
            self._get(shard_sum, shard_sum.size_bytes, self._list_holders(shard_sum), done)

    def _list_holders(self, blob: Hashable) -> list[int]:
        """Return the makers of a blob; `Transfers` knows the peers that have fetched it."""
        return self._truth.holders[blob][:8]

    def _list_origins(self, blob: AttestedBlob, shard: int) -> list[int]:
        audience = self._truth.audiences.get((blob.blob_hash, shard), (self._me,))
        return [self._truth.index_of(blob.trainer)] if self._me in audience else []

    def _get(
        self, blob: Hashable, size: int, origins: list[int], on_done: Callable[[bool], None]
    ) -> None:
        """Download a blob, once however many ask for it."""

        def finish(has_arrived: bool) -> None:
            if has_arrived:
                self._keep(blob)
            for call in self._waiting.pop(blob):
                call(has_arrived)

        if blob in self._held or self._host.index in origins:
            self._keep(blob)
            self._host.later(0, on_done, True)
        elif blob in self._waiting:
            self._waiting[blob].append(on_done)
        else:
            self._waiting[blob] = [on_done]
            self._host.download(blob, size, origins, finish)

    def _keep(self, blob: Hashable) -> None:
        if blob not in self._held:
            self._held.add(blob)
            self._truth.holders[blob].append(self._host.index)

    def _fetch_piece(self, fetch: FetchPiece) -> None:
        truth, blob, count = self._truth, fetch.blob, fetch.opened.shard_count
        update_bytes = truth.schedule.count_update_bytes(fetch.opened.bits)
        is_wrong = fetch.commitment and fetch.commitment.size_bytes != update_bytes
        truth.counts["pieces fetched by witnesses"] += (
            self._me not in fetch.opened.groups[fetch.shard].seats
        )

        def answer(has_arrived: bool) -> None:
            fault = "another size than declared" if has_arrived and is_wrong else None
            is_held = has_arrived and fault is None
            if is_held:
                truth.monitor.on_holding(self._me, blob.blob_hash)
            self._host.handle(PieceFetched(fetch.opened.round, blob, fetch.shard, is_held, fault))

        size = update_bytes // count + _INDEX_BYTES_PER_SHARD * count
        origins = self._list_origins(blob, fetch.shard)
        self._get((blob.blob_hash, fetch.shard), size, origins, answer)

    def _reduce(self, request: ReduceShard) -> None:
        truth, closed, shard = self._truth, request.closed, request.shard
        if any((blob.blob_hash, shard) not in self._held for blob in closed.accepted):
            truth.monitor.report("a shard is reduced from held pieces", f"round {closed.round}")
        truth.counts["shards reduced by witnesses"] += self._me not in closed.groups[shard].seats
        self._host.later(
            truth.schedule.reduce_ms, self._finish, closed, truth.compute_sum(closed, shard)
        )

    def _finish(self, closed: ClosedRound, shard_sum: ShardSum) -> None:
        self._keep(shard_sum)
        self._host.handle(ShardReduced(closed.round, shard_sum.shard, shard_sum))

    def _fetch_sum(self, fetch: FetchSum) -> None:
        def answer(has_arrived: bool) -> None:
            fault = "not a sum" if has_arrived and fetch.sum in self._truth.malformed else None
            is_held = has_arrived and fault is None
            self._host.handle(SumFetched(fetch.closed.round, fetch.sum, is_held, fault))

        self._get(fetch.sum, fetch.sum.size_bytes, self._list_holders(fetch.sum), answer)

    def _check(self, check: CheckSums) -> None:
        """Download one stripe of every accepted update, and refute the sums wrong in it."""
        truth, closed, shard = self._truth, check.closed, check.shard
        stripes = truth.list_stripes(closed, shard)
        wrong = {s: truth.wrong_stripes.get(s, range(0)) for s in check.sums}
        stripe = check.stripe
        if stripe is None:
            differing = [found[0] for found in wrong.values() if found and len(wrong) > 1]
            stripe = min(differing) if differing else self._rng.choice(stripes)

        def answer(is_complete: bool) -> None:
            refuted = tuple(s for s in check.sums if is_complete and stripe in wrong[s])
            truth.counts["sums refuted by a stripe"] += len(refuted)
            checked = stripe if is_complete else None
            self._host.handle(SumsChecked(closed.round, shard, checked, refuted))

        if stripe not in stripes:
            self._host.later(0, answer, False)
            return
        done = _after_all(len(closed.accepted), answer)
        size = max(1, truth.schedule.count_update_bytes(closed.bits) // truth.schedule.stripe_count)
        for blob in closed.accepted:
            origins = self._list_holders((blob.blob_hash, shard)) + self._list_origins(blob, shard)
            self._host.download((blob.blob_hash, shard, stripe), size, origins, done)


class ByzantineDataPlane(DataPlane):
    """Attacks on sharded aggregation. Attackers collude: their choices depend only on the round."""

    def __init__(
        self, host: Host, me: PeerId, truth: ShardTruth, attacks: frozenset[Attack]
    ) -> None:
        super().__init__(host, me, truth)
        self._attacks = attacks

    def withhold(self, blob: BlobHash, state: State, index: int) -> None:
        """Serve some pieces to no peer, to one reducer, or to all peers but their reducers."""
        opened = next(opened for opened in state.open_rounds if opened.round == index)
        attackers = {member.peer for member in state.members} - self._truth.monitor.honest
        for shard, group in enumerate(opened.groups):
            others = set(opened.committee).difference(group.seats)
            is_abetted = len(attackers.intersection(group.seats) - {self._me}) > 1
            if is_abetted or self._rng.random() < 0.5:
                audience = self._rng.choice((set(), {self._rng.choice(group.seats)}, others))
                self._truth.audiences[blob, shard] = audience | attackers

    def tamper(self, message: Any) -> Any:
        """Return the statement that is sent in place of this one; None for silence."""
        if Attack.IDLE_REDUCER in self._attacks and isinstance(message, Receipt):
            return None
        if Attack.IDLE_REDUCER in self._attacks and isinstance(message, Reduction):
            return replace(message, sum=None) if message.round % 2 else None
        if Attack.FALSE_DISPUTE in self._attacks and isinstance(message, SumAttestation):
            seats = sum(len(group.seats) for group in self._host.state.open_rounds[0].groups)
            return replace(message, faulty=((1 << seats) - 1).to_bytes((seats + 7) // 8, "little"))
        return message

    def _keep(self, blob: Hashable) -> None:
        """Serve only sums: a piece that attackers alone hold is withheld."""
        if isinstance(blob, ShardSum):
            super()._keep(blob)
        self._held.add(blob)

    def _fetch_piece(self, fetch: FetchPiece) -> None:
        if Attack.FALSE_RECEIPT not in self._attacks:
            super()._fetch_piece(fetch)
            return
        self._held.add((fetch.blob.blob_hash, fetch.shard))
        claimed = PieceFetched(fetch.opened.round, fetch.blob, fetch.shard, is_held=True)
        self._host.later(1, self._host.handle, claimed)

    def _reduce(self, request: ReduceShard) -> None:
        if Attack.FALSE_SUM not in self._attacks:
            super()._reduce(request)
            return
        truth, closed, shard = self._truth, request.closed, request.shard
        way = (truth.schedule.seed + closed.round) % 6
        false = truth.compute_sum(closed, shard, self._me.encode() if way == 0 else b"false")
        if way == 1:
            false = replace(false, size_bytes=1 << 60)
        if way == 2:
            truth.malformed.add(false)
        truth.wrong_stripes[false] = truth.list_stripes(closed, shard)[-1 if way == 3 else 0 :]
        truth.counts["false sums signed"] += self._me in closed.groups[shard].seats
        unserved = partial(self._host.handle, ShardReduced(closed.round, shard, false))
        self._host.later(1, unserved if way == 4 else partial(self._finish, closed, false))

    def _check(self, check: CheckSums) -> None:
        if not self._attacks.intersection((Attack.FALSE_DISPUTE, Attack.FALSE_SUM)):
            super()._check(check)
            return
        true = tuple(s for s in check.sums if s not in self._truth.wrong_stripes)
        stripe = self._rng.randrange(2 * self._truth.schedule.stripe_count)
        claimed = SumsChecked(check.closed.round, check.shard, stripe, true)
        self._host.later(1, self._host.handle, claimed)


def _after_all(count: int, call: Callable[[bool], None]) -> Callable[[bool], None]:
    """Return a callback whose last of `count` calls tells `call` whether all succeeded."""
    results: list[bool] = []

    def note(has_succeeded: bool) -> None:
        results.append(has_succeeded)
        if len(results) == count:
            call(all(results))

    return note
