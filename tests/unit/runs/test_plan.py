"""The plan of a fine-tuning run and its summary, for a machine of known speed."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import rules_of
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.samples import TokenSamples
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.request import Choices
from psyche_p2p.runs.creation.summary import summarize
from tests.support.config.published import make_run

SMOLLM2_135M = {
    "model.vocab_size": 49152,
    "model.hidden_size": 576,
    "model.intermediate_size": 1536,
    "model.num_layers": 30,
    "model.num_attention_heads": 9,
    "model.num_key_value_heads": 3,
    "model.tie_word_embeddings": True,
    "model.max_tier": 1,
    "optimizer.name": "adamw",
    "model.max_seq_len": 1024,
    "data.sequence_length": 1024,
}
MEASURED = Measurement(
    "1 CPU thread",
    is_on_cpu=True,
    load_s=2,
    sample_s=10,
    step_s=0,
    encode_s=1,
    store_s=0,
    apply_s=2,
    receive_s=1,
    evaluate_s=5,
    save_s=2,
)


def make_planner(slots: int = 400, **choices: Any) -> Planner:
    changes = SMOLLM2_135M | choices.get("changes", {})
    config = with_changes(load_run_config(Path("small")), changes)
    tokens = np.broadcast_to(np.uint16(1), slots * 1024 + 1)
    samples = TokenSamples(Manifest("tokens", ()), tokens, config.data)
    return Planner(config, samples, MEASURED, Choices(**choices))


def count_rounds(config: RunConfig) -> tuple[int, int]:
    return config.run.total_tokens // config.round_tokens, config.rounds.global_batch_size


@pytest.mark.parametrize(
    ("slots", "choices", "rounds", "batch"),
    [
        (400, {}, 74, 16),
        (400, {"epochs": 0.5}, 49, 4),
        (400, {"tokens": 10_000}, 2, 4),
        (400, {"tokens": 10**8}, 762, 128),
        (400, {"epochs": 1, "changes": {"rounds.global_batch_size": 3}}, 132, 3),
        (20, {}, 30, 4),
        (400, {"changes": {"members.init_min_members": 3}}, 79, 15),
        (400, {"speeds": (1,) * 6}, 66, 18),
        (400, {"changes": {"members.init_min_members": 3, "optimizer.name": "muloco"}}, 49, 24),
    ],
)
def test_batch_size_suits_the_budget(
    slots: int, choices: dict[str, Any], rounds: int, batch: int
) -> None:
    assert count_rounds(make_planner(slots, **choices).plan_fine_tuning()) == (rounds, batch)


@pytest.mark.parametrize(
    ("choices", "growth"),
    [
        ({}, 16),
        ({"changes": {"rounds.global_batch_size": 16}}, 1),
        ({"changes": {"rounds.max_batch_growth": 2}}, 2),
    ],
)
def test_only_a_planned_batch_may_grow(choices: dict[str, Any], growth: int) -> None:
    assert rules_of(make_planner(**choices).plan_fine_tuning()).max_growth == growth


@pytest.mark.parametrize(
    ("rounds", "given", "every"),
    [(20, None, 3), (90, None, 9), (90, 0, 0), (90, 50, 50), (100_000, None, 0)],
)
def test_short_run_of_a_run_file_gets_a_loss_curve(
    rounds: int, given: int | None, every: int
) -> None:
    changes = {"rounds.global_batch_size": 32}
    if given is not None:
        changes["checkpoint.every_rounds"] = given
    planner = make_planner(tokens=rounds * 32 * 1024, changes=changes)
    fast = replace(planner, measured=replace(MEASURED, sample_s=0.01))
    assert fast.plan_budget().checkpoint.every_rounds == every


def test_a_smaller_budget_shortens_the_checkpoint_interval_of_a_file() -> None:
    planner = make_planner(tokens=90 * 32 * 1024, changes={"rounds.global_batch_size": 32})
    config = with_changes(planner.config, {"checkpoint.every_rounds": 250})
    assert replace(planner, config=config).plan_budget().checkpoint.every_rounds == 9


@pytest.mark.parametrize(
    ("name", "link_mbit", "sample_s", "expected"),
    [
        ("muloco", 20, 0.01, (0.05, 2)),
        ("muloco", 1000, 0.01, (0.05, 4)),
        ("muloco", 20, 100, (0.05, 4)),
        ("adamw", 20, 0.01, (0.05, 4)),
    ],
)
def test_a_long_exchange_lowers_the_bits_and_leaves_the_audits(
    name: str, link_mbit: float, sample_s: float, expected: tuple[float, int]
) -> None:
    planner = make_planner(speeds=(1,) * 3, link_mbit=link_mbit, changes={"optimizer.name": name})
    config = replace(planner, measured=replace(MEASURED, sample_s=sample_s)).plan_budget()
    assert (config.committee.audit_fraction, config.optimizer.max_bits) == expected


@pytest.mark.parametrize("minutes", [10, 60, 6000])
@pytest.mark.slow
def test_minutes_pay_for_start_up_steps_and_evaluations_too(minutes: int) -> None:
    planner = make_planner(minutes=minutes)
    config = planner.plan_fine_tuning()
    assert 0.85 < planner.estimate_duration_s(config) / (60 * minutes) <= 1
    rounds, batch = count_rounds(config)
    evaluations = rounds // config.checkpoint.every_rounds + 1
    assert rounds * (10 * batch + 1 + 2) + evaluations * 4 * 5 + 32 < 60 * minutes


@pytest.mark.slow
def test_default_budget_ends_within_a_week() -> None:
    planner = make_planner(slots=10**6)
    assert 6 < planner.estimate_duration_s(planner.plan_fine_tuning()) / 86400 <= 7


def describe(**model: Any) -> str:
    planner = make_planner()
    config = planner.plan_fine_tuning()
    config = config.model_copy(update={"model": config.model.model_copy(update=model)})
    return "\n".join(summarize(config, planner).lines)


def test_summary_states_the_time_and_how_to_lower_it() -> None:
    assert "about 4 h on this machine (1 CPU thread); " in describe()
    assert "to limit the time, pass --minutes 60" in describe()


def test_summary_says_how_many_machines_share_a_step() -> None:
    assert "a batch size of 16 can occupy at most 16 machines" in describe()


def test_summary_suggests_lora_only_for_a_pretrained_model() -> None:
    assert "--lora-rank 8" in describe(pretrained=make_run("SmolLM2-135M").model.pretrained)
    assert "--lora-rank" not in describe()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "line"), [(32, ""), (64, "cheating beyond about 32 local steps;")]
)
def test_summary_says_where_audits_are_blind(steps: int, line: str) -> None:
    planner = make_planner()
    run = {"optimizer.name": "muloco", "optimizer.local_steps": steps, "run.total_tokens": 10**9}
    text = "\n".join(summarize(with_changes(planner.config, run), planner).lines)
    assert line in text
    assert ("cannot detect" in text) == bool(line)


def list_warnings(planner: Planner) -> list[str]:
    config = planner.plan_fine_tuning()
    model = config.model.model_copy(
        update={"pretrained": make_run("SmolLM2-135M").model.pretrained}
    )
    text = "\n".join(summarize(config.model_copy(update={"model": model}), planner).lines)
    return text.split("warning: ")[1:]


@pytest.mark.parametrize(("unit", "amount"), [("tokens", 29 * 4 * 1024), ("minutes", 10)])
@pytest.mark.slow
def test_too_few_steps_get_a_warning_with_a_budget_that_has_enough(unit: str, amount: Any) -> None:
    (warning,) = list_warnings(make_planner(**{unit: amount}))
    advised = make_planner(**{unit: int(warning.partition(f"pass --{unit} ")[2])})
    assert count_rounds(advised.plan_fine_tuning())[0] in (40, 41)
    assert not list_warnings(make_planner(tokens=30 * 4 * 1024))


@pytest.mark.slow
def test_rate_under_a_tenth_of_the_default_gets_a_warning() -> None:
    (warning,) = list_warnings(make_planner(changes={"schedule.learning_rate": 4e-6}))
    assert "try --learning-rate 5e-05" in warning
    assert not list_warnings(make_planner(changes={"schedule.learning_rate": 5e-6}))


@pytest.mark.slow
def test_host_that_holds_up_a_lone_gpu_gets_a_warning_unless_it_costs_only_seconds() -> None:
    gpu = replace(MEASURED, is_on_cpu=False, sample_s=0.02)
    (warning,) = list_warnings(replace(make_planner(), measured=gpu))
    assert "training takes about 8 min, and a plain script about 24 s" in warning
    assert "to avoid the overhead, train with a plain script" in warning
    assert "--batch-size is faster, but fewer steps can give a worse model" in warning
    assert "pass --lora-rank 8 without --full" in warning
    assert not list_warnings(replace(make_planner(), measured=gpu.scale(0.1, 0.1)))


@pytest.mark.slow
def test_summary_names_distillation() -> None:
    planner = make_planner(changes={"distillation.enabled": True})
    lines = summarize(planner.plan_budget(), planner).lines
    assert "with distillation on: tier 0 teaches the narrower tiers" in map(str.strip, lines)


@pytest.mark.parametrize(
    ("changes", "samples"),
    [
        ({"members.init_min_members": 2}, 8),
        ({"members.init_min_members": 12}, 64),
        ({"checkpoint.final_eval_samples": 50}, 50),
    ],
)
def test_slow_machines_take_fewer_samples_for_the_last_loss(
    changes: dict[str, int], samples: int
) -> None:
    """A sample takes 5 s, and the machines have 30 s."""
    planner = make_planner(changes=changes).limit_final_evaluation()
    assert planner.config.checkpoint.final_eval_samples == samples


@pytest.mark.parametrize(
    ("schedule", "reached"),
    [
        ({"synergy.phase_a_rounds": 9, "synergy.ramp_rounds": 10}, None),
        (
            {"synergy.phase_a_rounds": 9, "synergy.ramp_rounds": 20},
            "the suffix gate is 50% open and distillation has 50% of its weight;",
        ),
        ({"start_round": 20}, "distillation has 0% of its weight;"),
        ({"suffix_gate.warmup_rounds": 76}, "the suffix gate is 25% open;"),
    ],
)
def test_schedule_that_is_longer_than_the_run_gets_a_warning(
    schedule: dict[str, int], reached: str | None
) -> None:
    keys = {"enabled": True, "suffix_gate.enabled": True, **schedule}
    changes = {f"distillation.{key}": value for key, value in keys.items()}
    planner = make_planner(changes=changes | {"rounds.max_batch_growth": 1})
    budget = {"run.total_tokens": 20 * planner.config.round_tokens, "schedule.warmup_tokens": 0}
    lines = summarize(with_changes(planner.config, budget), planner).lines
    warnings = [line for line in lines if "the schedule is longer than the run" in line]
    if reached is None:
        assert warnings == []
    else:
        assert f"after about 20 rounds, {reached}" in warnings[0]
