"""The batch size, batch growth and schedule of supervised fine-tuning."""

from __future__ import annotations

from typing import Any

import pytest

from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.planner import find_max_growth
from psyche_p2p.runs.creation.plan import count_steps
from psyche_p2p.runs.creation.recipe import plan_recipe
from tests.unit.runs.test_plan import make_planner

LENGTH = 1024


@pytest.mark.parametrize(
    ("samples", "sample_rows", "machines", "batch"),
    [
        (100, 1, 2, 4),
        (250, 1, 2, 6),  # eight rows would leave under 40 steps
        (2000, 1, 2, 8),
        (2000, 2, 2, 4),
        (2000, 16, 2, 4),
        (2000, 1, 3, 9),
        (2000, 1, 32, 8),
        (50_000, 2, 2, 50),
        (50_000, 2, 32, 32),
        (10**6, 2, 2, 256),
    ],
)
def test_step_has_eight_rows_within_40_to_1000_steps(
    samples: int, sample_rows: int, machines: int, batch: int
) -> None:
    planner = make_planner(tokens=samples * LENGTH, speeds=(1,) * machines)
    assert plan_recipe(planner, sample_rows).rounds.global_batch_size == batch


@pytest.mark.parametrize("optimizer", ["adamw", "muloco"])
@pytest.mark.parametrize("samples", [6400, 50_000, 10**6])
def test_growth_leaves_the_planned_steps_or_1000(optimizer: str, samples: int) -> None:
    planner = make_planner(tokens=samples * LENGTH, changes={"optimizer.name": optimizer})
    config = plan_recipe(planner, sample_rows=2)
    rules = rules_of(config)
    grown = rules.batch_size * find_max_growth(rules)
    local_steps = rules.count_local_steps(grown) if rules.has_local_steps else 1
    assert min(1000, count_steps(config)) <= local_steps * rules.total_samples / grown
    assert (grown > rules.batch_size) == (optimizer == "muloco" or samples == 10**6)


def test_given_values_win() -> None:
    def plan(changes: dict[str, Any], tokens: int = 10**9) -> RunConfig:
        return plan_recipe(make_planner(tokens=tokens, changes=changes), sample_rows=2)

    rounds = plan({"rounds.global_batch_size": 7}).rounds
    assert (rounds.global_batch_size, rounds.max_batch_growth) == (7, 1)
    assert plan({"rounds.max_batch_growth": 9}).rounds.max_batch_growth == 9
    config = plan({"schedule.warmup_tokens": 900_000}, tokens=10**6)
    assert config.schedule.decay_tokens == config.run.total_tokens - 900_000


@pytest.mark.slow
@pytest.mark.parametrize(("minutes", "batch"), [(30, 4), (300, 8), (6000, 34)])
def test_rule_applies_to_a_budget_in_minutes(minutes: int, batch: int) -> None:
    planner = make_planner(minutes=minutes, changes={"members.init_min_members": 1})
    config = plan_recipe(planner, sample_rows=1)
    assert config.rounds.global_batch_size == batch
    assert 0.85 < planner.estimate_duration_s(config) / (60 * minutes) <= 1
