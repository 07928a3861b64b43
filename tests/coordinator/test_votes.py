"""Who gets a vote, and when: keys that have passed probation, and few at once."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from psyche_p2p.coordinator import committee_at, compute_quorum
from psyche_p2p.coordinator.rounds import grace_ms
from psyche_p2p.coordinator.state.replicated import UNHELD
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import PeerId
from psyche_p2p.wire import Join, Phase, Role, Withdraw
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.records import MemberStatus
from tests.coordinator.world import (
    World,
    admit,
    identity,
    make_config,
    make_join,
    param_roots,
)

SHORT_WINDOWS = {"reset_interval_rounds": 2}
LONG = make_config(run={"total_rounds": 4000}, optimizer=SHORT_WINDOWS)
WITNESS = (Role.WITNESS,)


def join(world: World, indices: Iterable[int], *, tier: int = 0) -> set[PeerId]:
    return join_as(world, indices, make_join(tier=tier))


def join_as(world: World, indices: Iterable[int], wish: Join) -> set[PeerId]:
    people = [identity(index) for index in indices]
    world.wait(0.001)
    wish = replace(wish, nonce=world.clock_ms)
    world.decide(*(admit(one, wish, world.run_id) for one in people))
    return {one.peer_id for one in people}


def leave(world: World, index: int) -> None:
    peer = identity(index).peer_id
    world.wait(0.001)
    said = world.say(peer, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(peer, said.message, said.signature))


def begin_next_epoch(world: World) -> set[PeerId]:
    """Train a round, end the epoch, begin another; who votes then."""
    if world.state.phase is Phase.TRAIN:
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        world.wait(1000)
        world.run_until(Phase.COOLDOWN)
    world.run_until(Phase.TRAIN)
    return set(committee_at(world.state))


def finish_probation(world: World) -> None:
    """Train until every active member has had its turn and its audit."""
    while any(world.state.is_on_probation(member.peer) for member in world.state.active_members):
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        assert world.state.closed_count < 100


def count_rounds_that_wait(world: World, rounds: int) -> int:
    """Close so many rounds, and count those that lasted until the end of their grace."""
    waits = 0
    for _ in range(rounds):
        if not world.step():
            waits += 1
            world.wait(grace_ms(world.state) / 1000)
            assert world.step()
    return waits


def trainers(world: World) -> set[PeerId]:
    return {slot.trainer for slot in world.state.open_rounds[0].slots}


def peers(indices: Iterable[int]) -> set[PeerId]:
    return {identity(index).peer_id for index in indices}


@pytest.mark.parametrize("keys", [3, 9])
def test_keys_without_machines_never_vote(keys: int) -> None:
    """They say all that takes no work: that they are warm, and what they hold."""
    world = World.start(LONG, 4)
    honest = begin_next_epoch(world)
    for _ in range(4):
        fakes = join(world, range(100, 100 + keys))
        world.busy = fakes
        assert begin_next_epoch(world) == honest
        assert {one.peer for one in world.state.active_members} == honest | fakes
    world.dead = fakes
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 10, limit=2000)


def test_a_newcomer_works_first_and_votes_once_its_work_counted() -> None:
    world = World.start(LONG, 4)
    begin_next_epoch(world)
    (newcomer,) = join(world, [5])
    world.busy = {newcomer}  # all through the epoch in which it came
    assert newcomer not in begin_next_epoch(world)
    assert newcomer in trainers(world)
    world.busy = set()
    assert newcomer in begin_next_epoch(world)


def test_a_founder_alone_becomes_two_three_and_four() -> None:
    world = World.start(LONG, 1)
    join(world, [2, 3, 4, 5])
    counts = [len(begin_next_epoch(world)) for _ in range(5)]
    assert counts == [1, 2, 3, 4, 5]


def test_who_voted_before_decides_without_those_who_are_new() -> None:
    world = World.start(LONG, 4)
    join(world, range(5, 25))
    before = begin_next_epoch(world)
    finish_probation(world)
    sizes = []
    for _ in range(5):
        voters = begin_next_epoch(world)
        assert len(before) >= compute_quorum(len(voters))
        assert voters > before
        before = voters
        sizes.append(len(voters))
    assert sizes == [5, 7, 10, 14, 20]


def test_newcomers_get_in_soon_after_a_flood_of_joins_is_over() -> None:
    world = World.start(LONG, 4)
    before = begin_next_epoch(world)
    for first in range(100, 400, 20):
        world.dead |= join(world, range(first, first + 20))
    newcomers = join(world, range(5, 10))
    begin_next_epoch(world)
    join(world, range(5, 10))  # who was not drawn asks again
    begin_next_epoch(world)
    assert {one.peer for one in world.state.active_members} == newcomers | before


def test_who_has_done_most_is_first_to_vote() -> None:
    world = World.start(LONG, 4)
    join(world, range(5, 9), tier=2)
    (largest,) = join(world, [9], tier=0)
    before = begin_next_epoch(world)
    finish_probation(world)
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 20)  # two more turns each
    assert begin_next_epoch(world) - before == {largest}


def test_who_only_witnesses_does_nothing_that_earns_a_vote() -> None:
    """Whatever a witness says, a key without a machine can repeat."""
    world = World.start(LONG, 4)
    join_as(world, [5], make_join(WITNESS))
    assert begin_next_epoch(world) == begin_next_epoch(world) == peers(range(1, 5))


def test_whom_the_configuration_names_votes_from_its_first_epoch() -> None:
    allowlist = sorted(peers(range(1, 11)))
    world = World.start(make_config(members={"allowlist": allowlist}), 1)
    join(world, range(2, 10))
    join_as(world, [10], make_join(WITNESS))
    assert begin_next_epoch(world) == set(allowlist)


def test_who_had_left_and_is_back_votes_at_once() -> None:
    world = World.start(LONG, 4)
    before = begin_next_epoch(world)
    for index in (1, 2, 3):
        leave(world, index)
    assert len(committee_at(world.state)) == 1
    join(world, (1, 2, 3))
    assert begin_next_epoch(world) == before


def test_newcomers_at_work_do_not_replace_the_last_voter() -> None:
    """It neither leaves nor is dropped: nobody could decide anything any more."""
    world = World.start(LONG, 1)
    join(world, [2, 3])
    begin_next_epoch(world)
    with pytest.raises(Rejected, match="last voter"):
        leave(world, 1)
    world.busy = peers([1])
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 3)
    assert {one.status for one in world.state.members} == {MemberStatus.ACTIVE}


def test_a_newcomer_leaves_when_it_wants_to() -> None:
    world = World.start(LONG, 1)
    (newcomer,) = join(world, [2])
    begin_next_epoch(world)
    leave(world, 2)
    assert newcomer not in {one.peer for one in world.state.active_members}


def test_keys_take_no_place_from_who_has_worked() -> None:
    config = make_config(
        run={"total_rounds": 4000}, members={"max_members": 6}, optimizer=SHORT_WINDOWS
    )
    world = World.start(config, 4)
    join(world, [5, 6])
    begin_next_epoch(world)
    finish_probation(world)
    join(world, range(100, 140))
    begin_next_epoch(world)
    assert trainers(world) == peers(range(1, 7))


def test_keys_without_machines_hold_up_one_round_each_and_are_dropped() -> None:
    world = World.start(LONG, 4)
    honest = begin_next_epoch(world)
    for first in range(100, 250, 10):
        world.busy |= join(world, range(first, first + 10))
    begin_next_epoch(world)
    assert len(trainers(world)) == len(honest) + 1
    keys = len(world.state.active_members) - len(honest)
    assert count_rounds_that_wait(world, 2 * keys + 2) <= keys
    left = {one.peer for one in world.state.active_members} - honest
    assert len(left) <= 1, "one at a time may try again, and nobody waits for it"


# A part of the model that no voter holds


def founded_without_the_full_model(*allowed: int) -> World:
    members = {"open": True, "allowlist": sorted(peers((1, 2, 3, 4, *allowed)))}
    config = make_config(run={"total_rounds": 4000}, optimizer=SHORT_WINDOWS, members=members)
    return World.start(config, {index: make_join(tier=1) for index in range(1, 5)})


def test_an_invited_newcomer_keeps_the_full_model_that_no_founder_holds() -> None:
    world = founded_without_the_full_model(5)
    join(world, [5])
    begin_next_epoch(world)
    begin_next_epoch(world)
    assert world.state.param_round > 0
    assert world.state.param_roots == param_roots(world.state.param_round)


def test_a_newcomer_that_did_nothing_vouches_for_nothing_and_stops_nobody() -> None:
    world = World.start(LONG, {index: make_join(tier=1) for index in range(1, 5)})
    world.busy = join(world, [5])
    begin_next_epoch(world)
    world.run_until(Phase.TRAIN, rounds=1)
    world.dead = world.busy
    begin_next_epoch(world)
    kept = param_roots(world.state.param_round)[:-1]
    assert world.state.param_roots == (*kept, UNHELD)


def test_a_lost_part_of_the_model_comes_back_only_with_an_invited_trainer() -> None:
    """No voter can audit a trainer of a larger model, so an uninvited one stays on probation."""
    world = founded_without_the_full_model(6)
    (stranger,) = join(world, [5])
    for _ in range(4):
        assert stranger not in begin_next_epoch(world)
    assert world.state.is_on_probation(stranger)
    assert world.state.param_root == UNHELD
    join(world, [6])
    begin_next_epoch(world)
    begin_next_epoch(world)
    assert world.state.param_roots == param_roots(world.state.param_round)
