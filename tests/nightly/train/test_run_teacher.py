"""On-policy distillation from a run's named teacher converges."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from lab.trainer.commands import make_apply

from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from tests.unit.train.test_run_teacher import config_of, learn, open_trainer, teach, teacher_dir

__all__ = ["teacher_dir"]  # fixtures

FAST = learning_rate_to_bits(2e-2)


def test_on_policy_training_lowers_the_kl_to_the_teacher(tmp_path: Path, teacher_dir: Path) -> None:
    config = config_of(start_round=0, anchor_every=0)
    teacher, student = open_trainer(tmp_path, config, teacher_dir), open_trainer(tmp_path, config)
    losses = []
    for index in range(60):
        trained = learn(student, teach(teacher, index), FAST)
        losses.append(trained.metrics["teacher_divergence"])
        for trainer in (teacher, student):
            trainer.apply(make_apply(index, (trained.commitment.blob_hash,), FAST))
    assert np.mean(losses[-10:]) < 0.9 * np.mean(losses[:5])
