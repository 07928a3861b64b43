"""Unequal trainers: no round waits for a slow machine, or for long for a false claim."""

from itertools import pairwise
from statistics import median

import pytest
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import World

from psyche_p2p.wire.records import MemberStatus

LINKS = LinkModel(latency_ms=20, jitter_ms=5)
FAST = 3000


def play(speeds: tuple[int, ...], samples: int) -> World:
    """Run 28 rounds."""
    schedule = Schedule(1, len(speeds), 28, LINKS, speeds=speeds, samples=samples)
    world = World(schedule)
    result = world.run(600_000)
    assert (result.violations, result.is_finished) == ((), True)
    return world


def list_round_ms(world: World) -> list[int]:
    states = [state for state in world.peers[0].disk.states if state.next_round]
    began_ms = {state.closed_count: state.head_since_ms for state in reversed(states)}
    return [later - earlier for earlier, later in pairwise(sorted(began_ms.values()))]


@pytest.mark.parametrize(
    ("speeds", "samples"),
    [
        ((FAST, FAST, 100), 61),
        ((FAST, FAST, 100), 24),
        ((FAST, 100), 31),
        ((FAST, 100, 100, 100), 33),
        ((FAST, 750, 750, 190), 25),
    ],
)
def test_rounds_take_the_ideal_time_and_no_peer_is_dropped(
    speeds: tuple[int, ...], samples: int
) -> None:
    world = play(speeds, samples)
    ideal_ms = 1000 * samples * 128 / sum(speeds)
    assert median(list_round_ms(world)) <= 1.15 * ideal_ms
    statuses = {member.status for state in world.peers[0].disk.states for member in state.members}
    assert statuses == {MemberStatus.ACTIVE}
