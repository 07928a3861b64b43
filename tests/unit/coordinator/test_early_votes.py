"""An epoch ends early if that gives an invitee its vote."""

from __future__ import annotations

from itertools import pairwise

import pytest

from psyche_p2p.coordinator.epochs import VOTE_WAIT_ROUNDS
from psyche_p2p.wire import Phase, Role
from tests.support.coordinator.invited import (
    close_rounds,
    join_with,
    make_code,
    start_invited,
)
from tests.support.coordinator.world import BOTH, World, identity

NEWCOMER = identity(5)


def has_vote(world: World) -> bool:
    return any(voter.peer == NEWCOMER.peer_id for voter in world.state.voters)


def is_active(world: World) -> bool:
    return any(member.peer == NEWCOMER.peer_id for member in world.state.active_members)


@pytest.mark.slow
@pytest.mark.parametrize("roles", [BOTH, (Role.WITNESS,)], ids=["trainer", "witness"])
def test_invitee_votes_after_its_first_round(roles: tuple[Role, ...]) -> None:
    world = start_invited()
    join_with(world, NEWCOMER, make_code(world.run_id), roles=roles)
    close_rounds(world, 4)
    assert has_vote(world)
    close_rounds(world, 2 * VOTE_WAIT_ROUNDS)
    assert world.state.epoch == 1


@pytest.mark.parametrize("has_entered", [False, True])
def test_no_epoch_ends_for_an_invitee_that_is_stuck(has_entered: bool) -> None:
    world = start_invited()
    join_with(world, NEWCOMER, make_code(world.run_id))
    if has_entered:
        close_rounds(world, 1)
    assert is_active(world) == has_entered
    world.dead.add(NEWCOMER.peer_id)
    close_rounds(world, 6)
    assert world.state.epoch == 0


@pytest.mark.slow
def test_wait_doubles_for_an_invitee_that_misses_every_warm_up() -> None:
    world = start_invited()
    ends = []
    for _ in range(4):
        world.dead.clear()
        join_with(world, NEWCOMER, make_code(world.run_id))
        world.run_until(Phase.COOLDOWN)
        ends.append(world.state.closed_count)
        world.dead.add(NEWCOMER.peer_id)
        world.run_until(Phase.TRAIN)
    assert [later - earlier for earlier, later in pairwise(ends)] == [8, 16, 32]
