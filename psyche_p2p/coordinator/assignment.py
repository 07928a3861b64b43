"""Opening rounds: how large they are, who trains which samples, who teaches and who witnesses.

Every choice follows from the round's seed and the members at the moment the round opens
(docs/protocol.md, "Assignment"). Batches are neighbouring intervals in rendezvous order, so
together they cover the round's samples once.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from psyche_p2p.coordinator.committee import rank, select_committee
from psyche_p2p.coordinator.quorum import tolerated_liars
from psyche_p2p.coordinator.rules import Rules
from psyche_p2p.coordinator.schedule import (
    compute_batch_size,
    compute_learning_rate_bits,
    is_acceptable_learning_rate,
)
from psyche_p2p.coordinator.state import State
from psyche_p2p.errors import Rejected
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import BatchInterval, BlobHash, PeerId, RoundIndex
from psyche_p2p.wire.messages import Role
from psyche_p2p.wire.records import Member, OpenRound, Slot

MAX_STRETCH = 16
"""How many times the usual samples and local steps a round may have at the most."""
_CLIP = 4  # a trainer gets at least a quarter of the median's share and at most four times it


def first_round_count(state: State) -> int:
    """How many rounds open when training begins: one more than the pipeline is deep."""
    return min(1 + state.rules.pipeline_depth, rounds_left(state))


def rounds_left(state: State) -> int:
    """How many rounds the run has not opened yet."""
    return state.rules.total_rounds - state.next_round


def learning_rates(state: State, count: int) -> tuple[int, ...]:
    """The bits for the next so many rounds."""
    return tuple(
        compute_learning_rate_bits(state.rules, state.next_round + index, state.cold_since_round)
        for index in range(count)
    )


def require_learning_rates(state: State, bits: Sequence[int]) -> None:
    """Rejected unless these are the learning rates of the first rounds of an epoch."""
    _require_near(bits, learning_rates(state, first_round_count(state)))


def require_next_learning_rate(state: State, bits: int | None) -> None:
    """Rejected unless this is the learning rate of the run's next round, if it has one."""
    given = () if bits is None else (bits,)
    _require_near(given, learning_rates(state, min(1, rounds_left(state))))


def choose_stretch(state: State, transfer_percent: int | None) -> int:
    """How large the next round is, said when the oldest one is about to be closed.

    Twice as large where updates take half as long again to come as the next round to train: below
    that larger ones save little waiting, and cost more learning. Half as large where updates would
    come in time all the same. Once a window, so that what witnesses say is of rounds as they are
    now; but at once after a round that did not end before its deadline.
    """
    stretch, less = state.stretch, max(1, state.stretch // 2)
    if state.time_ms - state.head_since_ms >= state.rules.max_round_ms:
        return less
    if transfer_percent is None or state.next_round % state.rules.memory_rounds:
        return stretch
    if transfer_percent > 150 * stretch:
        return 2 * stretch if _may_grow(state) else stretch
    return less if transfer_percent < 50 * stretch else stretch


def _may_grow(state: State) -> bool:
    """Whether a larger round helps, and leaves stragglers their time before its deadline.

    Teachers' targets grow with the samples: where there are any, it would not help.
    """
    rules = state.rules
    is_in_time = 2 * _lengthen(state.usual_round_ms) <= rules.max_round_ms
    return state.stretch < MAX_STRETCH and is_in_time and not rules.has_teachers


def _lengthen(usual_round_ms: int) -> int:
    """What a round of twice the size takes: transfers, most of the time, take no longer."""
    return 3 * usual_round_ms // 2


def open_rounds(state: State, bits: Sequence[int], stretch: int) -> State:
    """Open a round for each learning rate, all of one size."""
    if stretch > state.stretch:  # or slower trainers would miss the first ones
        state = replace(state, usual_round_ms=_lengthen(state.usual_round_ms))
    for one in bits:
        state = _open_round(state, one, stretch)
    return state


def _open_round(state: State, learning_rate_bits: int, stretch: int) -> State:
    members, round_index = state.select_representatives(state.active_members), state.next_round
    seed = BlobHash(hash_parts("round", state.seed, round_index.to_bytes(8, "little")))
    end = state.data_index + stretch * compute_batch_size(state.rules, state.data_index)
    slots = assign_slots(state.rules, members, seed, range(state.data_index, end))
    opened = OpenRound(
        round=round_index,
        seed=seed,
        learning_rate_bits=learning_rate_bits,
        stretch=stretch,
        slots=slots,
        committee=select_committee(state.rules, state.voters, seed),
        fault_bound=compute_fault_bound(state, slots),
    )
    return replace(
        state,
        open_rounds=(*state.open_rounds, opened),
        next_round=RoundIndex(round_index + 1),
        data_index=end,
    )


def compute_fault_bound(state: State, slots: Sequence[Slot]) -> int:
    """Return f, the number of Byzantine trainers that a round's timing and aggregation tolerate.

    The run assumes that fewer than a third of its voters are Byzantine, and all of those may be
    trainers while honest voters only witness. A trainer that does not vote yet counts as a voter.
    No rule can tell the honest from the Byzantine half of a round, so f stays below half its slots.
    """
    trainers = {slot.trainer for slot in slots}
    assumed = tolerated_liars(len(trainers.union(voter.peer for voter in state.voters)))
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
    """The round's slots, in the order of their batches."""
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
    """How many of `total` samples each trainer gets: at least one, the rest by speed."""
    weights = [1] * len(speeds) if is_equal else clip_speeds(speeds)
    if is_equal:
        share, extra = divmod(total, len(weights))
        return [share + (index < extra) for index in range(len(weights))]
    return [1 + share for share in apportion(total - len(weights), weights)]


def clip_speeds(speeds: Sequence[int]) -> list[int]:
    """Speeds times four, within a quarter and four times the median; unknown ones are the median.

    Times four, so that a quarter of the median is a whole number.
    """
    known = sorted(speed for speed in speeds if speed > 0)
    if not known:
        return [1] * len(speeds)
    median = known[(len(known) - 1) // 2]
    return [min(max(_CLIP * (speed or median), median), _CLIP * _CLIP * median) for speed in speeds]


def apportion(total: int, weights: Sequence[int]) -> list[int]:
    """Whole shares of `total` in proportion to the weights, by the largest remainders."""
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
    """The tier-0 trainer that computes a student's targets, if the run distils.

    Where some have models of their own, it is one of these, and teaches every other tier 0 as well.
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
