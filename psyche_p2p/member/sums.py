"""The sums of a sealed round: reduce our shard, fetch the others', and judge them as a witness.

A round is *sealed* once the log has fixed its updates. Each shard is then summed by a group of
reducers, its *seats*, and consists of *stripes* that can be recomputed one by one
(docs/concepts/sharding.md).

A witness believes a sum that half of the group and at least three seats signed and no seat
contradicts, once all live seats have signed or the witness's patience is over. If two sums differ,
recomputing a stripe in which they differ refutes one of them. In every other case, such as an
abstention or a dead group, the witness reduces the shard itself.

It does not wait for a seat that the failure detector reports as gone. But attackers may have
silenced that seat, so the witness then believes the others only if they cannot all be Byzantine.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TypeAlias

from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.config.optimizers import MIN_SUM_BITS
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.state.committee import find_decider
from psyche_p2p.coordinator.state.faults import count_faulty
from psyche_p2p.coordinator.state.groups import count_needed, count_needed_signers, list_seats
from psyche_p2p.coordinator.state.rules import find_size_fault
from psyche_p2p.coordinator.tally import encode_held
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import CheckSums, FetchSum, ReduceShard, Report
from psyche_p2p.member.failure_detector import FailureDetector
from psyche_p2p.member.inputs import ShardReduced, SumFetched, SumsChecked
from psyche_p2p.member.pieces import Fetch, Pieces
from psyche_p2p.wire import Role
from psyche_p2p.wire.messages import Dispute, Reduction, ShardSum, SumAttestation
from psyche_p2p.wire.records import MemberStatus

_MIN_FETCH_MS = 60_000
"""The least time, in ms, that an agreed sum gets to arrive before a witness computes it itself."""
_Check: TypeAlias = tuple[tuple[ShardSum, ...], int | None]
"""The sums to compare with a recomputed stripe, and that stripe, as in `CheckSums`."""


@dataclass(slots=True)
class _Shard:
    """This peer's progress towards the sum of one shard."""

    index: int
    seats: tuple[PeerId, ...]
    fetched_from: int
    """The number of signatures from which a sum is downloaded, as the log may well name it."""
    needed: int
    """The number of signatures that a sum needs to be believed."""
    own: ShardSum | None = None
    """The sum that this peer computed."""
    own_ms: int = 0
    is_collecting: bool = False
    """True once this peer fetches the pieces, to reduce the shard."""
    is_reducing: bool = False
    fetches: dict[ShardSum, Fetch] = field(default_factory=dict)
    """The signed sums that were asked for; a refuted one is `INVALID`."""
    fetch_ms: int = 0
    """The time at which the last of them was first asked for."""
    stripes: list[int | None] = field(default_factory=list)
    """The disputed stripes, and None for our spot check."""
    checks: set[_Check] = field(default_factory=set)
    """The checks that were begun, so that none is repeated."""
    checking: _Check | None = None
    believed: ShardSum | None = None
    """The sum that this peer would attest now."""


class Sums:
    """A peer's duties from the block that seals a round to the one that settles it.

    Args:
        spared: The round of this epoch in which each seat was spared a strike; it is added to.
    """

    def __init__(
        self,
        me: PeerId,
        state: State,
        pieces: Pieces,
        mempool: Mempool,
        actions: Actions,
        detector: FailureDetector,
        spared: dict[PeerId, RoundIndex],
    ) -> None:
        assert state.sealed is not None, "only a sealed round has sums"
        self._me = me
        self._state = state
        self._closed = state.sealed.closed
        self._pieces = pieces
        self._mempool = mempool
        self._statements = mempool.sharded[self._closed.round]
        self._actions = actions
        self._detector = detector
        self._spared = spared
        self._patience_ms = state.sealed.patience_ms
        self._abstain_ms = actions.now_ms + self._patience_ms // 2
        self._impatient_ms = actions.now_ms + self._patience_ms
        self._is_witness = me in state.open_rounds[0].committee
        member = state.find_member(me)
        self._is_trainer = member is not None and Role.TRAINER in member.join.roles
        self._responsive = {
            member.peer for member in state.active_members if not member.silent_rounds
        }
        self._withdrawn = {
            member.peer for member in state.members if member.status is MemberStatus.WITHDRAWN
        }
        """Those that have signed their departure, so that no attacker has caused their silence."""
        self._shards = [
            _Shard(index, group.seats, count_needed(group), count_needed_signers(group))
            for index, group in enumerate(self._closed.groups)
        ]
        self._was_down = False
        self._published: set[type] = set()
        """The kinds of statement that this peer has made about the sums."""

    def begin(self, secret: int, *, was_down: bool) -> None:
        """Start on all shards.

        Args:
            secret: Selects the shard that a witness spot-checks.
            was_down: This peer started after the seal, and may have missed signatures. It faults
                no seat for silence, or it would complete the accusations of f Byzantine witnesses.
        """
        self._was_down = was_down
        self._shards[secret % len(self._shards)].stripes.append(None)
        for dispute in self._statements.disputes.values():
            self._shards[dispute.shard].stripes.append(dispute.stripe)
        for shard in self._shards:
            self._advance(shard)
        self.poll()

    def poll(self) -> None:
        """Retry failed fetches, and act on the timeouts."""
        for shard in self._shards:
            if self._may_need_poll(shard):
                self._advance(shard, is_retry=True)
        ours = None if self._pieces.shard is None else self._shards[self._pieces.shard]
        # A reducer that still lacks a piece abstains, which makes the witnesses reduce its shard.
        is_starved = ours is not None and ours.own is None and not ours.is_reducing
        if is_starved and self._actions.now_ms >= self._abstain_ms and not self._has(Reduction):
            self._publish(Reduction(self._state.epoch, self._closed.round, None))
        if self._is_witness and (self._is_impatient or self._lacks_only_lost_shards()):
            self._attest()

    def _lacks_only_lost_shards(self) -> bool:
        """Return True if a decider could settle the round, but for shards that nobody can sum.

        Its run must not wait for machines that are gone. Under a quorum the patience stays, since
        attackers could void shards by silencing a few peers.
        """
        if find_decider(self._state) is None:
            return False
        lacking = [shard for shard in self._shards if shard.believed is None]
        return bool(lacking) and all(map(self._is_lost, lacking))

    def _is_lost(self, shard: _Shard) -> bool:
        may_have_sum = any(
            self._statements.sums.get(seat) and seat not in self._detector.gone
            for seat in shard.seats
        )
        lost = (self._pieces.is_lost(shard.index, blob) for blob in self._closed.accepted)
        return not may_have_sum and any(lost)

    def _may_need_poll(self, shard: _Shard) -> bool:
        """Return False if only a new statement or an answer of the driver can advance a shard."""
        has_duty = self._is_witness or shard.index == self._pieces.shard
        return has_duty or Fetch.MISSING in shard.fetches.values()

    def measure_download_rate(self) -> float:
        """Return the bits per parameter and millisecond at which sums have arrived so far."""
        held = [shard for shard in self._shards if Fetch.HELD in shard.fetches.values()]
        now_ms = self._actions.now_ms
        began_ms = min((shard.fetch_ms for shard in held), default=now_ms)
        bits = max(self._closed.bits, MIN_SUM_BITS) * len(held) / len(self._shards)
        return bits / max(1, now_ms - began_ms)

    # Inputs

    def on_shard(self, index: int) -> None:
        """Handle a new statement or piece of a shard."""
        self._advance(self._shards[index])

    def on_dispute(self, dispute: Dispute) -> None:
        """Recompute the stripe in which another witness claims to have found a false sum."""
        self._shards[dispute.shard].stripes.append(dispute.stripe)
        self.on_shard(dispute.shard)

    def on_reduced(self, reduced: ShardReduced) -> None:
        shard = self._shards[reduced.shard]
        shard.own = reduced.sum
        shard.own_ms = self._actions.now_ms
        shard.is_reducing = False
        if reduced.sum is None:
            self._pieces.forget(shard.index)
            return
        if shard.index == self._pieces.shard:
            self._publish(Reduction(self._state.epoch, self._closed.round, reduced.sum))
        self._advance(shard)

    def on_fetched(self, fetched: SumFetched) -> None:
        shard = self._shards[fetched.sum.shard]
        shard.fetches[fetched.sum] = Fetch.HELD if fetched.is_held else Fetch.MISSING
        if fetched.fault is not None:
            self._refute(shard, fetched.sum, fetched.fault)
        self._advance(shard)

    def on_checked(self, checked: SumsChecked) -> None:
        """Drop the refuted sums. Tell the other witnesses what our spot check found."""
        shard = self._shards[checked.shard]
        check = shard.checking
        shard.checking = None
        for false in checked.refuted:
            self._refute(shard, false, f"stripe {checked.stripe} is wrong")
        # A spot check is of one sum, and names no stripe. Other checks need no dispute: every
        # witness sees two differing sums, or the dispute that named the stripe, for itself.
        is_spot_failure = len(checked.refuted) == 1 and check == (checked.refuted, None)
        if is_spot_failure and checked.stripe is not None and not self._has(Dispute):
            epoch = self._state.epoch
            self._publish(Dispute(epoch, checked.round, checked.shard, checked.stripe))
        self._advance(shard)

    def _refute(self, shard: _Shard, false: ShardSum, reason: str) -> None:
        shard.fetches[false] = Fetch.INVALID
        fault = f"round {self._closed.round}: its sum of shard {shard.index}: {reason}"
        for signer in self._list_signers(shard, false):
            self._actions.do(Report(events.PeerFaulted(signer, fault)))

    # One shard

    @property
    def _is_impatient(self) -> bool:
        return self._actions.now_ms >= self._impatient_ms

    def _advance(self, shard: _Shard, *, is_retry: bool = False) -> None:
        """Take the next step for a shard, and attest once every shard has a believed sum."""
        is_over = self._is_impatient or self._have_all_spoken(shard)
        if shard.own is not None:
            # A reducer may have abstained because attackers withheld its pieces. It gets time to
            # fetch them from us.
            is_early = self._actions.now_ms < shard.own_ms + self._patience_ms
            is_awaited = is_early and not self._list_abstaining(shard) <= self._detector.gone
            shard.believed = shard.own if is_over and not is_awaited else None
        elif shard.index == self._pieces.shard:
            self._reduce(shard, is_retry=is_retry)
        elif self._is_witness or self._is_trainer:
            signed = self._fetch_signed(shard, is_retry=is_retry)
            if self._is_witness:
                self._judge(shard, signed, is_over=is_over, is_retry=is_retry)
        if self._is_witness and shard.believed and all(s.believed for s in self._shards):
            self._attest()

    def _have_all_spoken(self, shard: _Shard) -> bool:
        """Return True if every seat that takes part in this round has signed a sum, or is gone."""
        return all(
            self._statements.sums.get(seat) or seat in self._detector.gone
            for seat in filter(self._takes_part, shard.seats)
        )

    def _takes_part(self, seat: PeerId) -> bool:
        if seat in self._withdrawn:
            return False
        said = self._statements
        return seat in self._responsive or seat in said.receipts or seat in said.sums

    def _may_be_silenced(self, seat: PeerId) -> bool:
        """Return True if a seat has signed no sum, and is silent for less than the patience."""
        if self._is_impatient or self._statements.sums.get(seat) or seat in self._withdrawn:
            return False
        return self._takes_part(seat) or self._detector.has_heard_any([seat], self._patience_ms)

    def _may_hide_false_sum(self, shard: _Shard, signers: int) -> bool:
        """Return True if all signers may be Byzantine, and may have silenced an honest seat."""
        has_honest_signer = signers > count_faulty(self._state)
        return not has_honest_signer and any(map(self._may_be_silenced, shard.seats))

    def _list_abstaining(self, shard: _Shard) -> set[PeerId]:
        said = self._statements.sums
        return {seat for seat in shard.seats if seat in said and said[seat] is None}

    def _list_signers(self, shard: _Shard, shard_sum: ShardSum) -> tuple[PeerId, ...]:
        return tuple(seat for seat in shard.seats if self._statements.sums.get(seat) == shard_sum)

    def _list_sources(self, shard: _Shard, shard_sum: ShardSum) -> tuple[PeerId, ...]:
        """Return the seats to ask for a sum, in an order that spreads the uploads evenly.

        The fetching peers are dealt to the seats in turn. Each asks its own seat first, even if
        that seat's signature is not here yet: otherwise the first signers would upload every copy
        of a single-chunk sum.
        """
        said = self._statements.sums
        seats = [seat for seat in shard.seats if said.get(seat, shard_sum) == shard_sum]
        fetchers = (
            member.peer for member in self._state.active_members if member.peer not in shard.seats
        )
        our_rank = sum(peer < self._me for peer in fetchers)
        turn, place = divmod(our_rank, len(seats))
        first = seats[place]
        # The fallbacks are rotated too, so that a dead seat's fetchers do not all go to one other.
        others = [peer for peer in self._list_signers(shard, shard_sum) if peer != first]
        rotated = (others[(turn + index) % len(others)] for index in range(len(others)))
        return (first, *rotated)

    def _reduce(self, shard: _Shard, *, is_retry: bool) -> None:
        if shard.is_reducing:
            return
        accepted = self._closed.accepted
        if is_retry or not shard.is_collecting:
            shard.is_collecting = True
            self._pieces.fetch_accepted(shard.index, accepted)
        if self._pieces.holds(shard.index, accepted):
            shard.is_reducing = True
            self._actions.do(ReduceShard(self._state.epoch, self._closed, shard.index))

    def _fetch_signed(self, shard: _Shard, *, is_retry: bool) -> Counter[ShardSum]:
        """Fetch the sums that may be believed or must be compared; count the unrefuted ones."""
        sums = filter(None, map(self._statements.sums.get, shard.seats))
        signed = Counter(s for s in sums if shard.fetches.get(s) is not Fetch.INVALID)
        for shard_sum, count in list(signed.items()):
            known = shard.fetches.get(shard_sum)
            is_wanted = count >= shard.fetched_from or (self._is_witness and len(signed) > 1)
            if fault := find_size_fault(self._state.rules, shard_sum.size_bytes):
                self._refute(shard, shard_sum, fault)
                del signed[shard_sum]
            elif is_wanted and (known is None or (is_retry and known is Fetch.MISSING)):
                if known is None:
                    shard.fetch_ms = self._actions.now_ms
                shard.fetches[shard_sum] = Fetch.PENDING
                holders = self._list_sources(shard, shard_sum)
                witnessed = self._state.head_round if self._is_witness else None
                self._actions.do(
                    FetchSum(self._state.epoch, self._closed, shard_sum, holders, witnessed)
                )
        return signed

    def _judge(
        self, shard: _Shard, signed: Counter[ShardSum], *, is_over: bool, is_retry: bool
    ) -> None:
        """Believe the one sum that is left, wait, or reduce the shard."""
        held = tuple(s for s in signed if shard.fetches.get(s) is Fetch.HELD)
        self._check(shard, held)
        has_abstention = bool(self._list_abstaining(shard))
        is_agreed = len(signed) == 1 and signed.total() >= shard.needed and not has_abstention
        is_fetching = any(shard.fetches.get(s) is Fetch.PENDING for s in signed)
        is_checking = shard.checking is not None and not self._is_impatient
        is_doubtful = is_over and self._may_hide_false_sum(shard, signed.total())
        is_believed = is_agreed and bool(held) and is_over and not is_checking and not is_doubtful
        shard.believed = held[0] if is_believed else None
        # Reducing costs a piece of every update, so it waits for checks and fetches that may
        # succeed. But a sum is smaller than its pieces, so one that takes a round is trickled.
        arrival_ms = shard.fetch_ms + max(_MIN_FETCH_MS, self._patience_ms // 2)
        may_arrive = self._actions.now_ms < arrival_ms and (is_agreed or not self._is_impatient)
        is_busy = is_checking or (is_fetching and may_arrive)
        if has_abstention or is_doubtful or (is_over and not is_believed and not is_busy):
            self._reduce(shard, is_retry=is_retry)

    def _check(self, shard: _Shard, held: tuple[ShardSum, ...]) -> None:
        """Start the next recomputation of a stripe, one at a time."""
        if shard.checking is not None or not held:
            return
        wanted: list[_Check] = []
        if len(held) > 1:  # the first stripe in which two sums differ refutes one of them
            wanted.append((held[:2], None))
        wanted += [(held[:1], stripe) for stripe in shard.stripes]
        shard.checking = next((check for check in wanted if check not in shard.checks), None)
        if shard.checking is not None:
            shard.checks.add(shard.checking)
            sums, stripe = shard.checking
            self._actions.do(CheckSums(self._state.epoch, self._closed, shard.index, sums, stripe))

    # Statements

    def _attest(self) -> None:
        """Publish the sums that we believe and the seats that failed, if either has changed."""
        sums = tuple(shard.believed for shard in self._shards if shard.believed)
        seats = list_seats(self._closed.groups)
        faulty = set(self._list_faulty())
        bits = encode_held((i for i, seat in enumerate(seats) if seat in faulty), len(seats))
        last = self._statements.attestations.get(self._me)
        if (
            last
            and self._has(SumAttestation)
            and (last.message.sums, last.message.faulty) == (sums, bits)
        ):
            return
        time_ms = max(self._mempool.time_ms, last.message.time_ms + 1 if last else 0)
        self._publish(SumAttestation(self._state.epoch, self._closed.round, sums, bits, time_ms))

    def _list_faulty(self) -> Iterator[PeerId]:
        """Yield the seats that did not sign the believed sum, or else gave a false receipt."""
        for shard in self._shards:
            if shard.believed is None:
                yield from self._pieces.list_false_receipts(shard.index, self._closed.accepted)
                continue
            for seat in shard.seats:
                signed = self._statements.sums.get(seat)
                if signed != shard.believed and (
                    signed or not (self._was_down or self._spare(seat))
                ):
                    yield seat

    def _spare(self, seat: PeerId) -> bool:
        """Excuse a seat that a brief denial of service may have silenced; return True if so.

        That happens in one round of an epoch, or a reducer could go offline after every seal.
        """
        if seat not in self._detector.gone or not self._may_be_silenced(seat):
            return False
        return self._spared.setdefault(seat, self._closed.round) == self._closed.round

    def _has(self, kind: type) -> bool:
        return kind in self._published

    def _publish(self, message: Reduction | Dispute | SumAttestation) -> None:
        self._published.add(type(message))
        self._actions.publish(message)
