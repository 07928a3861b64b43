"""Audits of each kind of training: honest work passes in every round, and other data fails."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from lab.attacks import forgery
from lab.trainer.audited_run import SAMPLES, AuditedRun, Participant, make_config

from psyche_p2p.common.ids import Helper
from psyche_p2p.config import Quantization
from psyche_p2p.config.load import with_changes
from psyche_p2p.config.optimizers import COARSE_BITS
from psyche_p2p.model.nn import precision as precisions
from psyche_p2p.model.nn.feed_forward import FeedForward
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.runs.creation.lora_defaults import with_quantization
from psyche_p2p.training.audits import replay
from tests.support.model.pretrained_models import make_pretrained_run
from tests.unit.optim.test_helper import check_gradients
from tests.unit.training.test_audit import check_interleaving, judge_forgery, read_parts

FP32, BF16 = Participant(), Participant(Precision.BFLOAT16)
MOE = {"num_experts": 16, "experts_per_token": 2, "intermediate_size": 64}
each_optimizer = pytest.mark.parametrize("name", ["adamw", "muloco"])


def check(run: AuditedRun, machines: Sequence[Participant], rounds: int = 3) -> None:
    """Audit all trainers in each round, and then the last one on other data."""
    for _ in range(rounds):
        run.play()
        for number, machine in enumerate(machines):
            result = run.audit(number)
            assert result.outcome != "fail", (machine, result)
    last = len(machines) - 1
    assert run.audit(last, run.train_on_other_samples(last, SAMPLES)).outcome == "fail"


@pytest.mark.ci_cases("adamw")
@each_optimizer
def test_helpers(tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(precisions, "FLOAT32_PARAMETERS", 0)
    helpers = (Participant(helper=Helper(percent)) for percent in (50, 25))
    machines = FP32, BF16, *helpers
    check(AuditedRun(tmp_path, make_config(name), machines), machines)


@pytest.mark.parametrize("bits", [1, COARSE_BITS])
def test_zeros_of_the_narrowest_helper_survive_coarse_grids(tmp_path: Path, bits: float) -> None:
    machines = (Participant(helper=Helper(1)),)
    config = make_config("adamw" if bits == 1 else "muloco")
    check(AuditedRun(tmp_path, config, machines, bits=bits), machines, rounds=1)


def test_helper_that_skips_the_frozen_neurons_it_is_paid_for_fails(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("muloco"), (Participant(helper=Helper(50)),))
    run.play(60)  # an untrained FFN adds almost nothing to the output
    outcomes = []
    # In this tiny model the error is near the limit, and the run's id decides which rounds pass.
    for _ in range(5):
        with patch.object(FeedForward, "run_prefix", lambda ffn, x_btd, _: ffn.run_all(x_btd)):
            run.play()
        outcomes.append(run.audit().outcome)
    assert outcomes.count("fail") >= 2, outcomes


def test_helper_of_a_transformers_model_is_exact(tmp_path: Path) -> None:
    model = make_pretrained_run(tmp_path, "qwen3").model
    assert model.architecture == "transformers"
    check_gradients(model.model_copy(update={"max_tier": 0}))


@pytest.mark.ci_cases("adamw")
@each_optimizer
def test_sharded_rounds(tmp_path: Path, name: str) -> None:
    machines = FP32, Participant(tier=1), BF16
    check(AuditedRun(tmp_path, make_config(name), machines, shard_count=2), machines)


@each_optimizer
def test_student_is_reexecuted_with_its_teacher_targets(tmp_path: Path, name: str) -> None:
    distillation = {"enabled": True, "start_round": 0, "warmup_rounds": 1, "top_k": 9}
    config, machines = make_config(name, distillation=distillation), (FP32, Participant(tier=1))
    run = AuditedRun(tmp_path, config, machines)
    for _ in range(3):
        run.play()
        assert run.audit(1).distance < 0.01


@pytest.mark.ci_cases("adamw")
@each_optimizer
def test_moe_whose_routing_flips_under_bf16(tmp_path: Path, name: str) -> None:
    """Where a route flips in the auditor's own replay of a cheat, it abstains.

    In which rounds that happens depends on the CPU's rounding, so the cheat is tried in each.
    """
    run = AuditedRun(tmp_path, make_config(name, model=MOE), (BF16, FP32))
    cheats = []
    for _ in range(6):
        run.play()
        assert "fail" not in (run.audit(0).outcome, run.audit(1).outcome)
        cheats.append(run.audit(1, run.train_on_other_samples(1, SAMPLES)).outcome)
    assert "pass" not in cheats
    assert "fail" in cheats


def test_auditor_abstains_on_moe_work_that_flipped_routes_may_explain(tmp_path: Path) -> None:
    """One replaced sample is as far from the replay as flipped routes may take honest work."""
    run = AuditedRun(tmp_path, make_config("adamw", model=MOE))
    run.play(10)  # until the model knows the byte frequencies, all English gives similar gradients
    result = run.audit(0, run.train_on_other_samples(0, 1))
    assert result.outcome == "abstain"


def test_moe_work_as_far_as_honest_local_steps_have_been_does_not_fail(tmp_path: Path) -> None:
    """An honest update has reached 0.94, and by chance an auditor's own replays may hardly differ.

    Honest work is rarely that far, so replaced samples stand in for flipped routes.
    """
    run = AuditedRun(tmp_path, make_config("muloco", model=MOE))
    results = []
    for _ in range(8):
        run.play()
        results += [run.audit(0, run.train_on_other_samples(0, count)) for count in (3, 4)]
    assert {result.outcome for result in results if 0.75 < result.distance < 1} == {"abstain"}


def audit_zeros(run: AuditedRun) -> str:
    """Audit an update of zeros in the place of the first trainer's last one."""
    zeros = forgery.push(read_parts(run), kept=0.0, norm=0.0)
    return judge_forgery(run, zeros)


@pytest.mark.parametrize("bits", [COARSE_BITS, 4])
def test_zeros_fail_in_a_mixture_of_experts_with_local_steps(tmp_path: Path, bits: float) -> None:
    run = AuditedRun(tmp_path, make_config("muloco", model=MOE), (BF16,), bits=bits)
    for _ in range(3):
        run.play()
        assert run.audit().outcome != "fail"
        assert audit_zeros(run) == "fail"


def test_chaotic_local_steps_convict_no_honest_trainer(tmp_path: Path) -> None:
    """At this learning rate an honest update has almost nothing in common with its replay."""
    model = {**MOE, "num_layers": 3}
    config = make_config("muloco", 32, model=model, schedule={"learning_rate": 1.0})
    run = AuditedRun(tmp_path, config, (Participant(Precision.BFLOAT16, noise=2e-4),), samples=32)
    run.play()  # in the first round, all updates still learn the same byte frequencies
    for _ in range(2):
        run.play()
        assert run.audit().outcome == "abstain"


@pytest.mark.ci_cases("adamw-nf4")
@pytest.mark.parametrize(("name", "quantization"), [("adamw", "nf4"), ("muloco", "none")])
def test_lora_in_fp32_and_bf16_is_reexecuted_on_the_auditors_own_model(
    tmp_path: Path, name: str, quantization: str
) -> None:
    known = make_pretrained_run(tmp_path, "qwen3", lora=4)
    optimizer = known.optimizer.model_copy(update={"name": name, "local_steps": 2})
    config = known.model_copy(update={"optimizer": optimizer})
    config = with_quantization(config, Quantization(quantization))
    places: dict[str, Any] = {"data_dir": tmp_path / "tokens", "base": str(tmp_path / "known")}
    with patch.object(replay, "open_beside", side_effect=AssertionError("a second model")):
        check(AuditedRun(tmp_path, config, (BF16, FP32), early_steps=1, **places), (BF16, FP32))


def test_auditor_abstains_on_an_ill_conditioned_model_and_convicts_no_honest_trainer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With huge weights a bf16 gradient is noise, and several ranks cannot change to fp32."""
    monkeypatch.setattr(precisions, "FLOAT32_PARAMETERS", 0)
    monkeypatch.setattr("psyche_p2p.training.audits.precision.MAX_ROUNDING", math.inf)
    config = make_config("adamw", model={"init_std": 1.0, "num_layers": 8})
    run = AuditedRun(tmp_path, config, (Participant(Precision.BFLOAT16, noise=2e-4),))
    run.play()
    assert [run.audit(precision=ours).outcome for ours in Precision] == ["abstain", "abstain"]


def test_fp32_work_on_an_ill_conditioned_model_passes_in_any_precision(tmp_path: Path) -> None:
    """A trainer of Pythia falls back to fp32, and a verifier may still begin in bf16."""
    config = make_config("adamw", model={"init_std": 1.0, "num_layers": 8})
    run = AuditedRun(tmp_path, config, (FP32,))
    run.play()
    assert [run.audit(precision=ours).outcome for ours in Precision] == ["pass", "pass"]


def test_suspended_lora_replay_and_the_peers_own_work_do_not_disturb_each_other(
    tmp_path: Path,
) -> None:
    config = make_pretrained_run(tmp_path, "qwen3", lora=4)
    places: dict[str, Any] = {"data_dir": tmp_path / "tokens", "base": str(tmp_path / "known")}
    check_interleaving(AuditedRun(tmp_path, config, (FP32, FP32), samples=4, **places))


@pytest.mark.parametrize("helper", [None, Helper(25)], ids=["full", "helper"])
def test_bf16_momentum_and_derived_update_of_32_local_steps_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, helper: Helper | None
) -> None:
    monkeypatch.setattr(precisions, "FLOAT32_PARAMETERS", 0)
    monkeypatch.setattr("psyche_p2p.model.spec.memory._SMALL_TENSOR", 0)
    trainer = Participant(Precision.BFLOAT16, helper=helper, noise=2e-4)
    run = AuditedRun(tmp_path, make_config("muloco", 32), (trainer,), bits=2, samples=32)
    run.play(2)
    assert run.audit().outcome == "pass"
    assert run.audit(0, run.train_on_other_samples(0, 32), tolerance=0.5).outcome == "fail"


def test_coarse_bf16_work_of_32_local_steps_passes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(precisions, "FLOAT32_PARAMETERS", 0)
    config = with_changes(make_config("muloco"), {"optimizer.local_steps": 32})
    run = AuditedRun(tmp_path, config, (BF16,), bits=1.2, samples=32, shard_count=2)
    for _ in range(2):
        run.play()
        result = run.audit()
        assert result.outcome == "pass"
        assert result.distance > 0, "the replay's precision must differ"
    assert run.audit(0, run.train_on_other_samples(0, 32), tolerance=0.5).outcome == "fail"
