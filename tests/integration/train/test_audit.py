"""Audits by re-execution of bf16, LoRA and MoE training."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.config import RunConfig
from psyche_p2p.ids import Helper, Tier
from psyche_p2p.model.nn import gradients
from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.train import audit
from psyche_p2p.train.audit import AMPLIFICATION, HONEST_DISTANCE, SAME
from psyche_p2p.train.options import Offload
from tests.support.model.pretrained_models import make_pretrained_run
from tests.support.train.audited_run import TINY, AuditedRun, Participant, make_config
from tests.unit.train.test_audit import WINDOW, Run, config
from tests.unit.train.test_distillation import config_with

__all__ = ["config"]  # fixtures


@pytest.mark.parametrize("offload", ["off", "on"])
def test_bf16_rounding_passes_and_a_swapped_sample_fails(
    tmp_path: Path, config: RunConfig, monkeypatch: pytest.MonkeyPatch, offload: Offload
) -> None:
    """The auditor computes in fp32, and the audited trainers in bf16.

    With offload their weights are bf16 too. More layers and more momentum enlarge the difference.
    """
    monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    deeper = config.model.model_copy(update={"num_layers": 3})
    lasting = config.optimizer.model_copy(update={"momentum": 0.95})
    config = config.model_copy(update={"optimizer": lasting, "model": deeper})
    run = Run(tmp_path, config, Precision.BFLOAT16, offload)
    run.play(2 * WINDOW, cheater=1, restarted=2)
    for peer in (0, 2):
        results = run.audit(peer)
        assert max(result.differing for result in results) > 2 * SAME, (
            "there was nothing to explain"
        )
        assert all(result.is_same for result in results)
        assert (
            max(result.distance or 0 for result in results) < HONEST_DISTANCE * 2 / 3
        )  # noisy: few signs
    first, second, *_ = run.audit(1)
    assert first.is_same
    assert second.is_same is False
    assert second.distance is not None
    assert second.distance > 4 * HONEST_DISTANCE


@pytest.mark.parametrize(
    ("family", "precision"),
    [
        ("qwen3", Precision.BFLOAT16),
        ("mixtral", Precision.FLOAT32),
    ],
)
def test_lora_is_reexecuted_with_the_trainers_base_precision(
    tmp_path: Path, family: str, precision: Precision, monkeypatch: pytest.MonkeyPatch
) -> None:
    if precision is Precision.BFLOAT16:
        monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    known = make_pretrained_run(tmp_path, family, lora=4)
    optimizer = known.optimizer.model_copy(update={"reset_interval_rounds": WINDOW})
    short = known.model_copy(update={"optimizer": optimizer})
    run = Run(tmp_path, short, precision)
    run.play(2 * WINDOW, cheater=1, restarted=2)
    for peer in (0, 2):
        results = run.audit(peer)
        assert all(result.is_same for result in results)
    first, second, *_ = run.audit(1)
    assert first.is_same
    assert not second.is_same  # the texts are so much alike that bf16 rounding may hide it


def test_moe_peers_agree_and_pass_their_audits(tmp_path: Path) -> None:
    config = config_with(
        distillation={"enabled": False},
        optimizer={"reset_interval_rounds": WINDOW},
        model={"num_experts": 16, "experts_per_token": 2, "intermediate_size": 64},
    )
    run = Run(tmp_path, config)
    run.play(2 * WINDOW, cheater=1)
    last = run.settled(2 * WINDOW - 1)
    assert len({trainer.apply(last).roots[0] for trainer in run.trainers}) == 1
    for peer in (0, 2):
        assert all(result.is_same for result in run.audit(peer))
    assert run.audit(1)[-1].is_same is False


def test_with_16_local_steps_honest_trainers_pass_and_a_cheater_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    honest = [Participant(precision) for precision in Precision]
    cheater = Participant(Precision.BFLOAT16, cheats_in=(2,), swapped=1)
    results = AuditedRun(tmp_path, make_config(TINY, 2), (*honest, cheater)).play(3)
    for participant in honest:
        assert [result.is_same for result in results[participant]] == [True] * 3
        assert all(result.is_conclusive for result in results[participant])
    assert [result.is_same for result in results[cheater]] == [True, True, False]


def test_rounding_that_local_steps_amplify_does_not_fail_a_float32_model(tmp_path: Path) -> None:
    """The bf16 trainer stands in for float32 errors that hundreds of steps have amplified."""
    noisy, cheater = Participant(Precision.BFLOAT16), Participant(Precision.FLOAT32, cheats_in=(1,))
    results = AuditedRun(tmp_path, make_config(TINY, 2), (noisy, cheater)).play(2)
    assert results[noisy][-1].differing > SAME
    assert [rounds[-1].is_same for rounds in results.values()] == [True, False]


def test_distance_that_local_steps_may_explain_neither_fails_nor_clears(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cheater's distance is scaled down to one that an honest trainer's rounding can reach."""
    monkeypatch.setattr(audit, "_ROUNDED", 0.0045)
    drifted = Participant(Precision.FLOAT32, cheats_in=(1,))
    _, result = AuditedRun(tmp_path, make_config(TINY, 2), (drifted,)).play(2)[drifted]
    assert 2 * HONEST_DISTANCE < (result.distance or 0) < AMPLIFICATION * HONEST_DISTANCE
    assert result.is_same
    assert not result.is_conclusive


def test_helpers_pass_across_a_rotation_and_fail_when_they_cheat(tmp_path: Path) -> None:
    """The auditor is a helper itself."""
    honest = [Participant(Precision.FLOAT32, helper=Helper(Tier(tier), 34)) for tier in (1, 2)]
    cheater = replace(honest[1], cheats_in=(2,))
    results = AuditedRun(tmp_path, make_config(TINY, 2), (*honest, cheater)).play(3)
    assert all(result.is_same for each in honest for result in results[each])
    assert [result.is_same for result in results[cheater]] == [True, True, False]
