"""The options of the lab's trainer process work together."""

from __future__ import annotations

import asyncio
from pathlib import Path

from lab.trainer.commands import make_apply, make_train
from lab.trainer.options import TrainerOptions
from lab.trainer.recorder import read_notes

from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.node.training.trainer_client import TrainerProcess
from psyche_p2p.train.ipc.messages import Applied, Trained
from tests.unit.node.test_trainer_client import BITS, result_of, setup_in


def test_trainer_options_combine(tmp_path: Path) -> None:
    precision = Precision.BFLOAT16
    options = TrainerOptions(
        sample_s=0.5,
        step_s=1.0,
        precision=precision.value,
        attacks=tmp_path,
        checkpoints=tmp_path / "checkpoints",
    )

    async def train() -> None:
        async with TrainerProcess(setup_in(tmp_path, tier=2), options.command()) as trainer:
            assert (await trainer.ready()).precision == precision.value
            await trainer.send(make_train(0, 0, 2, BITS))
            trained = await result_of(trainer)
            assert isinstance(trained, Trained)
            assert trained.seconds >= 2 * options.sample_s + options.step_s
            await trainer.send(make_apply(0, (trained.commitment.blob_hash,), BITS))
            assert isinstance(await result_of(trainer), Applied)

    asyncio.run(train())
    assert [note.steps for note in read_notes(tmp_path / "checkpoints")] == [1]
