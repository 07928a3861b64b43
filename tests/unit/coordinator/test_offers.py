"""Offers: their surplus, the prefixes that count, and those of trainers that enter or return."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.rounds import list_expected
from psyche_p2p.coordinator.state.budget import count_planned, count_unassigned
from tests.support.coordinator.closing import close, head, points_of
from tests.support.coordinator.invited import close_rounds, make_admit, withdraw
from tests.support.coordinator.offers import (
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
    ("overlaps", "rounds", "offers"),
    [(False, 4000, [100]), (True, 4000, [150, 150]), (True, 7, [150, 100])],
    ids=["without early steps", "with early steps", "near the end"],
)
def test_offer_has_a_surplus_of_half_its_share_only_with_early_steps(
    overlaps: bool, rounds: int, offers: list[int]
) -> None:
    state = start_timed(overlaps=overlaps, rounds=rounds).state
    assert count_samples(state, identity(1).peer_id) == offers
    assert {count_planned(opened) for opened in state.open_rounds} == {4 * SHARE}
    assert {opened.planned_ms for opened in state.open_rounds} == {SHARE * SAMPLE_MS}


def test_only_a_prefix_is_counted_and_paid_and_its_rest_is_offered_next() -> None:
    world = start_timed(overlaps=False)
    before = world.state
    whole, cut, *_ = head(world).slots
    points = [points_of(world, slot.trainer) for slot in (whole, cut)]
    world.untrained = {cut.trainer: 75}
    assert world.step()
    assert world.state.trained_samples == before.trained_samples + 4 * SHARE - 75
    earned = points_of(world, whole.trainer) - points[0], points_of(world, cut.trainer) - points[1]
    assert earned[0] / earned[1] == pytest.approx(4, rel=0.01)
    fresh = range(before.data_index, before.data_index + 25)
    assert head(world).slots[0].batch.parts == [range(cut.batch.end - 75, cut.batch.end), fresh]
    assert not any(member.missed_rounds for member in world.state.members)


def test_proposer_cannot_change_a_prefix_and_a_trainer_cannot_deliver_an_empty_one() -> None:
    world = start_timed(overlaps=False)
    command = close(world)
    first, *others = command.contributions
    for untrained, reason in ((1, "did not sign"), (SHARE, "has no samples")):
        with pytest.raises(Rejected, match=reason):
            world.decide(
                replace(command, contributions=(replace(first, untrained=untrained), *others))
            )


@pytest.mark.parametrize(("overlaps", "offers"), [(False, [80]), (True, [120, 120])])
def test_joiner_gets_an_ordinary_offer_in_each_open_round(
    overlaps: bool, offers: list[int]
) -> None:
    assert enter(start_timed(overlaps=overlaps)) == offers


@pytest.mark.parametrize(("tokens_per_s", "samples"), [(4000, SHARE), (16_000, 20), (1, SHARE)])
def test_only_a_far_faster_joiner_shortens_the_open_rounds(tokens_per_s: int, samples: int) -> None:
    world = start_timed(committee={"audit_fraction": 0})  # which lifts the speed cap
    enter(world, tokens_per_s=tokens_per_s)
    assert [opened.planned_ms for opened in world.state.open_rounds] == [samples * SAMPLE_MS] * 2


def test_joiner_without_an_offer_changes_no_open_round() -> None:
    world = start_timed()
    faster = {member.peer: replace(member, tokens_per_s=10**5) for member in world.state.members}
    world.state = before = with_members(world.state, faster)
    enter(world, tokens_per_s=1)
    assert [opened.planned_ms for opened in world.state.open_rounds] == [before.planned_ms] * 2


def test_joiners_offers_are_awaited_count_once_and_change_only_the_time() -> None:
    world = start_timed()
    before = world.state
    samples = enter(world)
    assert count_unassigned(world.state) == count_unassigned(before) - sum(samples)
    for old, opened in zip(before.open_rounds, world.state.open_rounds, strict=True):
        assert replace(opened, slots=opened.slots[:-1], planned_ms=old.planned_ms) == old
        assert 4 in list_expected(world.state, opened)
    close_rounds(world, 2)
    blobs = [blob for closed in world.state.closed_rounds for blob in closed.accepted]
    assert sum(blob.trainer == JOINER.peer_id for blob in blobs) == 2
    batches = sorted(blob.batch for blob in blobs)
    assert [batch.start for batch in batches[1:]] == [batch.end for batch in batches[:-1]]


def test_peer_enters_while_a_membership_period_ends() -> None:
    world = start_timed()
    world.state = replace(world.state, is_ending=True)
    assert enter(world) == [120, 120]


def test_false_speed_earns_no_more_than_in_a_new_round() -> None:
    world = start_timed()
    share = max(enter(world, tokens_per_s=10**9)) * 2 // 3
    assert share <= 5 * (4 * SHARE // 9 + 1), "the cap is five times each of four others"


def test_slot_in_a_short_last_round_is_in_proportion() -> None:
    """Else an attacker could withhold a batch, return, and write the last update nearly alone."""
    world = start_timed()
    head, last = world.state.open_rounds
    slots = (replace(s, batch=replace(s.batch, end=s.batch.start + 5)) for s in last.slots)
    world.state = replace(world.state, open_rounds=(head, replace(last, slots=tuple(slots))))
    assert enter(world)[1] == 4


def test_spent_budget_leaves_a_joiner_no_offer() -> None:
    assert enter(start_timed(rounds=5)) == [0, 0]


def test_trainer_that_leaves_and_returns_gets_no_second_slot() -> None:
    world = start_timed()
    enter(world)
    withdraw(world, JOINER)
    close_rounds(world, 1)
    assert count_samples(world.state, JOINER.peer_id) == [120, 0]
    assert enter(world) == [120, 120]


def test_run_with_teachers_offers_a_joiner_nothing_in_open_rounds() -> None:
    assert not any(enter(start_timed(distillation={"enabled": True})))


def test_absent_trainer_gets_no_samples_and_is_dropped_as_soon_as_with_them() -> None:
    world = start_timed(overlaps=False)
    sleeper = identity(4).peer_id
    make_absent(world, sleeper)
    close_rounds(world, 1)
    assert count_samples(world.state, sleeper) == [0]
    close_rounds(world, 2)
    assert world.state.is_absent(sleeper)
    close_rounds(world, 1)
    assert all(member.peer != sleeper for member in world.state.active_members)


def test_absent_trainer_that_returns_gets_offers_at_once() -> None:
    world = start_timed()
    sleeper = identity(4)
    make_absent(world, sleeper.peer_id)
    close_rounds(world, 2)
    world.decide(make_admit(world, sleeper, None))
    assert count_samples(world.state, sleeper.peer_id) == [150, 150]
