"""Liars about work, and about others' work, against the member that ships."""

from __future__ import annotations

import pytest
from lab.sim.schedule import Lie, Schedule
from lab.sim.world import World

from psyche_p2p.coordinator.audits import MAX_FALSE_ACCUSATIONS
from psyche_p2p.wire.records import Account

LIARS = (1, 4)


def play(*lies: Lie, peers: int = 7) -> tuple[World, list[Account]]:
    """A whole run of which every round is audited, and what its log says of the liars."""
    liars = tuple((index, lies) for index in LIARS)
    world = World(Schedule(seed=3, peers=peers, rounds=20, liars=liars, reset_interval_rounds=1))
    result = world.run(200_000)
    assert result.violations == ()
    assert result.is_finished
    found = [world.peers[0].state.find_account(world.peer_id(index)) for index in LIARS]
    return world, [one for one in found if one is not None]


@pytest.mark.parametrize("others", [(), (Lie.FALSE_JUDGE,), (Lie.FALSE_ACCUSER,)])
def test_who_hands_in_false_work_is_ejected_whatever_its_friends_say(
    others: tuple[Lie, ...],
) -> None:
    world, liars = play(Lie.FALSE_WORK, *others)
    assert [one.is_banned for one in liars] == [True, True]
    assert world.monitor.judged == {one.peer for one in liars}


def test_who_runs_away_has_lost_its_points_and_is_remembered() -> None:
    _, liars = play(Lie.RUNAWAY)
    assert all(one.failed_round is not None and one.epoch_points == 0 for one in liars)


def test_false_accusers_hurt_nobody_and_soon_accuse_nobody() -> None:
    world, liars = play(Lie.FALSE_ACCUSER, Lie.FALSE_JUDGE)
    assert all(one.false_accusations >= MAX_FALSE_ACCUSATIONS for one in liars)
    assert world.monitor.judged == {one.peer for one in liars}
    last = world.peers[0].disk.states[-3].audits
    assert last
    assert {one.auditor for one in last}.isdisjoint(one.peer for one in liars)


def test_four_peers_eject_nobody() -> None:
    """Three of them cannot tell who of them lies."""
    world = World(
        Schedule(
            seed=3, peers=4, rounds=8, liars=((1, (Lie.FALSE_WORK,)),), reset_interval_rounds=1
        )
    )
    assert world.run(100_000).is_finished
    assert world.monitor.judged == set()
