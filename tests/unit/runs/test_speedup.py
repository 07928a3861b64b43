"""The predicted speedup, for machines of known speed, and what the summary advises."""

import math
import re
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.audits import count_colluders
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.speedup import (
    Overheads,
    Prediction,
    count_last_replays,
    parse_machines,
    predict_speedup,
)
from psyche_p2p.runs.creation.summary import summarize
from tests.support.config.published import make_run
from tests.support.coordinator.closing import in_training
from tests.unit.runs.test_plan import make_planner

IDEAL = Measurement("cuda", is_on_cpu=False, sample_s=1)
"""Only samples take time: a round of 48 takes two machines 24 s. An update of 4 bits is 70 MB."""
RUN = {
    "run.total_tokens": 10**9,
    "committee.audit_fraction": 0.0,
    "rounds.max_round_train_s": 900.0,
}
RUN_OF_48 = {"rounds.global_batch_size": 48, "committee.audit_fraction": 0.0}
MULOCO = {"optimizer.name": "muloco"}


def predict(
    machines: str, link_mbit: float = 1e6, measured: Measurement = IDEAL, **changes: Any
) -> Prediction:
    config = with_changes(make_planner().config, RUN | changes)
    return predict_speedup(config, measured, parse_machines(machines), link_mbit, Overheads())


@pytest.mark.parametrize(
    ("machines", "speedup"), [("2", 2), ("4:1:1", 1.5), ("1:3", 4 / 3), ("5", 4.8), ("1000:1", 1)]
)
def test_gradients_scale_with_the_speeds_as_far_as_the_batch_divides(
    machines: str, speedup: float
) -> None:
    tolerance = 0.05 if ":" in machines else 1e-6
    assert predict(machines).speedup == pytest.approx(speedup, rel=tolerance)


@pytest.mark.parametrize(("joining_s", "training_s"), [(0, 240), (96, 288), (1000, 480)])
def test_each_side_pays_its_own_overhead_and_a_late_machine_helps_less(
    joining_s: float, training_s: float
) -> None:
    ten_rounds = {"run.total_tokens": 480 * 1024, "schedule.warmup_tokens": 0}
    alone = {"members.init_min_members": 1}
    config = with_changes(make_planner().config, RUN | ten_rounds | alone)
    overheads = Overheads(script_s=10, run_s=60, joining_s=joining_s)
    predicted = predict_speedup(config, IDEAL, (1, 1), 1e6, overheads)
    assert predicted.speedup == pytest.approx((10 + 480) / (60 + training_s))


@pytest.mark.parametrize(
    ("machines", "ratio", "cost"), [("1:1:1:45", 5, 6), ("1:1:1:45", 0, 1), ("45:1:1:1", 5, 1)]
)
def test_forecast_applies_the_speed_cap_and_the_plan_names_its_cost(
    machines: str, ratio: int, cost: int
) -> None:
    audited: dict[str, Any] = {"committee.audit_fraction": 0.05, "rounds.global_batch_size": 48}
    capped = predict(machines, 1e6, IDEAL, **audited, **{"rounds.max_speed_ratio": ratio})
    lifted = predict(machines, 1e6, IDEAL, **audited, **{"rounds.max_speed_ratio": 0})
    assert capped.cap_cost == pytest.approx(cost)
    assert capped.round_s / lifted.round_s == pytest.approx(cost, rel=0.1)
    planner = make_planner(speeds=parse_machines(machines))
    config = with_changes(planner.plan_fine_tuning(), {"rounds.max_speed_ratio": ratio})
    text = " ".join(summarize(config, planner).lines)
    assert ("--set rounds.max_speed_ratio=0" in text) == (cost > 1)


def test_creating_a_run_and_evaluating_it_are_not_charged_to_the_script() -> None:
    planner = make_planner(link_mbit=1e6)
    config = planner.plan_fine_tuning()
    for measured in (replace(IDEAL, measuring_s=2000), replace(IDEAL, evaluate_s=100)):
        assert replace(planner, measured=measured).predict(config).token_speedup < 0.5


def test_audits_and_every_received_update_cost_time() -> None:
    audited = predict("2", 1e6, IDEAL, **{"committee.audit_fraction": 0.05})
    assert audited.round_s == pytest.approx(24 / 0.95)
    on_cpu = replace(IDEAL, is_on_cpu=True, receive_s=4)
    assert predict("3", measured=on_cpu).speedup == pytest.approx(48 / (16 + 12), rel=0.01)


@pytest.mark.parametrize("machines", [2, 6, 7, 16])
def test_each_machine_replays_as_many_rounds_as_a_trainer_needs_passes(machines: int) -> None:
    assert count_last_replays(machines) == count_colluders(in_training(machines).state) + 1


def test_last_audits_replay_grown_rounds_without_compiling() -> None:
    compiled = replace(IDEAL, replay_factor=1.5)
    audited = predict("16", 13, compiled, **MULOCO, **{"committee.audit_fraction": 0.05})
    assert audited.growth > 1
    share_s = 48 * audited.growth / 16
    assert audited.last_audits_s == pytest.approx(5 * 1.5 * share_s)
    rounds_s = audited.duration_s - audited.last_audits_s
    assert math.ceil(rounds_s / audited.round_s) == audited.rounds
    assert predict("16", 13, compiled, **MULOCO).last_audits_s == 0


@pytest.mark.parametrize(
    ("costs", "round_s"),
    [
        ({"apply_s": 8, "store_s": 3}, 24),  # hidden behind the passes
        ({"apply_s": 20}, 40.5),  # the host is slower than the GPU
        ({"encode_s": 2}, 28),
    ],
)
def test_gpu_waits_only_for_a_slower_host_and_for_the_work_between_gradients(
    costs: dict[str, Any], round_s: float
) -> None:
    predicted = predict("2", measured=replace(IDEAL, **costs))
    assert predicted.speedup == pytest.approx(48 / round_s, rel=0.01)
    assert predicted.bits == 4, "fewer would not shorten the round"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("link_mbit", "changes", "bits", "growth", "speedup"),
    [
        (25, {}, 4, 1, 2),
        (15, {}, 2, 1, 2),
        (6, {}, 2, 1, 1),
        (7, {"optimizer.bits": 1}, 1, 1, 2),
        (3, {}, 2, 1, 0.5),
        (3, {"rounds.max_batch_growth": 16}, 2, 4, 2),
        (3, {"rounds.max_batch_growth": 16, "run.total_tokens": 128 * 48 * 1024}, 2, 2, 1),
        (25, {"optimizer.bits": 8, "optimizer.overlap": False}, 8, 1, 48 / (24 + 44)),
        (1000, MULOCO, 4, 1, 2 * 0.98),
        (13, MULOCO | {"optimizer.overlap": False}, 2, 6, 2 * 144 / (144 + 22)),
        (13, MULOCO, 2, 6, 2),
    ],
)
def test_slow_link_gets_fewer_bits_and_then_larger_rounds(
    link_mbit: float, changes: dict[str, Any], bits: int, growth: int, speedup: float
) -> None:
    predicted = predict("2", link_mbit, **changes)
    assert (predicted.bits, predicted.growth) == (bits, growth)
    assert predicted.token_speedup == pytest.approx(speedup, rel=0.02)


def test_short_rounds_on_a_full_link_gain_nothing() -> None:
    """With these costs and sleeps for passes, `tools/bench pace` measures 0.93 at 20 Mbit/s."""
    host = replace(IDEAL, encode_s=0.137, store_s=0.057, apply_s=0.115, receive_s=0.055)
    link_mbit = 20 * 135 / 5.6  # this model has 135M parameters, and their adapters 5.6M
    predicted = predict("2", link_mbit, replace(host, sample_s=1.3 / 48))
    assert predicted.bits == 2
    assert predicted.speedup == pytest.approx(0.93, rel=0.15)


@pytest.mark.parametrize("text", ["1", "0", "-2", "257", "9" * 30, "two", "4:", "4:0", "1:nan"])
def test_unusable_machines_are_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="such as 4:1:1"):
        parse_machines(text)


def advise(**choices: Any) -> str:
    planner = replace(make_planner(**choices), measured=IDEAL)
    config = planner.plan_fine_tuning()
    model = config.model.model_copy(
        update={"pretrained": make_run("SmolLM2-135M").model.pretrained}
    )
    return "\n".join(summarize(config.model_copy(update={"model": model}), planner).lines)


@pytest.mark.slow
def test_summary_says_when_a_second_machine_will_not_help_and_what_would() -> None:
    slow = advise(link_mbit=10)
    assert "a second machine will not help" in slow
    assert "each machine needs an uplink of about" in slow
    fast = advise(link_mbit=1000)
    assert "will not help" not in fast
    assert "uplink" not in fast


@pytest.mark.slow
def test_summary_has_the_time_on_the_chosen_machines() -> None:
    """4,800 samples of one second each are divided among four machines, after their start."""
    run = {"changes": RUN_OF_48, "link_mbit": 1e6, "tokens": 4800 * 1024}
    assert "about 21 min for the same tokens on 4 machines" in advise(**run, speeds=(1.0,) * 4)
    assert "for the same tokens" not in advise(**run)


def test_summary_states_the_writes_and_warns_of_an_endless_run() -> None:
    def describe_disk(sample_s: float, rounds: int) -> str:
        planner = make_planner(changes=RUN_OF_48, link_mbit=1e6, tokens=rounds * 48 * 1024)
        planner = replace(planner, measured=replace(IDEAL, sample_s=sample_s))
        return "\n".join(summarize(planner.plan_fine_tuning(), planner).lines)

    assert "a day" not in describe_disk(1, 100), "the run is shorter"
    # A round writes two updates of 70 MB, a tenth of one for audits, and a 32nd of a snapshot of
    # 1.6 GB. Catching up adds a quarter of an update.
    assert re.search(r"writes about 2\d0 GB \(\d+ GB a day\)", describe_disk(8, 1000))
    assert "SSD" not in describe_disk(8, 1000)
    endless = describe_disk(11, 200_000)
    assert "warning: so many writes shorten the life of an SSD" in endless
    assert re.search(r"warning: this run takes about \d+ days on 2 machines", endless)
    assert "--minutes" not in endless
