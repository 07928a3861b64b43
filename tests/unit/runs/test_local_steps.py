"""When `run create` gives a LoRA fine-tuning local steps, how many, and what it says of them."""

import re
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.config import LoRAConfig, RunConfig
from psyche_p2p.data.tokens import DatasetInfo
from psyche_p2p.runs.creation.local_steps import MAX_LOCAL_STEPS
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import Planner, count_rounds, count_steps
from psyche_p2p.runs.creation.recipe import plan_recipe
from psyche_p2p.runs.creation.summary import summarize
from tests.support.config.published import make_run
from tests.unit.runs import test_plan

pytestmark = pytest.mark.slow

STEP_TOKENS = 8 * 1024
GPU = Measurement(
    "cuda",
    is_on_cpu=False,
    sample_s=0.02,
    step_s=0.005,
    encode_s=0.03,
    store_s=0.025,
    apply_s=0.085,
    receive_s=0.045,
)
ADAMW = {"optimizer.name": "adamw"}


def make_info(rows: int) -> DatasetInfo:
    return DatasetInfo(0, rows, 0, 4, 0, 0, separator="", encoder="", fingerprint="")


def make_planner(
    steps: int = 256, name: str = "SmolLM2-135M", rank: int = 8, **choices: Any
) -> Planner:
    changes = {"members.init_min_members": 1} | choices.pop("changes", {})
    planner = test_plan.make_planner(tokens=steps * STEP_TOKENS, changes=changes, **choices)
    model = make_run(name).model.model_copy(update={"lora": LoRAConfig(rank=rank), "max_tier": 0})
    return replace(planner, config=planner.config.model_copy(update={"model": model}), measured=GPU)


def plan(planner: Planner, **times_s: Any) -> RunConfig:
    return plan_recipe(replace(planner, measured=replace(GPU, **times_s)), sample_rows=1)


@pytest.mark.parametrize(("steps", "link_mbit"), [(256, 1000), (287, 1000), (5000, 0.3)])
def test_local_steps_keep_the_tokens_and_steps_of_adamw(steps: int, link_mbit: float) -> None:
    config = plan(make_planner(steps, link_mbit=link_mbit))
    adamw = plan(make_planner(steps, link_mbit=link_mbit, changes=ADAMW))
    local_steps = config.optimizer.steps_per_round
    assert MAX_LOCAL_STEPS / 2 < local_steps <= MAX_LOCAL_STEPS
    assert config.run.total_tokens == adamw.run.total_tokens
    assert count_steps(config) == count_steps(adamw)
    assert config.round_tokens == local_steps * adamw.round_tokens
    assert config.schedule.learning_rate == adamw.schedule.learning_rate
    assert config.optimizer.max_bits == 4
    assert count_rounds(config) // config.checkpoint.every_rounds >= 8


@pytest.mark.parametrize("link_mbit", [20, 1000])
def test_early_steps_are_no_reason_for_fewer_local_steps(link_mbit: float) -> None:
    """Overlap would also hide the exchange of a few local steps, but most would be stale."""
    planner = make_planner(256, link_mbit=link_mbit)
    config = plan(planner)
    assert count_rounds(config) == 8
    assert config.optimizer.overlap


def test_default_budget_stays_three_epochs() -> None:
    planner = make_planner(0, slots=800)
    config = plan(planner)
    assert config.optimizer.name == "muloco"
    assert config.run.total_tokens == pytest.approx(3 * 800 * 1024, rel=0.02)


def test_budget_in_minutes_is_spent_on_more_steps() -> None:
    planner = make_planner(0, minutes=3)
    config = plan(planner)
    assert config.optimizer.name == "muloco"
    assert planner.estimate_duration_s(config) == pytest.approx(180, rel=0.02)


def test_longer_steps_need_fewer_local_steps_or_none() -> None:
    """On a CPU, a round's overhead is 0.33 s, and a step of two machines has four samples."""
    planner = make_planner(1000, link_mbit=1e6)
    configs = [plan(planner, is_on_cpu=True, sample_s=step_s / 4) for step_s in (0.8, 1.7, 2.0)]
    assert [config.optimizer.steps_per_round for config in configs] == [8, 4, 1]


@pytest.mark.parametrize(
    "case",
    [
        {"steps": 255},
        {"rank": 0},
        {"name": "Qwen3-30B-A3B"},
        {"speeds": (1,) * 5},
        {"changes": {"schedule.learning_rate": 1e-3}},
        {"changes": {"rounds.global_batch_size": 8}},
        {"changes": {"optimizer.weight_decay": 0.1}},
    ],
    ids=str,
)
def test_other_runs_and_explicit_settings_keep_adamw(case: dict[str, Any]) -> None:
    assert plan(make_planner(**case)).optimizer.name == "adamw"


def test_dpo_and_a_slow_muon_step_keep_adamw() -> None:
    planner = make_planner()
    dpo = planner.choices.fill(planner.config, {"objective.name": "dpo"})
    assert plan(replace(planner, config=dpo)).optimizer.name == "adamw"
    assert plan(planner, step_s=1).optimizer.name == "adamw"


def test_plan_states_the_choice_and_claims_no_speedup_at_equal_loss() -> None:
    planner = make_planner()
    text = "\n".join(summarize(plan(planner), planner, dataset=make_info(400)).lines)
    assert f"{MAX_LOCAL_STEPS} local steps of 8 samples (about 8 rows)" in text
    assert "--set optimizer.name=adamw turns them off" in text
    assert "for the same tokens on 2 machines" in text
    assert re.search(r"compute \d+% of the time", text)
    assert not re.search("speedup|warning", text)


def test_plan_states_the_fewer_steps_of_more_machines_than_a_step_has_samples() -> None:
    config = plan(make_planner())
    many = make_planner(speeds=(1.0,) * 16)
    text = "\n".join(summarize(config, many, dataset=make_info(400)).lines)
    assert f"{MAX_LOCAL_STEPS // 2} local steps of 16 samples" in text
    assert "more than 8 machines would each take fewer steps" in text


def test_advised_batch_size_is_that_of_a_step() -> None:
    planner = make_planner()
    text = "\n".join(summarize(plan(planner), planner, dataset=make_info(1600)).lines)
    assert text.endswith("pass --batch-size 2")
