"""Who reduces if some voters state a bad connection, truthfully or not."""

from collections.abc import Iterable
from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.shards.settlement import make_settle_round
from psyche_p2p.coordinator.state.groups import draw_seating, form_groups, list_seats
from psyche_p2p.wire.commands import Admit
from tests.support.coordinator.invited import withdraw
from tests.support.coordinator.shards import attest_sums, start_sharded
from tests.support.coordinator.world import World, make_config

RELAYED: dict[str, Any] = {"is_relayed": True}
SLOW: dict[str, Any] = {"has_slow_downlink": True}
CLAIMS = [RELAYED, SLOW, {"uplink_mbps": 1}]


def claim(state: State, peers: Iterable[PeerId], stated: dict[str, Any]) -> State:
    """Return the state in which the next round opens, after these peers' new joins."""
    claiming = set(peers)
    members = []
    for member in state.members:
        capabilities = replace(member.join.capabilities, **stated)
        changed = replace(member, join=replace(member.join, capabilities=capabilities))
        members.append(changed if member.peer in claiming else member)
    state = replace(state, members=tuple(members))
    return replace(state, seating=draw_seating(state, b"the seed of another round"))


def list_sizes(state: State) -> list[int]:
    return [len(group.seats) for group in form_groups(state)]


@pytest.mark.parametrize(
    ("voters", "asking", "excused", "sizes"),
    [
        (6, 1, 0, [3, 3]),
        (7, 1, 1, [3, 3]),
        (8, 2, 2, [3, 3]),
        (8, 3, 2, [3, 3]),
        (9, 1, 1, [4, 4]),
        (10, 3, 2, [4, 4]),  # three attackers could be a whole group of three
        (12, 1, 1, [4, 4]),
        (8, 5, 0, [4, 4]),
    ],
)
def test_badly_connected_minority_is_excused_while_two_groups_remain(
    voters: int, asking: int, excused: int, sizes: list[int]
) -> None:
    state = start_sharded(voters).state
    slow = state.seating[:asking]
    state = claim(state, slow, SLOW)
    assert list_sizes(state) == sizes
    assert len(set(slow).difference(list_seats(form_groups(state)))) == excused


def test_relayed_voters_are_excused_before_slow_ones() -> None:
    state = start_sharded(8).state
    slow, *relayed = state.seating[:3]
    seats = list_seats(form_groups(claim(claim(state, [slow], SLOW), relayed, RELAYED)))
    assert set(state.seating).difference(seats) == set(relayed)


@pytest.mark.slow
@pytest.mark.parametrize("left", [3, 4])
def test_departures_from_ten_invitees_allow_no_groups_of_three(left: int) -> None:
    world = start_sharded(10)
    for voter in world.state.voters[:left]:
        withdraw(world, world.people[voter.peer])
    assert list_sizes(claim(world.state, (), {})) == []


@pytest.mark.slow
@pytest.mark.parametrize("stated", CLAIMS)
@pytest.mark.parametrize(("voters", "attackers"), [(8, 2), (12, 3), (13, 4)])
def test_false_claims_bring_no_further_attacker_into_a_group(
    voters: int, attackers: int, stated: dict[str, Any]
) -> None:
    """Whoever claims a bad connection, every other reducer stays, and retracting restores all."""
    state = start_sharded(voters).state
    drawn = form_groups(state)
    for count in range(1, attackers + 1):
        for liars in combinations(state.seating, count):
            after = claim(state, liars, stated)
            assert after.seating == state.seating
            groups = form_groups(after)
            assert len(set(list_seats(groups))) == sum(list_sizes(after)) >= 6
            for before, now in zip(drawn, groups, strict=False):
                if len(now.seats) == len(before.seats):
                    assert set(before.seats).difference(liars) <= set(now.seats)
                else:
                    assert attackers < len(now.seats)


@pytest.mark.slow
def test_attacker_cannot_become_the_spare_that_replaces_a_leaving_reducer() -> None:
    world = start_sharded(9)
    leaving, attacker, spare = (world.state.seating[place] for place in (0, 4, 8))
    withdraw(world, world.people[leaving])
    claimed = claim(world.state, [attacker], SLOW)
    first, second = form_groups(claim(claimed, [attacker], {"has_slow_downlink": False}))
    assert spare in first.seats
    assert attacker in second.seats


def restate(world: World, peer: PeerId, stated: dict[str, Any]) -> None:
    """Play a round whose last block follows a peer's new join."""
    assert world.step()
    member = world.state.find_member(peer)
    assert member is not None
    world.wait(1)
    capabilities = replace(member.join.capabilities, **stated)
    signed = world.sign(peer, replace(member.join, capabilities=capabilities, nonce=world.clock_ms))
    attestations = attest_sums(world, world.state.open_rounds[0].committee)
    settle = make_settle_round(world.state, attestations)
    world.decide(Admit(peer, signed.message, signed.signature), settle)


@pytest.mark.slow
def test_claim_counts_from_the_next_round_and_costs_no_samples() -> None:
    config = make_config(
        committee={"group_size": 0},
        optimizer={"name": "muloco"},
        rounds={"equal_batches": False, "global_batch_size": 80},
    )
    world = start_sharded(8, config)
    (first,) = world.state.open_rounds
    peer = world.state.seating[0]
    restate(world, peer, RELAYED | SLOW)
    (second,) = world.state.open_rounds
    assert peer not in list_seats(second.groups)
    assert len({slot.batch.size for slot in second.slots}) == 1
    restate(world, peer, {"is_relayed": False, "has_slow_downlink": False})
    assert world.state.open_rounds[0].groups == first.groups
