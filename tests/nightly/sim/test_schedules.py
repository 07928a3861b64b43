"""Random schedules of 64 peers, and of runs with groups."""

from __future__ import annotations

import pytest
from lab.sim.schedule import sharded_schedule
from lab.sim.world import World

from tests.unit.sim.test_schedules import SAMPLES, require_no_violation

LARGE_COUNT = 200 if SAMPLES == "long" else 2
LARGE_LIMIT_MS = 72_000


@pytest.mark.parametrize("seed", range(LARGE_COUNT))
def test_invariants_hold_with_21_byzantine_peers_of_64(seed: int) -> None:
    require_no_violation(1_000_000 + seed, 64, 21, LARGE_LIMIT_MS)


@pytest.mark.parametrize("seed", range(1000 if SAMPLES == "long" else 60))
def test_invariants_hold_under_attacks_on_shards(seed: int) -> None:
    assert World(sharded_schedule(seed, rounds=3)).run(600_000).violations == ()
