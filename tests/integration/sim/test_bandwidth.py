"""Adaptive local steps: rounds grow while links are slow, and only then."""

from __future__ import annotations

from dataclasses import replace

from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import World

FAST = LinkModel(latency_ms=20, jitter_ms=5)
SLOW = replace(FAST, bandwidth_bytes_per_ms=70)
"""An update takes 0.7 s, and three of them far longer than to train."""


def list_sizes(world: World) -> list[int]:
    """Return each round's stretch factor, from an honest peer's states."""
    closed = {
        settled.round: settled.stretch
        for state in world.peers[0].disk.states
        for settled in state.closed_rounds
    }
    return list(closed.values())


def test_rounds_grow_on_slow_links_and_shrink_on_fast_ones() -> None:
    world = World(Schedule(seed=0, peers=4, rounds=300, links=SLOW))

    def restore_bandwidth() -> None:
        if world.peers[0].state.closed_count < 40:
            world.loop.call_at(world.loop.now_ms + 1000, restore_bandwidth)
        else:
            world.network.links = FAST

    world.loop.call_at(0, restore_bandwidth)
    result = world.run(1_000_000)
    assert result.violations == ()
    assert result.is_finished
    sizes = list_sizes(world)
    assert set(sizes[:16]) == {1}
    assert sizes[40] > 1
    assert sizes[-1] == 1


def test_false_bandwidth_reports_do_not_stretch_rounds() -> None:
    byzantine = tuple((index, (Attack.FALSE_PARAMETERS, Attack.STRAGGLER)) for index in (5, 6))
    world = World(Schedule(seed=0, peers=7, rounds=40, links=FAST, byzantine=byzantine))
    result = world.run(1_000_000)
    assert result.violations == ()
    assert set(list_sizes(world)) == {1}
