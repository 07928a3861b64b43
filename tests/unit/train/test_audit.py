"""Audits of one round by re-execution: honest work passes, and other work or false claims fail."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from psyche_p2p.codec import Quantized
from psyche_p2p.errors import LocalError, ResourceError
from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.train import audit
from psyche_p2p.train.audit import MIN_LIMIT, AuditExecutor
from psyche_p2p.train.ipc.messages import Previous, Reexecute, Suspended
from tests.support.train.audited_run import SAMPLES, AuditedRun, Participant, make_config

pytestmark = pytest.mark.slow
each_optimizer = pytest.mark.parametrize("name", ["adamw", "muloco"])


@each_optimizer
@pytest.mark.parametrize("bits", [1, 2, 4, 8])
def test_honest_work_passes_and_other_samples_fail(tmp_path: Path, name: str, bits: int) -> None:
    machines = Participant(), Participant(Precision.BFLOAT16), Participant(tier=1)
    run = AuditedRun(tmp_path, make_config(name), machines, bits=bits)
    for _ in range(3):
        run.play()
        exact, rounded, narrow = (run.audit(number).distance for number in range(len(machines)))
        assert max(exact, narrow) < 0.01
        assert rounded < MIN_LIMIT / 2
    least = 4 if (name, bits) == ("adamw", 1) else 1  # similar gradients have nearly equal signs
    for count in (least, SAMPLES):
        assert not run.audit(1, run.train_on_other_samples(1, count)).is_same, count


@each_optimizer
@pytest.mark.parametrize("bits", [1, 4])
def test_zeros_on_a_huge_grid_and_a_false_token_count_fail(
    tmp_path: Path, name: str, bits: int
) -> None:
    run = AuditedRun(tmp_path, make_config(name), bits=bits)
    run.play(2)
    zeros = [
        Quantized(bits, np.full_like(part.codes_b, 255), np.zeros_like(part.integers_bk))
        for part in run.read_parts()
    ]
    assert run.audit(0, run.forge()).is_same
    assert run.audit(0, run.forge(zeros)).distance > 0.5, "it could pass a conclusive audit"
    assert not run.audit(0, run.forge(extra_tokens=-1)).is_same


def test_false_claim_about_the_look_ahead_fails(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("adamw"), (Participant(), Participant()))
    run.play(2)
    anothers = Previous(run.closed[0].accepted[1].blob_hash, run.closed[0].learning_rate_bits)
    assert not run.audit(0, run.forge(previous=anothers)).is_same
    assert not run.audit(0, run.forge(previous=None)).is_same
    run.play(looks_ahead=False)
    assert run.audit().distance < 0.01
    assert not run.audit(0, run.forge(extra_rounds=1)).is_same


def test_trainer_that_waits_for_each_round_passes(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("adamw", optimizer={"overlap": False}))
    run.play(3)
    assert run.audit().distance < 0.01


def test_work_of_a_larger_tier_is_not_audited(tmp_path: Path) -> None:
    """An auditor may be assigned such work after it has rejoined at a smaller tier."""
    run = AuditedRun(tmp_path, make_config("muloco"))
    run.play()
    smaller = AuditExecutor(run.open_state(Participant(tier=1), 9))
    with pytest.raises(ResourceError, match="more of the model than we hold"):
        smaller.reexecute(Reexecute(run.describe(0)))


@each_optimizer
def test_slices_are_micro_batches_and_change_no_result(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The auditor drops another replay in mid-round before."""
    monkeypatch.setattr(audit, "SLICE_S", 0.0)
    run = AuditedRun(tmp_path, make_config(name))
    run.play(2)
    false = run.describe(0, run.train_on_other_samples(0, SAMPLES))
    command = Reexecute(false, micro_batch=2)
    whole = run.audits.reexecute(command)
    with pytest.raises(LocalError, match="is suspended"):
        run.audits.run_slice(replace(command, is_resumed=True))
    assert run.audits.run_slice(Reexecute(run.describe(0))) == Suspended()
    result, slices = run.audits.run_slice(command), 1
    while isinstance(result, Suspended):
        result, slices = run.audits.run_slice(replace(command, is_resumed=True)), slices + 1
    assert replace(result, seconds=0.0) == whole
    assert slices > 2 * SAMPLES // command.micro_batch, "it is replayed in both precisions"
