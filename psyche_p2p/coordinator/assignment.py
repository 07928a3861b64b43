"""Opening rounds: their size, and the assignment of batches, teachers and witnesses.

Every choice is a function of the round's seed and the members at the time it opens
(docs/reference/protocol.md, "Assignment"). Batches are adjacent intervals in rendezvous order, so
they partition the round's samples. Untrusted trainers take turns in a few extra slots with
additional samples, so Sybil keys take no work from trusted trainers.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import median_low

from psyche_p2p.coordinator.committee import rank, select_committee
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.state.quorum import max_faulty
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.coordinator.state.schedule import (
    compute_batch_size,
    compute_learning_rate_bits,
    is_acceptable_learning_rate,
)
from psyche_p2p.errors import Rejected
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import BatchInterval, BlobHash, PeerId, RoundIndex
from psyche_p2p.wire.messages import Role
from psyche_p2p.wire.records import Member, OpenRound, Slot

MAX_STRETCH = 16
"""Maximum multiplier on a round's samples and local steps."""
_CLIP = 4  # a trainer gets at least a quarter of the median's share and at most four times it


def first_round_count(state: State) -> int:
    """Return how many rounds open when training begins: the pipeline depth plus one."""
    return min(1 + state.rules.pipeline_depth, rounds_left(state))


def rounds_left(state: State) -> int:
    """Return the number of rounds that the run has not opened yet."""
    return state.rules.total_rounds - state.next_round


def learning_rates(state: State, count: int) -> tuple[int, ...]:
    """Return the learning rate bits of the next `count` rounds."""
    return tuple(
        compute_learning_rate_bits(state.rules, state.next_round + index, state.cold_since_round)
        for index in range(count)
    )


def require_learning_rates(state: State, bits: Sequence[int]) -> None:
    """Raise Rejected unless these are the learning rates of an epoch's first rounds."""
    _require_near(bits, learning_rates(state, first_round_count(state)))


def require_next_learning_rate(state: State, bits: int | None) -> None:
    """Raise Rejected unless this is the next round's learning rate (None after the last)."""
    given = () if bits is None else (bits,)
    _require_near(given, learning_rates(state, min(1, rounds_left(state))))


def choose_stretch(state: State, transfer_percent: int | None) -> int:
    """Choose the next round's size multiplier (adaptive local steps) as the oldest one closes.

    It doubles if transferring updates takes over 1.5 times as long as training a round: below that,
    larger rounds save little waiting and cost more in convergence. It halves if updates would still
    arrive in time. It changes once per optimizer window, so that the witnesses' measurements
    reflect the current size, but halves at once after a round that hit its deadline.
    """
    stretch, less = state.stretch, max(1, state.stretch // 2)
    if state.time_ms - state.head_since_ms >= state.rules.max_round_ms:
        return less
    if transfer_percent is None or state.next_round % state.rules.reset_interval_rounds:
        return stretch
    if transfer_percent > 150 * stretch:
        return 2 * stretch if _may_grow(state) else stretch
    return less if transfer_percent < 50 * stretch else stretch


def _may_grow(state: State) -> bool:
    """Return True if a larger round helps and still leaves stragglers time before the deadline.

    With distillation it does not help, because teacher targets grow with the samples.
    """
    rules = state.rules
    is_in_time = 2 * _lengthen(state.usual_round_ms) <= rules.max_round_ms
    return state.stretch < MAX_STRETCH and is_in_time and not rules.has_teachers


def _lengthen(usual_round_ms: int) -> int:
    """Estimate the duration of a round of twice the size; the dominant transfers do not grow."""
    return 3 * usual_round_ms // 2


def open_rounds(state: State, bits: Sequence[int], stretch: int) -> State:
    """Open one round per learning rate, all with the same stretch."""
    if stretch > state.stretch:  # otherwise slow trainers would miss the first larger rounds
        state = replace(state, usual_round_ms=_lengthen(state.usual_round_ms))
    for rate_bits in bits:
        state = _open_round(state, rate_bits, stretch)
    return state


def _open_round(state: State, learning_rate_bits: int, stretch: int) -> State:
    round_index = state.next_round
    trusted = (member for member in state.active_members if state.is_trusted(member.peer))
    members = state.select_representatives(trusted)
    seed = BlobHash(hash_parts("round", state.seed, round_index.to_bytes(8, "little")))
    end = state.data_index + stretch * compute_batch_size(state.rules, state.data_index)
    slots = assign_slots(state.rules, members, seed, range(state.data_index, end))
    guests = _take_turns(state, seed, len(slots))
    extra = tuple(_assign_untrusted(state, guests, members, slots, seed))
    opened = OpenRound(
        round=round_index,
        seed=seed,
        learning_rate_bits=learning_rate_bits,
        stretch=stretch,
        slots=(*slots, *extra),
        committee=select_committee(state.rules, state.voters, seed),
        fault_bound=compute_fault_bound(state, slots),
    )
    return replace(
        with_members(state, {guest.peer: guest for guest in guests}),
        open_rounds=(*state.open_rounds, opened),
        next_round=RoundIndex(round_index + 1),
        data_index=extra[-1].batch.end if extra else end,
    )


def _take_turns(state: State, seed: bytes, trusted_slots: int) -> list[Member]:
    """Select the untrusted trainers of the next round, each with the end of its turn.

    They get fewer than a third of all slots, but at least one, so that probation is possible. A
    turn lasts to the end of an optimizer window and is long enough for a probation audit. Then the
    key that has waited longest is next, so a key that fails its audits cannot keep the slot.
    """
    round_index = state.next_round
    waiting = {
        member.peer: member
        for member in trainers_of(state.active_members)
        if not state.is_trusted(member.peer)
    }
    queue = sorted(
        (waiting[peer] for peer in rank(waiting, seed, "turn")),
        key=lambda member: (member.turn_end_round <= round_index, member.turn_end_round),
    )
    earliest_end = round_index + state.rules.min_probation_rounds
    turn_end = earliest_end + -earliest_end % state.rules.reset_interval_rounds
    return [
        member if member.turn_end_round > round_index else replace(member, turn_end_round=turn_end)
        for member in queue[: max(1, (trusted_slots - 1) // 2) if trusted_slots else 0]
    ]


def _assign_untrusted(
    state: State,
    guests: Sequence[Member],
    trusted: Sequence[Member],
    slots: Sequence[Slot],
    seed: bytes,
) -> Iterator[Slot]:
    """Yield slots after the trusted ones, none larger than the median trusted batch.

    Coming last, a copy of a trusted trainer's update never displaces the original.
    """
    if not guests:
        return
    largest, start = median_low(slot.batch.size for slot in slots), slots[-1].batch.end
    usual_speed = max(1, median_low(member.tokens_per_s for member in trainers_of(trusted)))
    for guest in guests:
        by_speed = largest * (guest.tokens_per_s or usual_speed) // usual_speed
        size = largest if state.rules.has_equal_batches else max(1, largest // _CLIP, by_speed)
        batch = BatchInterval(start, start + min(size, largest))
        teacher = _select_teacher(state.rules, trusted, guest, seed)
        yield Slot(batch, guest.peer, guest.join.tier, teacher, state.trust_of(guest.peer))
        start = batch.end


def compute_fault_bound(state: State, slots: Sequence[Slot]) -> int:
    """Return f, the number of Byzantine trainers that a round's timing and aggregation tolerate.

    The run assumes that fewer than a third of its voters are Byzantine, and all of those may be
    trainers while honest voters only witness. A trainer that does not vote yet counts as a voter.
    No rule can tell the honest half of a round from the other, so f stays below half of `slots`,
    which are the trusted ones.
    """
    trainers = {state.principal_of(slot.trainer) for slot in slots}
    voters = {state.principal_of(voter.peer) for voter in state.voters}
    assumed = max_faulty(len(trainers | voters))
    return min(assumed, max(0, len(trainers) - 1) // 2)


def _require_near(given: Sequence[int], expected: Sequence[int]) -> None:
    if len(given) != len(expected):
        raise Rejected(f"{len(given)} learning rates, {len(expected)} are needed")
    for bits, ours in zip(given, expected, strict=True):
        if not is_acceptable_learning_rate(bits, ours):
            raise Rejected(f"learning rate bits {bits:#010x}, expected {ours:#010x} within 2")


def assign_slots(
    rules: Rules, members: Sequence[Member], seed: bytes, samples: range
) -> tuple[Slot, ...]:
    """Divide a round's samples among these trusted members; slots are in batch order."""
    able = trainers_of(members)
    students = [member for member in able if member.peer not in rules.teachers]
    by_peer = {member.peer: member for member in students or able}
    trainers = [by_peer[peer] for peer in rank(by_peer, seed, "batch")][: len(samples)]
    if not trainers:
        return ()
    speeds = [trainer.tokens_per_s for trainer in trainers]
    sizes = compute_batch_sizes(len(samples), speeds, is_equal=rules.has_equal_batches)
    slots, start = [], samples.start
    for trainer, size in zip(trainers, sizes, strict=True):
        batch = BatchInterval(start, start + size)
        teacher = _select_teacher(rules, members, trainer, seed)
        slots.append(Slot(batch, trainer.peer, trainer.join.tier, teacher))
        start += size
    return tuple(slots)


def trainers_of(members: Sequence[Member]) -> tuple[Member, ...]:
    return tuple(member for member in members if Role.TRAINER in member.join.roles)


def compute_batch_sizes(total: int, speeds: Sequence[int], *, is_equal: bool) -> list[int]:
    """Split `total` samples among trainers: one each, and the rest by throughput."""
    weights = [1] * len(speeds) if is_equal else clip_speeds(speeds)
    if is_equal:
        share, extra = divmod(total, len(weights))
        return [share + (index < extra) for index in range(len(weights))]
    return [1 + share for share in apportion(total - len(weights), weights)]


def clip_speeds(speeds: Sequence[int]) -> list[int]:
    """Clip speeds to [median / 4, 4 * median], scaled by 4 to stay integral.

    An unknown speed (0) counts as the median.
    """
    known = sorted(speed for speed in speeds if speed > 0)
    if not known:
        return [1] * len(speeds)
    median = known[(len(known) - 1) // 2]
    return [min(max(_CLIP * (speed or median), median), _CLIP * _CLIP * median) for speed in speeds]


def apportion(total: int, weights: Sequence[int]) -> list[int]:
    """Split `total` into integer shares proportional to the weights (largest remainder method)."""
    weight_sum = sum(weights)
    shares = [total * weight // weight_sum for weight in weights]
    by_remainder = sorted(
        range(len(weights)), key=lambda index: (-(total * weights[index] % weight_sum), index)
    )
    for index in by_remainder[: total - sum(shares)]:
        shares[index] += 1
    return shares


def _select_teacher(
    rules: Rules, members: Sequence[Member], student: Member, seed: bytes
) -> PeerId | None:
    """Select the tier-0 trainer that computes a student's targets, if the run distills.

    If the run names teachers with their own models, one of them is selected, and the other tier-0
    trainers are students too.
    """
    is_taught = student.peer not in rules.teachers if rules.teachers else student.join.tier > 0
    if not rules.has_teachers or not is_taught:
        return None
    full = [
        member.peer
        for member in trainers_of(members)
        if member.join.tier == 0 and (not rules.teachers or member.peer in rules.teachers)
    ]
    return next(iter(rank(full, seed, "teacher", bytes(student.peer, "ascii"))), None)
