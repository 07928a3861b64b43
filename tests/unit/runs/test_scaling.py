"""The plan of a preset for many GPUs on home connections."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from lab.bench.scaling.utilization import JOBS, Cell, Variant, list_figures, make_planner

from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import shipped_names, with_changes
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.planner import find_max_growth
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.summary import summarize


def given(planner: Planner, changes: dict[str, Any]) -> Planner:
    choices = replace(planner.choices, changes=changes)
    return replace(planner, config=with_changes(planner.config, changes), choices=choices)


def plan_for_gpus(preset: str, peers: int, tokens: int | None) -> Planner:
    planner = make_planner(JOBS["100M"], peers)
    return replace(
        planner,
        config=load_run_config(Path(preset)),
        measured=replace(planner.measured, sample_s=0.001, step_s=0.017),
        choices=replace(planner.choices, tokens=tokens),
    )


def describe(planner: Planner) -> str:
    return " ".join(" ".join(summarize(planner.plan_preset(), planner).lines).split())


@pytest.mark.parametrize("preset", shipped_names())
@pytest.mark.parametrize("tokens", [None, 10**12])
def test_growth_keeps_32_local_steps_of_4m_tokens_and_64_rounds(
    preset: str, tokens: int | None
) -> None:
    rules = rules_of(plan_for_gpus(preset, 32, tokens).plan_preset())
    samples = rules.batch_size * find_max_growth(rules)
    steps = rules.count_local_steps(samples)
    assert steps <= 32
    assert samples * rules.sequence_length / steps <= 4.2e6
    assert rules.total_samples / samples >= 64


@pytest.mark.parametrize(
    ("peers", "tokens", "changes", "batch"),
    [
        (3, 5 * 10**8, {}, 1536),
        (32, 5 * 10**8, {}, 12_288),
        (32, None, {}, 1536),
        (32, None, {"rounds.global_batch_size": 96}, 96),
    ],
)
def test_preset_batch_suits_the_gpus_unless_it_is_given(
    peers: int, tokens: int | None, changes: dict[str, Any], batch: int
) -> None:
    config = given(plan_for_gpus("nanogpt-20m", peers, tokens), changes).plan_preset()
    assert config.rounds.global_batch_size == batch
    assert config.schedule.warmup_tokens >= 6 * config.round_tokens


@pytest.mark.parametrize(("peers", "batch"), [(3, 96), (32, 384)])
def test_preset_batch_grows_only_for_many_cpus(peers: int, batch: int) -> None:
    planner = plan_for_gpus("nanogpt-20m", peers, None)
    cpu = replace(planner.measured, is_on_cpu=True, sample_s=1, step_s=1.6)
    assert replace(planner, measured=cpu).plan_preset().rounds.global_batch_size == batch


@pytest.mark.parametrize(
    ("changes", "minutes"),
    [({}, 106), ({"rounds.max_round_train_s": 600.0}, 10), ({"rounds.epoch_s": 3600.0}, 30)],
)
def test_timeout_follows_the_update_unless_it_is_given(
    changes: dict[str, Any], minutes: int
) -> None:
    rounds = given(make_planner(JOBS["1.2B"], 3), changes).plan_preset().rounds
    assert round(rounds.max_round_train_s / 60) == minutes
    assert rounds.epoch_s > rounds.max_round_train_s


def test_large_pretraining_gets_an_upper_estimate_at_equal_loss() -> None:
    text = describe(make_planner(JOBS["100M"], 8))
    assert re.search(r"rounds: about 98, each of \d+ min and 32 local steps of 4,096 samples", text)
    (percent,) = re.findall(r"compute (\d+)% of the time", text)
    (speedup,) = re.findall(r"up to (\S+) times as fast .* at equal loss \(an upper estimate", text)
    # The formula gives 3.6 for eight machines that never wait.
    assert float(speedup) == pytest.approx(3.6 * int(percent) / 100, rel=0.05)
    assert "warning" not in text


@pytest.mark.slow
@pytest.mark.parametrize("minutes", [None, 5])
def test_plan_of_the_readme_agrees_with_itself(minutes: int | None) -> None:
    planner = given(plan_for_gpus("nano", 3, None), {"members.init_min_members": 3})
    cpu = Measurement("cpu", is_on_cpu=True, sample_s=0.08, step_s=0.05, apply_s=0.1)
    choices = replace(planner.choices, minutes=minutes, speeds=())
    planner = replace(planner, measured=cpu, choices=choices)
    summary = summarize(planner.plan_preset(), planner)
    predicted = summary.prediction
    assert predicted.growth > 1
    assert 0 < summary.duration_s - predicted.rounds * predicted.round_s < 60
    if minutes:
        assert summary.duration_s == pytest.approx(60 * minutes, rel=0.05)
    text = " ".join(summary.lines)
    assert f"rounds:  about {predicted.rounds}," in text
    assert not re.search(r"\d rounds|speedup|will not help|warning", text)


@pytest.mark.parametrize(
    ("link_mbit", "changes", "effect"),
    [
        (1, {}, "a single machine would be faster"),
        (20, {"rounds.max_round_train_s": 600.0}, "rounds time out after 10 min"),
    ],
)
def test_link_that_cannot_carry_the_model_gets_a_warning_with_one_that_can(
    link_mbit: float, changes: dict[str, Any], effect: str
) -> None:
    text = describe(given(make_planner(JOBS["1.2B"], 8, link_mbit), changes))
    assert effect in text
    (needed_mbit,) = re.findall(r"an uplink of about (\d+) Mbit/s", text)
    advised = given(make_planner(JOBS["1.2B"], 8, int(needed_mbit)), changes)
    assert "too slow" not in describe(advised)
    assert advised.predict(advised.plan_preset()).token_speedup > 1


@pytest.mark.parametrize(
    ("peers", "changes", "bits"),
    [(13, {}, 2), (14, {}, 1.2), (32, {"optimizer.bits": 2}, 2), (32, {"optimizer.bits": 4}, 4)],
)
def test_plan_expects_coarse_updates_of_many_peers_unless_the_bits_are_given(
    peers: int, changes: dict[str, Any], bits: float
) -> None:
    assert f"({bits}-bit updates)" in describe(given(make_planner(JOBS["100M"], peers), changes))


def test_plan_offers_groups_of_two_only_where_they_help_invited_members() -> None:
    planner = make_planner(JOBS["100M"], 32)
    ((key, size, percent),) = re.findall(
        r"--set (\S+)=(2) raises that to (\d+%)", describe(planner)
    )
    advised = describe(given(planner, {key: int(size)}))
    assert f"compute {percent} of the time" in advised
    assert key not in advised
    assert key not in describe(given(planner, {"members.open": True}))
    assert key not in describe(make_planner(JOBS["100M"], 3))


@pytest.mark.slow
@pytest.mark.parametrize(
    "cell",
    [
        Cell("100M", 8),
        Cell("1.2B", 3),
        Cell("100M", 8, Variant.MIXED),
        Cell("100M", 3, Variant.WITNESS),
    ],
    ids=str,
)
def test_simulated_gpus_are_as_busy_as_planned(cell: Cell) -> None:
    assert [figure for figure in list_figures(cell) if not figure.is_met] == []
