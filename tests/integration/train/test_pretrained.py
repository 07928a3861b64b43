"""A pretrained model on two ranks."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab.trainer.commands import make_train

from tests.support.model.pretrained_models import make_pretrained_run
from tests.support.train.teams import trainer_on
from tests.unit.train.test_pretrained import BITS


def test_two_ranks_compute_the_same_loss(tmp_path: Path) -> None:
    """Weights are sent by rank 0; each rank builds the buffers of transformers' modules."""
    config, data = make_pretrained_run(tmp_path, "gemma3_text"), tmp_path / "tokens"
    command = make_train(0, 0, 4, BITS)
    losses = []
    for device in ("cpu", "cpu,cpu"):
        with trainer_on(device, tmp_path, config, tier=1, data_dir=data) as trainer:
            losses.append(trainer.train(command).loss)
    assert losses[1] == pytest.approx(losses[0], rel=1e-5)
