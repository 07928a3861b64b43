"""Closing rounds: timing, dropping of absent members, and points."""

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import View
from psyche_p2p.coordinator import (
    committee_at,
    due_times_ms,
    proposer_at,
    proposer_order,
)
from psyche_p2p.coordinator.membership import contribution_points
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.coordinator.transition import apply_command
from psyche_p2p.wire import Phase, Role
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.closing import (
    close,
    commitments_of,
    head,
    in_training,
    points_of,
)
from tests.support.coordinator.world import (
    PATIENCE_MS,
    World,
    identity,
    make_config,
    make_join,
    total_points,
)


def test_points_follow_samples_and_tier_and_attestations() -> None:
    joins = {1: make_join(), 2: make_join(tier=1), 3: make_join(tier=2), 4: make_join()}
    world = World.start(make_config(), joins)
    world.run_until(Phase.TRAIN, rounds=1)
    rules = world.state.rules
    for index, join in joins.items():
        expected = contribution_points(rules, 6, join) + 4
        assert points_of(world, identity(index).peer_id) == expected
    assert contribution_points(rules, 6, make_join()) > contribution_points(
        rules, 6, make_join(tier=2)
    )


def test_points_are_conserved_and_settled_at_the_epochs_end() -> None:
    world = in_training(rounds=3)
    totals = total_points(world.state)
    assert totals["issued"] == totals["pending"] + totals["settled"] + totals["forfeited"] > 0
    world.run_until(Phase.FINISHED)
    totals = total_points(world.state)
    assert totals["issued"] == totals["settled"] > 0
    assert totals["pending"] == 0


def test_early_close_needs_every_trainer_until_the_witnesses_wait_no_longer() -> None:
    world = in_training(rounds=1)
    world.dead.add(head(world).slots[0].trainer)
    with pytest.raises(Rejected, match="still wait"):
        world.decide(close(world))
    world.wait(PATIENCE_MS / 1000)
    world.decide(close(world))


def test_a_round_closes_at_its_deadline_with_nothing() -> None:
    world = in_training()
    world.dead.update(member.peer for member in world.state.members)
    world.wait(59.999)
    with pytest.raises(Rejected, match="still wait"):
        world.decide(close(world))
    world.wait(0.001)
    world.decide(close(world))
    assert world.state.closed_count == 1


def test_a_block_closes_one_round_at_most() -> None:
    """Peers read one closed round per block, so they would miss a second one's updates."""
    world = in_training()
    first = close(world)
    rehearsal = replace(world, state=apply_command(world.state, first, trust))
    second = close(rehearsal)
    with pytest.raises(Rejected, match="2 phase commands"):
        world.decide(first, second)
    world.decide(first)
    world.decide(second)
    assert world.settled_rounds() == [0, 1]


def train(world: World, rounds: int = 1) -> None:
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + rounds)


def steady(peers: int) -> World:
    return in_training(peers, rounds=3, run={"total_rounds": 60})


def statuses(world: World) -> set[MemberStatus]:
    return {member.status for member in world.state.members}


def test_no_member_is_dropped_after_a_one_round_outage_of_all() -> None:
    world = steady(6)
    world.dead.update(member.peer for member in world.state.members)
    world.wait(600)
    world.decide(close(world))
    assert all(member.silent_rounds == 1 for member in world.state.members)
    world.dead.clear()
    train(world, 3)
    assert statuses(world) == {MemberStatus.ACTIVE}


def test_a_trainer_that_is_there_but_never_delivers_is_dropped() -> None:
    world = steady(5)
    idle = world.state.members[1].peer
    world.busy.add(idle)
    train(world, 4)
    member = world.state.find_member(idle)
    assert member is not None
    assert member.status is MemberStatus.DROPPED


def test_dropped_member_votes_until_it_is_long_silent() -> None:
    """Otherwise an attacker that makes others miss rounds would end up as the only voter."""
    world = steady(5)
    idle, dead = (world.state.members[index].peer for index in (1, 3))
    world.busy.add(idle)
    train(world, 4)
    world.dead.add(dead)
    train(world, 3)
    assert {idle, dead} <= set(committee_at(world.state))
    train(world)
    member = world.state.find_member(dead)
    assert member is not None
    assert (member.status, member.silent_rounds) == (MemberStatus.DROPPED, 4)
    assert dead not in committee_at(world.state)
    assert idle in committee_at(world.state)


def test_a_silent_member_proposes_last() -> None:
    world = steady(6)
    silent = world.state.members[3].peer
    world.dead.add(silent)
    train(world)
    assert proposer_order(world.state)[-1] == silent
    assert proposer_at(world.state, View(5)) == silent


def test_a_trainer_that_returns_in_time_is_not_dropped() -> None:
    world = in_training(peers=4, rounds=2)
    peer = world.state.members[0].peer
    world.dead.add(peer)
    world.wait(60)
    world.step()
    absent = world.state.find_member(peer)
    assert absent is not None
    assert (absent.missed_rounds, absent.silent_rounds) == (1, 1)
    world.dead.clear()
    world.run_until(Phase.TRAIN, rounds=6)
    member = world.state.find_member(peer)
    assert member is not None
    assert member.status is MemberStatus.ACTIVE
    assert (member.missed_rounds, member.silent_rounds) == (0, 0)


def test_skipped_proposer_is_late_until_it_responds() -> None:
    world = in_training()
    late = proposer_at(world.state, View(0))
    world.decide(close(world), view=1)
    assert [member.peer for member in world.state.members if member.was_skipped] == [late]
    world.step()
    assert not any(member.was_skipped for member in world.state.members)


def test_a_silent_witness_is_dropped_too() -> None:
    joins = {index: make_join() for index in range(1, 5)} | {5: make_join((Role.WITNESS,))}
    world = World.start(make_config(run={"total_rounds": 30}), joins)
    world.run_until(Phase.TRAIN, rounds=1)
    silent = identity(5).peer_id
    world.dead.add(silent)
    world.run_until(Phase.TRAIN, rounds=12)
    member = world.state.find_member(silent)
    assert member is not None
    assert member.status is MemberStatus.DROPPED


def test_last_voters_are_not_dropped() -> None:
    world = in_training(peers=3)
    world.dead.update(member.peer for member in world.state.members)
    for _ in range(4):
        world.wait(60)
        world.decide(close(world))
    assert len(world.state.active_members) == 3


def test_state_records_the_updates_of_the_last_rounds() -> None:
    world = in_training(rounds=1)
    opened, commitments = head(world), commitments_of(world)
    world.step()
    closed = world.state.closed_rounds[-1]
    assert closed.round == opened.round
    assert closed.learning_rate_bits == opened.learning_rate_bits
    assert [(blob.trainer, blob.batch, blob.blob_hash) for blob in closed.accepted] == [
        (signed.sender, signed.message.batch, signed.message.blob_hash) for signed in commitments
    ]
    world.run_until(Phase.FINISHED)
    assert [closed.round for closed in world.state.closed_rounds] == [16, 17, 18, 19]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"round": 7}, "cannot be closed"),
        ({"epoch": 3}, "epoch 3"),
    ],
)
def test_close_with_wrong_round_epoch_or_rate_is_rejected(
    changes: dict[str, Any], reason: str
) -> None:
    world = in_training()
    with pytest.raises(Rejected, match=reason):
        world.decide(close(world, **changes))


def test_the_next_due_times_are_known() -> None:
    world = in_training()
    assert due_times_ms(world.state) == (world.state.head_since_ms + 60_000,)
