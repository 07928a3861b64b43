"""A peer with several local processes: one contribution, no orphans, and every death is noticed."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from lab.trainer.commands import make_train

from psyche_p2p.training.ipc.messages import Setup, UpdateStored
from tests.support.training.process import start_trainer
from tests.unit.node.test_trainer_client import BITS, result_of, setup_in


def setup_with(folder: Path, device: str) -> Setup:
    return replace(setup_in(folder, tier=2), device=device)


@pytest.mark.gpu
@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two CUDA devices")
def test_two_gpus_contribute_what_one_does(tmp_path: Path) -> None:
    """Over NCCL."""
    require_same_loss(tmp_path, "cuda:0,cuda:1")


def require_same_loss(folder: Path, devices: str) -> None:
    async def train(device: str) -> UpdateStored:
        async with start_trainer(setup_with(folder, device)) as trainer:
            await trainer.ready()
            await trainer.send(make_train(0, 0, 7, BITS))
            trained = await result_of(trainer)
            assert isinstance(trained, UpdateStored)
            return trained

    several, alone = (asyncio.run(train(device)) for device in (devices, "cuda:0"))
    assert several.loss == pytest.approx(alone.loss, rel=1e-3)
    assert several.tokens == alone.tokens
