"""Voting rights go to keys that have passed probation, a few per epoch."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import committee_at, compute_quorum
from psyche_p2p.coordinator.rounds import grace_ms
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.coordinator.state.replicated import UNHELD
from psyche_p2p.wire import Join, Phase, Role, Withdraw
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.audits import skip_rounds
from tests.support.coordinator.world import (
    World,
    admit,
    identity,
    make_join,
    make_open_config,
    param_roots,
)

LONG = make_open_config(run={"total_rounds": 4000})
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


def finish_probation(world: World) -> None:
    """Train until every active member has had its turn and its audit."""
    while any(world.state.is_on_probation(member.peer) for member in world.state.active_members):
        skip_rounds(world, LONGEST.short_rounds)
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        assert world.state.closed_count < 50 * LONGEST.short_rounds


def count_rounds_that_wait(world: World, rounds: int) -> int:
    """Close `rounds` rounds, and count those that used up their grace period."""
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


@pytest.mark.slow
@pytest.mark.parametrize("keys", [3, 9])
def test_sybil_keys_never_vote(keys: int) -> None:
    """They send every statement that takes no work: WarmupDone and attestations."""
    world = World.start(LONG, 4)
    honest = begin_next_epoch(world)
    for _ in range(4):
        sybils = join(world, range(100, 100 + keys))
        world.busy = sybils
        assert begin_next_epoch(world) == honest
        assert {member.peer for member in world.state.active_members} == honest | sybils
    world.dead = sybils
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 10, limit=2000)


def test_joining_peer_votes_once_its_work_is_accepted() -> None:
    world = World.start(LONG, 4)
    begin_next_epoch(world)
    (newcomer,) = join(world, [5])
    world.busy = {newcomer}  # all through the epoch in which it came
    assert newcomer not in begin_next_epoch(world)
    assert newcomer in trainers(world)
    world.busy = set()
    assert newcomer in begin_next_epoch(world)


@pytest.mark.slow
def test_single_founder_gains_one_voter_per_epoch() -> None:
    world = World.start(LONG, 1)
    join(world, [2, 3, 4, 5])
    counts = [len(begin_next_epoch(world)) for _ in range(5)]
    assert counts == [1, 1, 3, 4, 5], "of two voters, one is the committee"


@pytest.mark.slow
def test_previous_voters_remain_a_quorum_without_the_new_ones() -> None:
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


@pytest.mark.slow
def test_joining_peers_enter_soon_after_a_join_flood() -> None:
    world = World.start(LONG, 4)
    before = begin_next_epoch(world)
    for first in range(100, 400, 20):
        world.dead |= join(world, range(first, first + 20))
    newcomers = join(world, range(5, 10))
    begin_next_epoch(world)
    join(world, range(5, 10))  # those not selected join again
    begin_next_epoch(world)
    assert {member.peer for member in world.state.active_members} == newcomers | before


@pytest.mark.slow
def test_member_with_the_most_points_gets_voting_rights_first() -> None:
    world = World.start(LONG, 4)
    join(world, range(5, 9), tier=2)
    (largest,) = join(world, [9], tier=0)
    before = begin_next_epoch(world)
    finish_probation(world)
    two_turns_each = 2 * 5 * LONGEST.short_rounds  # the five share one slot
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + two_turns_each)
    assert begin_next_epoch(world) - before == {largest}


def test_witnessing_alone_earns_no_voting_rights() -> None:
    """A Sybil key can copy any witness's attestation."""
    world = World.start(LONG, 4)
    join_as(world, [5], make_join(WITNESS))
    assert begin_next_epoch(world) == begin_next_epoch(world) == peers(range(1, 5))


def test_allowlisted_peer_votes_from_its_first_epoch() -> None:
    allowlist = sorted(peers(range(1, 11)))
    world = World.start(make_open_config(members={"allowlist": allowlist}), 1)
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


@pytest.mark.slow
def test_non_voters_do_not_replace_the_last_voter() -> None:
    """It can neither withdraw nor be dropped, or no block could be decided."""
    world = World.start(LONG, 1)
    join(world, [2, 3])
    begin_next_epoch(world)
    with pytest.raises(Rejected, match="last voter"):
        leave(world, 1)
    world.busy = peers([1])
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 3)
    assert {member.status for member in world.state.members} == {MemberStatus.ACTIVE}


def test_non_voter_may_withdraw() -> None:
    world = World.start(LONG, 1)
    (newcomer,) = join(world, [2])
    begin_next_epoch(world)
    leave(world, 2)
    assert newcomer not in {member.peer for member in world.state.active_members}


@pytest.mark.slow
def test_sybil_keys_do_not_displace_members_with_accepted_work() -> None:
    config = make_open_config(run={"total_rounds": 4000}, members={"max_members": 6})
    world = World.start(config, 4)
    join(world, [5, 6])
    begin_next_epoch(world)
    finish_probation(world)
    join(world, range(100, 140))
    begin_next_epoch(world)
    assert trainers(world) == peers(range(1, 7))


@pytest.mark.slow
def test_sybil_keys_delay_one_round_each_and_are_dropped() -> None:
    world = World.start(LONG, 4)
    honest = begin_next_epoch(world)
    for first in range(100, 250, 10):
        world.busy |= join(world, range(first, first + 10))
    begin_next_epoch(world)
    assert len(trainers(world)) == len(honest) + 1
    keys = len(world.state.active_members) - len(honest)
    stay = world.state.rules.max_missed_rounds + world.state.rules.pipeline_depth
    assert count_rounds_that_wait(world, stay * keys + 2) <= keys
    left = {member.peer for member in world.state.active_members} - honest
    assert len(left) <= 1, "one at a time may retry, and no round waits for it"


# A part of the model that no voter holds


def founded_without_the_full_model(*allowed: int) -> World:
    members = {"open": True, "allowlist": sorted(peers((1, 2, 3, 4, *allowed)))}
    config = make_open_config(run={"total_rounds": 4000}, members=members)
    return World.start(config, {index: make_join(tier=1) for index in range(1, 5)})


@pytest.mark.slow
def test_invited_joiner_keeps_the_full_model_that_no_founder_holds() -> None:
    world = founded_without_the_full_model(5)
    join(world, [5])
    begin_next_epoch(world)
    begin_next_epoch(world)
    assert world.state.param_round > 0
    assert world.state.param_roots == param_roots(world.state.param_round)


def test_joiner_without_work_neither_attests_roots_nor_blocks_the_epoch() -> None:
    world = World.start(LONG, {index: make_join(tier=1) for index in range(1, 5)})
    world.busy = join(world, [5])
    begin_next_epoch(world)
    world.run_until(Phase.TRAIN, rounds=1)
    world.dead = world.busy
    begin_next_epoch(world)
    kept = param_roots(world.state.param_round)[:-1]
    assert world.state.param_roots == (*kept, UNHELD)


@pytest.mark.slow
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
