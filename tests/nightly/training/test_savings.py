"""The memory savings of local steps cost neither loss nor audits."""

from pathlib import Path
from statistics import fmean

import numpy as np
import pytest
import torch
from lab import simulate_training
from lab.simulate_training import Setting, Simulation
from lab.text import make_samples, read_speeches
from lab.trainer.audited_run import SMALLEST_BF16, AuditedRun, Participant, make_config

from psyche_p2p.common.ids import Helper
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.spec import memory
from psyche_p2p.optim.working import WorkingCopy

BATCHES = (64, 64)
ROUNDS = 32
SEEDS = (0, 1, 2)


def train(seed: int) -> float:
    """Return the held-out loss after two peers have trained a tiny model with eight local steps."""
    model = make_config("muloco").model
    changes = {
        "optimizer.name": "muloco",
        "optimizer.local_steps": 8,
        "schedule.learning_rate": 0.02,
        "schedule.kind": "linear",
        "schedule.final_ratio": 0.0,
        "data.heldout_fraction": 0.05,
    }
    config = simulate_training.make_config(
        model, model.max_seq_len, ROUNDS * sum(BATCHES), seed, changes
    )
    text = np.frombuffer(read_speeches(range(1990, 2010)), np.uint8)
    setting = Setting(config, make_samples(text, config.data), BATCHES)
    return setting.measure(Simulation(setting).run())[0]


def test_loss_does_not_change(monkeypatch: pytest.MonkeyPatch) -> None:
    exact = [train(seed) for seed in SEEDS]
    allocate = WorkingCopy._allocate
    monkeypatch.setattr(memory, "_SMALL_TENSOR", 0)
    # As on a GPU, but with all else in fp32.
    monkeypatch.setattr(
        WorkingCopy, "_allocate", lambda self, name, _: allocate(self, name, torch.bfloat16)
    )
    saving = [train(seed) for seed in SEEDS]
    assert saving != exact
    assert fmean(saving) == pytest.approx(fmean(exact), abs=0.01)


@pytest.mark.parametrize("helper", [None, Helper(75)], ids=["full", "helper"])
def test_32_bf16_steps_on_large_matrices_pass(tmp_path: Path, helper: Helper | None) -> None:
    """A smaller block would not be a large matrix. The learning rate is this width's default."""
    config = make_config("muloco", 32, model=SMALLEST_BF16, schedule={"learning_rate": 0.005})
    trainer = Participant(Precision.BFLOAT16, helper=helper, noise=2e-4)
    run = AuditedRun(tmp_path, config, (trainer,), bits=2, samples=32)
    run.play()
    assert run.audit().outcome == "pass"
