"""A machine that was dropped counts again, also where the exchange outlasts the training."""

from itertools import pairwise
from typing import Any

import pytest
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Schedule
from lab.sim.world import World

PAUSES = (Fault(FaultKind.SLEEP, 20_000, 8000, (1,)), Fault(FaultKind.SLEEP, 40_000, 8000, (1,)))


@pytest.mark.ci_cases("both uplinks")
@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [
        {"links": LinkModel(latency_ms=400)},
        {"links": LinkModel(latency_ms=400), "optimizer": "muloco"},
        {"uplinks": (200, 200)},
        {"uplinks": (20_000, 200)},
        {"uplinks": (200, 20_000)},
    ],
    ids=["latency", "latency without overlap", "both uplinks", "its uplink", "the other's uplink"],
)
def test_updates_count_after_two_pauses(setting: dict[str, Any]) -> None:
    """A share takes 0.08 s to train, and at least nine times as long to exchange."""
    schedule = Schedule(
        seed=0,
        peers=2,
        rounds=400,
        speeds=(6400, 6400),
        samples=8,
        parameters=1_000_000,
        max_round_s=60,
        faults=PAUSES,
        **setting,
    )
    world = World(schedule)
    assert not world.run(110_000).violations
    laptop = world.peer_id(1)
    awake_ms = world.genesis.time_ms + PAUSES[-1].at_ms + PAUSES[-1].duration_ms
    have_counted = [
        any(blob.trainer == laptop for blob in after.closed_rounds[-1].accepted)
        for before, after in pairwise(world.peers[0].disk.states)
        if after.closed_count > before.closed_count and before.time_ms > awake_ms
        if any(slot.trainer == laptop for slot in before.open_rounds[0].slots)
    ]
    assert len(have_counted) >= 20
    assert sum(have_counted) >= 0.95 * len(have_counted)
