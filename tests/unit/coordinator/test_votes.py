"""Who votes: peers that join, leave and return."""

from collections.abc import Iterable
from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import committee_at
from psyche_p2p.wire import Join, Phase, Role, Withdraw
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.world import (
    World,
    admit,
    identity,
    make_join,
    make_listed_config,
    param_roots,
)

LONG = make_listed_config(run={"total_rounds": 4000})
WITNESS = (Role.WITNESS,)


def join(world: World, indices: Iterable[int], *, tier: int = 0) -> set[PeerId]:
    return join_as(world, indices, make_join(tier=tier))


def join_as(world: World, indices: Iterable[int], request: Join) -> set[PeerId]:
    people = [identity(index) for index in indices]
    world.wait(0.001)
    request = replace(request, nonce=world.clock_ms)
    world.decide(*(admit(key, request, world.run_id) for key in people))
    return {key.peer_id for key in people}


def leave(world: World, index: int) -> None:
    peer = identity(index).peer_id
    world.wait(0.001)
    withdrawal = world.sign(peer, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(peer, withdrawal.message, withdrawal.signature))


def begin_next_epoch(world: World) -> set[PeerId]:
    """Train a round, close the epoch and begin the next. Return its committee."""
    if world.state.phase is Phase.TRAIN:
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        world.wait(1000)
        world.run_until(Phase.COOLDOWN)
    world.run_until(Phase.TRAIN)
    return set(committee_at(world.state))


def peers(indices: Iterable[int]) -> set[PeerId]:
    return {identity(index).peer_id for index in indices}


def test_allowlisted_peer_votes_from_its_first_epoch() -> None:
    allowlist = sorted(peers(range(1, 11)))
    world = World.start(make_listed_config(members={"allowlist": allowlist}), 1)
    join(world, range(2, 10))
    join_as(world, [10], make_join(WITNESS))
    assert begin_next_epoch(world) == set(allowlist)


@pytest.mark.slow
def test_returning_voter_votes_at_once() -> None:
    world = World.start(LONG, 4)
    before = begin_next_epoch(world)
    for index in (1, 2, 3):
        leave(world, index)
    assert len(committee_at(world.state)) == 1
    join(world, (1, 2, 3))
    assert begin_next_epoch(world) == before


def test_last_voter_can_neither_withdraw_nor_be_dropped() -> None:
    """No block could be decided without it."""
    world = World.start(LONG, 1)
    begin_next_epoch(world)
    with pytest.raises(Rejected, match="last voter"):
        leave(world, 1)
    world.busy = peers([1])
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 3)
    assert {member.status for member in world.state.members} == {MemberStatus.ACTIVE}


def test_joiner_may_withdraw() -> None:
    world = World.start(LONG, 1)
    (newcomer,) = join(world, [2])
    begin_next_epoch(world)
    leave(world, 2)
    assert newcomer not in {member.peer for member in world.state.active_members}


# A part of the model that no voter holds


def founded_without_the_full_model() -> World:
    return World.start(LONG, {index: make_join(tier=1) for index in range(1, 5)})


@pytest.mark.slow
def test_joiner_keeps_the_full_model_that_no_founder_holds() -> None:
    world = founded_without_the_full_model()
    join(world, [5])
    begin_next_epoch(world)
    begin_next_epoch(world)
    assert world.state.param_round > 0
    assert world.state.param_roots == param_roots(world.state.param_round)
