"""A dropped trainer that enters again."""

from typing import Any

import pytest

from psyche_p2p.coordinator import Statements
from psyche_p2p.wire import Phase, Withdraw
from psyche_p2p.wire.commands import Release
from tests.support.coordinator.invited import close_rounds, make_admit
from tests.support.coordinator.world import World, identity, make_config

LAPTOP = identity(2)


def start_alone() -> World:
    members = {"allowlist": [identity(1).peer_id, LAPTOP.peer_id]}
    world = World.start(make_config(run={"total_rounds": 4000}, members=members), 1)
    world.run_until(Phase.TRAIN)
    close_rounds(world, 2)
    return world


def enter_in_vain(world: World) -> None:
    """Let the laptop enter, die and be dropped."""
    world.dead.clear()
    world.decide(make_admit(world, LAPTOP, None))
    world.pool = Statements(warm=world.statements().warm)  # it stays in every mempool
    world.dead.add(LAPTOP.peer_id)
    close_rounds(world, 6)


def test_ready_statement_of_an_earlier_stay_lets_no_peer_in() -> None:
    world = start_alone()
    enter_in_vain(world)
    world.decide(make_admit(world, LAPTOP, None))
    close_rounds(world, 1)
    assert len(world.state.active_members) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("committee", "is_seated"),
    [
        ({}, True),
        ({"witness_nodes": 2}, False),
    ],
    ids=["default", "no free seat"],
)
def test_returning_voter_gets_a_seat_in_the_open_round(
    committee: dict[str, Any], is_seated: bool
) -> None:
    world = World.start(
        make_config(committee=committee, members={"min_members": 2, "init_min_members": 2}), 3
    )
    world.run_until(Phase.TRAIN, rounds=1)
    signed = world.sign(LAPTOP.peer_id, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(LAPTOP.peer_id, signed.message, signed.signature))
    world.dead.add(LAPTOP.peer_id)
    close_rounds(world, 3)
    world.dead.clear()
    world.decide(make_admit(world, LAPTOP, None))
    before = world.state.open_rounds[-1].committee
    close_rounds(world, 1)
    (member,) = (member for member in world.state.active_members if member.peer == LAPTOP.peer_id)
    assert not member.silent_rounds, "it was not seated in the round that has just closed"
    expected = (*before, LAPTOP.peer_id) if is_seated else before
    assert world.state.open_rounds[0].committee == expected
