"""The batch size, batch growth and schedule of supervised fine-tuning."""

from typing import Any

import pytest
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import SEQUENCE_LENGTH, World

from psyche_p2p.config import LoRAConfig, RunConfig
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.sizes import find_max_growth
from psyche_p2p.runs.creation.defaults import choose_rate
from psyche_p2p.runs.creation.plan import count_steps
from psyche_p2p.runs.creation.recipe import plan_recipe
from psyche_p2p.runs.creation.request import Choices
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
    if samples == 10**6:
        assert grown > rules.batch_size, "a run with steps to spare may still grow"


@pytest.mark.parametrize(
    ("objective", "rate"), [("cross_entropy", 1e-3), ("dpo", 2e-4), ("grpo", 1e-4)]
)
def test_each_objective_has_its_own_lora_rate(objective: str, rate: float) -> None:
    planned = {"model.lora": LoRAConfig(rank=8), "objective.name": objective}
    config = Choices().fill(make_planner().config, planned)
    assert choose_rate(config, is_pretrained=True) == rate


def test_given_values_win() -> None:
    def plan(changes: dict[str, Any], tokens: int = 10**9) -> RunConfig:
        return plan_recipe(make_planner(tokens=tokens, changes=changes), sample_rows=2)

    rounds = plan({"rounds.global_batch_size": 7}).rounds
    assert (rounds.global_batch_size, rounds.max_batch_growth) == (7, 1)
    assert plan({}).schedule.learning_rate == 5e-5
    assert plan({"schedule.learning_rate": 1e-4}).schedule.learning_rate == 1e-4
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


def simulate_steps(config: RunConfig) -> int:
    """Count the steps of four GPUs at 20 Mbit/s, which train LoRA on a model of 1B parameters."""
    machines = 4
    bytes_per_ms = 125 * 20
    sample_s = 0.08  # on a simulated RTX 4090
    schedule = Schedule(
        seed=0,
        peers=machines,
        rounds=count_steps(config),
        samples=config.rounds.global_batch_size,
        max_batch_growth=config.rounds.max_batch_growth,
        max_round_s=config.rounds.max_round_train_s,
        optimizer=config.optimizer.name,
        parameters=5_500_000,
        links=LinkModel(latency_ms=10, jitter_ms=2, bandwidth_bytes_per_ms=bytes_per_ms),
        uplinks=(bytes_per_ms,) * machines,
        speeds=(round(SEQUENCE_LENGTH / sample_s),) * machines,
        steps_ms=(40,) * machines,
        apply_ms=165,
        audit_fraction=0.0,
    )
    world = World(schedule)
    assert not world.run(limit_ms=10**8).violations
    return world.peers[0].disk.states[-1].closed_count


@pytest.mark.nightly
def test_four_gpus_on_slow_connections_take_the_planned_steps() -> None:
    """The budget is two epochs over 50,000 short chats."""
    planned = plan_recipe(make_planner(tokens=6080 * LENGTH), sample_rows=16)
    assert simulate_steps(planned) == count_steps(planned) == 1013
    growing = make_planner(tokens=6080 * LENGTH, changes={"rounds.max_batch_growth": 16})
    assert simulate_steps(plan_recipe(growing, sample_rows=16)) < 200
