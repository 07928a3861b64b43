"""A deliberate straggler at most doubles a round's duration, whichever voters train."""

from __future__ import annotations

from itertools import pairwise
from statistics import median

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import World

ROUNDS = 24


def measure_round_ms(tiers: tuple[int | None, ...], stragglers: int) -> float:
    """Return the median duration of a run's last rounds, in which the last peers straggle."""
    byzantine = tuple((len(tiers) - 1 - index, (Attack.STRAGGLER,)) for index in range(stragglers))
    links = LinkModel(latency_ms=20, jitter_ms=5)
    world = World(Schedule(4711, len(tiers), ROUNDS, links, byzantine, tiers=tiers))
    result = world.run(600_000)
    assert result.violations == ()
    assert result.is_finished
    closed_ms = {state.closed_count: state.head_since_ms for state in world.peers[0].disk.states}
    last = [closed_ms[index] for index in closed_ms if ROUNDS - 10 <= index < ROUNDS]
    return median(later - earlier for earlier, later in pairwise(last))


@pytest.mark.ci_cases("0-4-1")
@pytest.mark.parametrize(("witnesses", "trainers", "stragglers"), [(0, 4, 1), (1, 3, 1), (2, 5, 2)])
def test_stragglers_at_most_double_the_round_time(
    witnesses: int, trainers: int, stragglers: int
) -> None:
    tiers = (None,) * witnesses + (0,) * trainers
    calm_ms, slowed_ms = (measure_round_ms(tiers, count) for count in (0, stragglers))
    assert calm_ms < slowed_ms <= 2 * calm_ms
