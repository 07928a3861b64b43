"""Batch and teacher assignment: complete, disjoint, stable under departures, and unbiased."""

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.ids import BlobHash, PeerId
from psyche_p2p.coordinator.assignment import open_rounds
from psyche_p2p.coordinator.state.replicated import new_member
from psyche_p2p.coordinator.state.rules import Rules, rules_of
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.wire import Phase, Role
from psyche_p2p.wire.records import Member, Slot
from tests.support.coordinator.chi_squared import chi_squared_bound, chi_squared_statistic
from tests.support.coordinator.world import World, identity, make_config, make_join

EQUAL = rules_of(make_config())
BY_SPEED = rules_of(make_config(rounds={"equal_batches": False}))
TAUGHT = rules_of(make_config(distillation={"enabled": True}))
FOUNDED = World.start(make_config(), 24).state
seeds = st.binary(min_size=32, max_size=32)


def member(index: int, *, tier: int = 0, speed: int = 1000, roles: tuple[Role, ...] = ()) -> Member:
    join = make_join(roles or (Role.TRAINER,), tier, tokens_per_s=speed)
    return new_member(identity(index).peer_id, join)


def assign_slots(rules: Rules, crowd: list[Member], seed: bytes, size: int) -> tuple[Slot, ...]:
    """Open a round of `size` samples among these members, who are all allowlisted."""
    rules = replace(
        rules,
        allowlist=frozenset(member.peer for member in crowd),
        batch_size=size,
        total_samples=10 * size,
        may_overlap=False,
        max_round_ms=1 << 40,  # a round that would miss its deadline shrinks
    )
    state = replace(FOUNDED, rules=rules, members=tuple(crowd), seed=BlobHash(seed))
    return open_rounds(state).open_rounds[0].slots


@st.composite
def crowds(draw: st.DrawFn, smallest: int = 1) -> list[Member]:
    count = draw(st.integers(smallest, 24))
    tiers = draw(st.lists(st.integers(0, 2), min_size=count, max_size=count))
    speeds = draw(st.lists(st.integers(0, 10**7), min_size=count, max_size=count))
    return [
        member(index + 1, tier=tier, speed=speed)
        for index, (tier, speed) in enumerate(zip(tiers, speeds, strict=True))
    ]


@given(crowds(), seeds, st.integers(1, 300), st.booleans())
def test_batches_cover_the_round_once_without_overlap(
    crowd: list[Member], seed: bytes, size: int, is_equal: bool
) -> None:
    slots = assign_slots(EQUAL if is_equal else BY_SPEED, crowd, seed, size)
    edges = [0, *(slot.batch.end for slot in slots)]
    assert [slot.batch.start for slot in slots] == edges[:-1]
    assert len({slot.trainer for slot in slots}) == len(slots)
    if is_equal:
        assert (edges[-1], len(slots)) == (size, min(len(crowd), size))
    else:  # a trainer that is slightly too slow adds one sample
        assert size <= edges[-1] < size + len(crowd)


@pytest.mark.slow
@given(crowds(smallest=2), seeds, st.data())
def test_departure_does_not_reorder_other_trainers(
    crowd: list[Member], seed: bytes, data: st.DataObject
) -> None:
    """The batch order stays, and only the leaver's students get a new teacher."""
    leaver = data.draw(st.sampled_from(crowd))
    rest = [other for other in crowd if other is not leaver]
    before = assign_slots(TAUGHT, crowd, seed, 1000)
    after = assign_slots(TAUGHT, rest, seed, 1000)
    order = [slot.trainer for slot in before if slot.trainer != leaver.peer]
    assert [slot.trainer for slot in after] == order
    teacher_of = {slot.trainer: slot.teacher for slot in before}
    for slot in after:
        if teacher_of[slot.trainer] != leaver.peer:
            assert slot.teacher == teacher_of[slot.trainer]


@pytest.mark.slow
@given(crowds(), seeds)
def test_students_and_only_students_have_a_full_teacher(crowd: list[Member], seed: bytes) -> None:
    full = {peer.peer for peer in crowd if peer.join.tier == 0}
    for slot in assign_slots(TAUGHT, crowd, seed, 1000):
        if slot.tier == 0 or not full:
            assert slot.teacher is None
        else:
            assert slot.teacher in full
    assert all(slot.teacher is None for slot in assign_slots(EQUAL, crowd, seed, 100))


def test_witnesses_without_the_trainer_role_get_no_batch() -> None:
    crowd = [member(1), member(2, roles=(Role.WITNESS,))]
    slots = assign_slots(EQUAL, crowd, bytes(32), 10)
    assert [slot.trainer for slot in slots] == [crowd[0].peer]
    assert assign_slots(EQUAL, crowd[1:], bytes(32), 10) == ()


@pytest.mark.nightly
def test_no_trainer_is_favoured_over_many_seeds() -> None:
    """First batch, left-out places and teaching are uniform (chi-squared, p = 1e-6)."""
    crowd = [member(index, tier=index % 2) for index in range(1, 13)]
    first, chosen, teaching = (Counter[PeerId]() for _ in range(3))
    for number in range(3000):
        seed = hash_bytes(b"fair %d" % number)
        slots = assign_slots(TAUGHT, crowd, seed, 8)
        first[slots[0].trainer] += 1
        chosen.update(slot.trainer for slot in slots)
        teaching.update(slot.teacher for slot in slots if slot.teacher)
    full = [peer.peer for peer in crowd if peer.join.tier == 0]
    everyone = [peer.peer for peer in crowd]
    assert chi_squared_statistic(first, everyone) < chi_squared_bound(11)
    assert chi_squared_statistic(chosen, everyone) < chi_squared_bound(11)
    assert chi_squared_statistic(teaching, full) < chi_squared_bound(5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("witnesses", "trainers", "bound"),
    [(0, 3, 0), (0, 4, 1), (1, 3, 1), (2, 2, 0), (1, 6, 2), (7, 3, 1), (0, 10, 3)],
)
def test_fault_bound_follows_the_voters(witnesses: int, trainers: int, bound: int) -> None:
    roles = [Role.WITNESS] * witnesses + [Role.TRAINER] * trainers
    joins = {index: make_join((role,)) for index, role in enumerate(roles, 1)}
    world = World.start(make_config(), joins)
    world.run_until(Phase.TRAIN, rounds=1)
    assert world.state.open_rounds[0].fault_bound == bound
