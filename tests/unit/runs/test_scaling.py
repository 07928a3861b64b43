"""The plan of a preset for many GPUs on home connections."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from lab.bench.scaling.utilization import JOBS, Cell, list_figures, make_planner

from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import shipped_names, with_changes
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.sizes import find_max_growth
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.consent import describe_footprint
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.runs.creation.efficiency import estimate_efficiency
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.summary import summarize
from tests.support.data.fineweb_hub import pin_like_fineweb

LLAMA_1B = {
    "model.vocab_size": 128_256,
    "model.hidden_size": 2048,
    "model.intermediate_size": 8192,
    "model.num_layers": 16,
    "model.num_attention_heads": 32,
    "model.num_key_value_heads": 8,
    "data.token_bytes": 4,
    "run.total_tokens": 25 * 10**9,
}
GROWTH_KEY = "rounds.max_batch_growth"
TARGET_KEY = "rounds.target_batch_growth"


def given(planner: Planner, changes: dict[str, Any]) -> Planner:
    choices = replace(planner.choices, changes=changes)
    return replace(planner, config=with_changes(planner.config, changes), choices=choices)


def plan_for_gpus(preset: str, peers: int, tokens: int | None) -> Planner:
    planner = make_planner(JOBS["124M"], peers)
    return replace(
        planner,
        config=load_run_config(Path(preset)),
        measured=replace(planner.measured, sample_s=0.001, step_s=0.017),
        choices=replace(planner.choices, tokens=tokens),
    )


def plan_for_1b(peers: int, link_mbit: float = 20) -> Planner:
    planner = make_planner(JOBS["124M"], peers, link_mbit)
    config = with_changes(load_run_config(Path("llama-100m")), LLAMA_1B)
    ratio = count_parameters(config.model) / count_parameters(planner.config.model)
    return replace(planner, config=config, measured=planner.measured.scale(ratio, ratio))


def with_budget(planner: Planner, **budget: Any) -> Planner:
    return replace(planner, choices=replace(planner.choices, **budget))


def predict_speedup(planner: Planner) -> float:
    speedup = planner.predict(planner.plan_preset()).speedup
    assert speedup is not None
    return speedup


def describe(planner: Planner) -> str:
    return " ".join(" ".join(summarize(planner.plan_preset(), planner).lines).split())


@pytest.mark.slow
@pytest.mark.parametrize("preset", shipped_names())
@pytest.mark.parametrize("tokens", [None, 10**12])
def test_growth_keeps_32_local_steps_of_8m_tokens_and_64_rounds(
    preset: str, tokens: int | None
) -> None:
    rules = rules_of(plan_for_gpus(preset, 32, tokens).plan_preset())
    samples = rules.batch_size * find_max_growth(rules)
    steps = rules.count_local_steps(samples)
    assert steps <= 32
    assert samples * rules.sequence_length / steps <= 8.4e6
    assert rules.total_samples / samples >= 64


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "peers", "fastest", "growth"), [("124M", 8, 24, 25), ("605M", 16, 40, 51)]
)
def test_batch_is_the_largest_within_3_percent_of_the_best_speedup(
    model: str, peers: int, fastest: int, growth: int
) -> None:
    planner = make_planner(JOBS[model], peers)
    config = planner.plan_preset()
    assert planner.predict(config).growth == config.rounds.max_batch_growth == growth

    def predict_with(other: int) -> float:
        fixed = given(planner, {GROWTH_KEY: other, TARGET_KEY: other})
        return fixed.predict(fixed.plan_preset()).training_speedup

    assert predict_with(fastest // 2) < predict_with(fastest)
    assert predict_with(growth + 1) < 0.97 * predict_with(fastest) <= predict_with(growth)


@pytest.mark.slow
def test_sixteen_modest_gpus_move_at_most_80_gb_a_day() -> None:
    planner = make_planner(JOBS["605M"].slow_down(4), 16)
    planner = replace(planner, config=pin_like_fineweb(planner.config))
    config = planner.plan_preset()
    estimates = summarize(config, planner)
    usage = estimates.usage
    assert usage.days is not None
    assert config.rounds.max_batch_growth == 64, "the default stays for faster machines"
    assert usage.received_bytes > usage.sent_bytes + 60e9, "the tokens count too"
    assert (usage.sent_bytes + usage.received_bytes) / usage.days <= 80e9
    assert estimates.prediction.training_speedup == pytest.approx(8.2, abs=0.1)

    # A joiner knows neither the machines nor their speeds, and is told about as much.
    footprint = compute_footprint(config, PeerOptions())
    prompt = "\n".join(describe_footprint(config, PeerOptions(), footprint))
    daily = r"\(([\d,]+) GB a day\)"
    planned = [int(figure) for figure in re.findall(daily, "\n".join(estimates.lines))]
    assert len(planned) == 4, "sent, received, written, and written by audits"
    assert [int(figure) for figure in re.findall(daily, prompt)] == pytest.approx(planned, rel=0.25)


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "least"), [(8, 4.8), (16, 7.0), (32, 7.9)])
def test_overlap_raises_the_estimated_speedup_of_605m_despite_its_staleness(
    peers: int, least: float
) -> None:
    planner = make_planner(JOBS["605M"], peers)
    config = planner.plan_preset()
    predicted = planner.predict(config)
    assert predicted.early_steps == {8: 14, 16: 21, 32: 24}[peers]
    assert predicted.speedup is not None
    assert predicted.training_speedup >= least
    fresh = estimate_efficiency(config.model, predicted.speeds, predicted.rounds, 32, early_steps=0)
    assert fresh is not None
    assert predicted.speedup < 0.97 * fresh * predicted.token_speedup


@pytest.mark.slow
def test_run_without_overlap_gets_no_early_steps_and_a_larger_limit() -> None:
    planner = given(make_planner(JOBS["605M"], 16), {"optimizer.overlap": False})
    config = planner.plan_preset()
    assert config.rounds.max_batch_growth == 105
    assert planner.predict(config).training_speedup == pytest.approx(5.6, abs=0.1)
    assert "previous round" not in describe(planner)


@pytest.mark.slow
def test_speed_of_the_creating_machine_changes_only_the_growth_and_the_plan_says_so() -> None:
    planner = make_planner(JOBS["605M"], 16)
    slower = replace(planner, measured=planner.measured.scale(2, 1))
    config = planner.plan_preset()
    other = slower.plan_preset()
    assert other != config
    assert with_changes(other, {"rounds": config.rounds.model_dump()}) == config
    assert other.rounds.global_batch_size == config.rounds.global_batch_size
    assert f"{GROWTH_KEY}=51, chosen for speedup and traffic at this machine's" in describe(planner)


@pytest.mark.slow
def test_budget_in_minutes_is_kept_with_the_chosen_batch_limit() -> None:
    planner = given(make_planner(JOBS["124M"], 8), {"members.init_min_members": 8})
    planner = with_budget(planner, minutes=400)
    config = planner.plan_preset()
    assert config.rounds.max_batch_growth == 26
    assert planner.estimate_duration_s(config) == pytest.approx(400 * 60, rel=0.01)


def test_machines_that_need_no_large_batch_leave_the_default_limit_to_later_ones() -> None:
    planner = make_planner(JOBS["124M"], 4, link_mbit=1000)
    config = planner.plan_preset()
    assert planner.predict(config).growth < 16
    assert rules_of(config).max_growth == rules_of(planner.config).max_growth


@pytest.mark.parametrize("growth", [0, 5, 256])
def test_given_batch_limit_wins(growth: int) -> None:
    planner = given(make_planner(JOBS["124M"], 8), {GROWTH_KEY: growth})
    assert planner.plan_preset().rounds.max_batch_growth == growth
    assert "chosen for speedup" not in describe(planner)


@pytest.mark.parametrize(("in_file", "planned"), [(0, 25), (64, 64)])
def test_run_file_keeps_its_batch_limit_and_weight_decay(in_file: int, planned: int) -> None:
    planner = make_planner(JOBS["124M"], 8)
    values = {GROWTH_KEY: in_file, "optimizer.weight_decay": 0.9}
    config = replace(planner, config=with_changes(planner.config, values)).plan_budget()
    assert config.rounds.max_batch_growth == planned
    assert config.optimizer.weight_decay == 0.9


def test_model_without_a_predicted_speedup_keeps_the_default_limit() -> None:
    assert plan_for_gpus("nanogpt-20m", 32, 10**10).plan_preset().rounds.max_batch_growth == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tokens", "changes", "decay"),
    [
        pytest.param(None, {}, 0.15, id="the preset's budget"),
        pytest.param(10**8, {}, 0.15, id="small budget"),
        pytest.param(None, {GROWTH_KEY: 4}, 0.15, id="small steps"),
        pytest.param(10**11, {}, 0.015, id="large budget"),
        pytest.param(None, {"schedule.learning_rate": 8e-3}, 0.078, id="given rate"),
        pytest.param(10**11, {"optimizer.weight_decay": 0.15}, 0.15, id="given decay"),
    ],
)
def test_preset_decay_is_lowered_until_rate_times_decay_times_steps_is_3(
    tokens: int | None, changes: dict[str, Any], decay: float
) -> None:
    planner = with_budget(given(make_planner(JOBS["124M"], 8), changes), tokens=tokens)
    config = planner.plan_preset()
    assert config.optimizer.weight_decay == decay
    assert config.schedule.learning_rate == changes.get("schedule.learning_rate", 4e-3)
    assert f"a weight decay of {decay} per 2.1M tokens" in describe(planner)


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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "minutes"),
    [({}, 106), ({"rounds.max_round_train_s": 600.0}, 10), ({"rounds.epoch_s": 3600.0}, 30)],
)
def test_timeout_follows_the_update_unless_it_is_given(
    changes: dict[str, Any], minutes: int
) -> None:
    rounds = given(plan_for_1b(3), changes).plan_preset().rounds
    assert round(rounds.max_round_train_s / 60) == minutes
    assert rounds.epoch_s > rounds.max_round_train_s


@pytest.mark.slow
def test_large_pretraining_gets_an_upper_estimate_at_equal_loss() -> None:
    text = describe(make_planner(JOBS["124M"], 8))
    assert re.search(r"rounds: about 191, each of \d+ \w+ and 32 local steps of 1,600", text)
    assert "a step grows to at most 1.64M tokens" in text
    assert "they take about 24 of the steps while the previous round is exchanged" in text
    (percent,) = re.findall(r"compute (\d+)% of the time", text)
    (speedup,) = re.findall(r"up to (\S+) times as fast .* at equal loss \(an upper estimate", text)
    # The formula gives 4.3 for eight machines that never wait, with these rounds and early steps.
    assert float(speedup) == pytest.approx(4.3 * int(percent) / 100, rel=0.05)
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("link_mbit", "changes", "effect"),
    [
        (1, {GROWTH_KEY: 64}, "a single machine would be faster"),
        (20, {"rounds.max_round_train_s": 600.0}, "rounds time out after 10 min"),
    ],
)
def test_link_that_cannot_carry_the_model_gets_a_warning_with_one_that_can(
    link_mbit: float, changes: dict[str, Any], effect: str
) -> None:
    text = describe(given(plan_for_1b(8, link_mbit), changes))
    assert effect in text
    (needed_mbit,) = re.findall(r"an uplink of about (\d+) Mbit/s", text)
    advised = given(plan_for_1b(8, int(needed_mbit)), changes)
    assert "too slow" not in describe(advised)
    assert advised.predict(advised.plan_preset()).token_speedup > 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peers", "changes", "bits"),
    [(13, {}, 2), (14, {}, 1.2), (32, {"optimizer.bits": 2}, 2), (32, {"optimizer.bits": 4}, 4)],
)
def test_plan_expects_coarse_updates_of_many_peers_unless_the_bits_are_given(
    peers: int, changes: dict[str, Any], bits: float
) -> None:
    assert f"({bits}-bit updates)" in describe(given(make_planner(JOBS["124M"], peers), changes))


@pytest.mark.slow
def test_plan_offers_groups_of_two_only_where_they_help() -> None:
    planner = make_planner(JOBS["124M"], 32)
    ((key, size, percent),) = re.findall(
        r"--set (\S+)=(2) makes the run about (\d+)% faster", describe(planner)
    )
    advised = given(planner, {key: int(size)})
    gain = predict_speedup(advised) / predict_speedup(planner)
    assert gain == pytest.approx(1 + int(percent) / 100, abs=0.01)
    assert key not in describe(advised)
    assert key not in describe(make_planner(JOBS["124M"], 3))


@pytest.mark.slow
@pytest.mark.parametrize("cell", [Cell("124M", 8), Cell("605M", 3)], ids=str)
def test_simulated_gpus_reach_the_planned_speedup(cell: Cell) -> None:
    assert [figure for figure in list_figures(cell) if not figure.is_met] == []
