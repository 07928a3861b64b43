"""Rounds grow while lines are slow, and only then."""

from __future__ import annotations

from dataclasses import replace

from lab.sim.network import LinkModel
from lab.sim.schedule import Lie, Schedule
from lab.sim.world import World

FAST = LinkModel(latency_ms=20, jitter_ms=5)
SLOW = replace(FAST, bandwidth_bytes_per_ms=70)
"""An update takes 0.7 s, and three of them far longer than to train."""


def list_sizes(world: World) -> list[int]:
    """How many times the usual samples each round had, as one of the honest knows it."""
    closed = {
        one.round: one.stretch
        for state in world.peers[0].disk.states
        for one in state.closed_rounds
    }
    return list(closed.values())


def test_a_slow_line_has_larger_rounds_and_a_fast_one_the_usual_again() -> None:
    world = World(Schedule(seed=0, peers=4, rounds=100, links=SLOW))

    def mend() -> None:
        if world.peers[0].state.closed_count < 40:
            world.loop.call_at(world.loop.now_ms + 1000, mend)
        else:
            world.network.links = FAST

    world.loop.call_at(0, mend)
    result = world.run(1_000_000)
    assert result.violations == ()
    assert result.is_finished
    sizes = list_sizes(world)
    assert set(sizes[:16]) == {1}
    assert sizes[40] > 1
    assert sizes[-1] == 1


def test_a_liar_about_its_line_changes_no_round() -> None:
    liars = tuple((index, (Lie.FALSE_PARAMETERS, Lie.SLOTH)) for index in (5, 6))
    world = World(Schedule(seed=0, peers=7, rounds=40, links=FAST, liars=liars))
    result = world.run(1_000_000)
    assert result.violations == ()
    assert set(list_sizes(world)) == {1}
