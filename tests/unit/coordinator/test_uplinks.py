"""A slow uplink gets fewer samples, and no claimed uplink stalls a round or takes it over."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.wire import Phase
from psyche_p2p.wire.fields import MAX_UINT32, MAX_UINT63
from tests.support.coordinator.world import World, identity, make_config, make_join

SPEED = 1280
"""Ten samples a second."""


def plan(
    uplinks: Sequence[int],
    parameters: int = 10_000_000,
    speeds: Sequence[int] | None = None,
    samples_each: int = 100,
    **sections: dict[str, Any],
) -> tuple[list[int], int]:
    """Return each trainer's samples in a run's first round, and the round's planned time."""
    defaults: dict[str, dict[str, Any]] = {
        "optimizer": {"name": "muloco", "bits": 2},
        "rounds": {"equal_batches": False, "global_batch_size": samples_each * len(uplinks)},
    }
    joins = {}
    for index, uplink in enumerate(uplinks):
        join = make_join(tokens_per_s=SPEED if speeds is None else speeds[index])
        stated = replace(join.capabilities, uplink_mbps=uplink, update_parameters=parameters)
        joins[index + 1] = replace(join, capabilities=stated)
    world = World.start(make_config(**defaults | sections), joins)
    world.run_until(Phase.TRAIN)
    opened = world.state.open_rounds[0]
    sizes = {slot.trainer: slot.batch.size for slot in opened.slots}
    return [sizes.get(identity(index).peer_id, 0) for index in joins], opened.planned_ms


def test_slow_upload_ends_with_the_others_and_does_not_count_as_training() -> None:
    """An update of 21.5 Mbit takes 3.2 s longer at 5 Mbit/s than at 20, which is 32 samples."""
    assert plan([5, 20, 20, 50]) == ([76, 108, 108, 108], 10_000)


def test_trainer_that_states_no_uplink_loses_nothing() -> None:
    assert plan([0, 100, 100])[0] == [100] * 3


@pytest.mark.parametrize(
    "sections",
    [{"optimizer": {"name": "adamw"}}, {"rounds": {"global_batch_size": 300}}],
    ids=["overlap", "equal batches"],
)
def test_uplinks_do_not_count(sections: dict[str, Any]) -> None:
    assert plan([5, 20, 20], **sections)[0] == [100] * 3


def test_f_colluders_gain_nothing_by_claiming_huge_uplinks() -> None:
    honest = [5, 10, 20, 20, 20]
    assert sorted(plan([*honest, MAX_UINT32, MAX_UINT32])[0]) == sorted(plan([*honest, 20, 20])[0])


def test_f_colluders_that_claim_endless_uploads_shed_at_most_half_of_their_work() -> None:
    sizes, planned_ms = plan([1, 1, 20, 20, 20, 20, 20], MAX_UINT63)
    assert (sum(sizes), planned_ms) == (700, 10_000)
    assert 50 <= min(sizes) < 100 < max(sizes) <= 115


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(0, 50), st.integers(100, 5000)), min_size=3, max_size=5),
    st.integers(1, 8),
)
def test_no_uplink_costs_a_trainer_its_last_sample(
    trainers: list[tuple[int, int]], samples_each: int
) -> None:
    uplinks, speeds = zip(*trainers, strict=True)
    without, _ = plan(uplinks, 0, speeds, samples_each)
    delayed, _ = plan(uplinks, 10**9, speeds, samples_each)
    assert all(after > 0 for before, after in zip(without, delayed, strict=True) if before)
