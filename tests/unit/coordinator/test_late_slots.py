"""A trainer that enters or returns gets slots in the open rounds, and gains nothing by that."""

from dataclasses import replace

import pytest

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.rounds import list_expected
from psyche_p2p.coordinator.state.budget import count_committed
from tests.support.coordinator.invited import close_rounds, make_admit, withdraw
from tests.support.coordinator.late_slots import (
    JOINER,
    SAMPLE_MS,
    SHARE,
    count_samples,
    enter,
    start_timed,
)
from tests.support.coordinator.world import World, identity


def make_absent(world: World, peer: PeerId) -> None:
    member = world.state.find_member(peer)
    assert member is not None
    world.state = with_members(world.state, {peer: replace(member, has_voting_rights=False)})
    world.dead.add(peer)


@pytest.mark.parametrize(
    ("overlaps", "after_s", "samples"),
    [
        (False, 0.0, [80]),
        (False, 6.4, [50]),
        (False, 12.0, [0]),
        (True, 0.0, [50, 80]),
        (True, 3.2, [25, 80]),
        (True, 6.0, [0, 80]),
        (True, 12.8, [0, 50]),
    ],
)
def test_entrant_gets_what_it_finishes_with_the_others(
    overlaps: bool, after_s: float, samples: list[int]
) -> None:
    assert enter(start_timed(overlaps=overlaps), after_s) == samples


def test_late_slots_are_awaited_count_once_and_change_nothing_else() -> None:
    world = start_timed()
    before = world.state
    samples = enter(world)
    assert count_committed(world.state) == count_committed(before) + sum(samples)
    for old, opened in zip(before.open_rounds, world.state.open_rounds, strict=True):
        assert replace(opened, slots=opened.slots[:-1]) == old
        assert 4 in list_expected(world.state, opened)[1]
    close_rounds(world, 2)
    blobs = [blob for closed in world.state.closed_rounds for blob in closed.accepted]
    assert sum(blob.trainer == JOINER.peer_id for blob in blobs) == 2
    batches = sorted(blob.batch for blob in blobs)
    assert [batch.start for batch in batches[1:]] == [batch.end for batch in batches[:-1]]


def test_peer_enters_while_a_membership_period_ends() -> None:
    world = start_timed()
    world.state = replace(world.state, is_ending=True)
    assert enter(world) == [50, 80]


def test_false_speed_earns_no_more_than_in_a_new_round() -> None:
    world = start_timed()
    late = enter(world, tokens_per_s=10**9)
    assert max(late) <= 5 * (4 * SHARE // 9 + 1), "the cap is five times each of four others"


def test_slot_in_a_short_last_round_is_in_proportion() -> None:
    """Else an attacker could withhold a batch, return, and write the last update nearly alone."""
    world = start_timed()
    head, last = world.state.open_rounds
    slots = (replace(s, batch=replace(s.batch, end=s.batch.start + 5)) for s in last.slots)
    world.state = replace(world.state, open_rounds=(head, replace(last, slots=tuple(slots))))
    assert enter(world)[1] == 4


def test_spent_budget_leaves_no_late_slot() -> None:
    assert enter(start_timed(rounds=5)) == [0, 0]


def test_trainer_that_leaves_and_returns_gets_no_second_slot() -> None:
    world = start_timed()
    enter(world, after_s=6.0)
    withdraw(world, JOINER)
    close_rounds(world, 1)
    assert count_samples(world.state, JOINER.peer_id) == [80, 0]
    assert enter(world, after_s=0.1) == [80, 1], "it has delivered nothing, so one sample"


def test_run_with_teachers_has_no_late_slots() -> None:
    assert not any(enter(start_timed(distillation={"enabled": True})))


def test_absent_trainer_gets_no_samples_and_is_dropped_as_soon_as_with_them() -> None:
    world = start_timed(overlaps=False)
    sleeper = identity(4).peer_id
    make_absent(world, sleeper)
    close_rounds(world, 1)
    assert count_samples(world.state, sleeper) == [0]
    assert world.state.is_absent(sleeper)
    close_rounds(world, 1)
    assert all(member.peer != sleeper for member in world.state.active_members)


def test_absent_trainer_that_returns_gets_the_steps_after_the_next_close() -> None:
    world = start_timed(members={"max_missed_rounds": 4})
    sleeper = identity(4)
    make_absent(world, sleeper.peer_id)
    close_rounds(world, 2)
    world.decide(make_admit(world, sleeper, None))
    later = world.state.open_rounds[1]
    assert later.lookahead is not None
    samples = later.planned_ms * (4 - later.lookahead.early_steps) // 4 // SAMPLE_MS
    assert count_samples(world.state, sleeper.peer_id) == [0, samples]
    assert 3 in list_expected(world.state, later)[1]
