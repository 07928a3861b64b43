"""Audits in bf16 at llama-100m's largest growth: 32 local steps, with 16 times the batch size."""

from __future__ import annotations

from pathlib import Path

from lab.trainer.audited_run import AuditedRun, Participant, make_config

from psyche_p2p.coordinator.audits import INVITED_TOLERANCE
from psyche_p2p.coordinator.state.rules import MAX_AUDITED_STEPS
from psyche_p2p.model.nn.precision import Precision

SAMPLES = 16 * MAX_AUDITED_STEPS
# nano's width, which its learning rate is chosen for.
MODEL = {"hidden_size": 128, "intermediate_size": 512, "num_layers": 2}


def test_honest_bf16_work_passes_and_work_on_other_samples_fails(tmp_path: Path) -> None:
    config = make_config("muloco", MAX_AUDITED_STEPS, model=MODEL)
    trainer = Participant(Precision.BFLOAT16, noise=2e-4)
    run = AuditedRun(tmp_path, config, (trainer,), bits=2, samples=SAMPLES)
    run.play(2)
    honest = [run.audit(precision=precision) for precision in Precision]
    cheat = run.audit(0, run.train_on_other_samples(0, SAMPLES), tolerance=INVITED_TOLERANCE)
    assert [audit.outcome for audit in honest] == ["pass", "pass"]
    assert cheat.outcome == "fail"
