"""Train a custom PyTorch model: `main` turns a script into a peer for that model.

    class Sine(Trainable):
        ...

    if __name__ == "__main__":
        main(Sine())

`python sine.py create --out my-run` then creates a run. `start`, `join` and all other `psyche-peer`
commands are available under the script's name.
"""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path
from typing import Any, NoReturn

import click

from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.cli.main import cli
from psyche_p2p.cli.options import PATH
from psyche_p2p.config import DataConfig
from psyche_p2p.config.load import check_run_config
from psyche_p2p.data.samples import NumberedSamples
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.custom import (
    Trainable,
    describe_module,
    fill_module,
    read_module,
    require_same_buffers,
)
from psyche_p2p.node.options import CHECKPOINT_FOLDER
from psyche_p2p.node.run_directory import make_run_folder, write_run_file
from psyche_p2p.runs.create import pin_initial_weights
from psyche_p2p.train.__main__ import run_trainer

__all__ = ["Trainable", "load_trained", "main"]
_TRAIN = "train-for-a-peer"


def main(trainable: Trainable) -> NoReturn:
    """Run the `psyche-peer` CLI for a custom model, with an extra `create` command."""
    if sys.argv[1:2] == [_TRAIN]:
        run_trainer(trainable)
    program = [sys.executable, str(Path(sys.argv[0]).resolve()), _TRAIN]
    os.environ["PSYCHE_TRAINER_COMMAND"] = shlex.join(program)
    cli.add_command(_make_create(trainable))
    run_command(cli)


def load_trained(trainable: Trainable, checkpoint: Path | str) -> Any:
    """Return the custom model in eval mode, with the weights of a checkpoint."""
    module = trainable.make_model()
    fill_module(module, open_checkpoint(Path(checkpoint)).read_state())
    return module.eval()


def _make_create(trainable: Trainable) -> click.Command:
    @click.command("create")
    @click.option("--out", type=PATH, required=True, help="The run directory to create.")
    @click.option(
        "--rounds",
        type=click.IntRange(1),
        default=1000,
        show_default=True,
        help="The run's length, in rounds of --batch-size samples; stored as run.total_tokens.",
    )
    @click.option(
        "--batch-size",
        type=click.IntRange(1),
        default=32,
        show_default=True,
        help="The global batch size: samples per round, summed over all trainers.",
    )
    @click.option(
        "--learning-rate",
        type=click.FloatRange(0, min_open=True),
        default=0.01,
        show_default=True,
        help="The peak learning rate.",
    )
    @click.option(
        "--trainers",
        type=click.IntRange(1, 256),
        default=2,
        show_default=True,
        help="The number of trainers required to start the run. More can join later.",
    )
    def create(
        out: Path, rounds: int, batch_size: int, learning_rate: float, trainers: int
    ) -> None:
        """Create a run of this program's model. OUT/run.toml can be edited until the run starts."""
        module = trainable.make_model()
        require_same_buffers(module, trainable.make_model())
        data = DataConfig(provider="custom", sequence_length=1)
        manifest = NumberedSamples(trainable.sample_count, data).manifest
        values = {
            "run": {"name": "own-model", "total_tokens": rounds * batch_size},
            "members": {"init_min_members": trainers},
            "rounds": {
                "global_batch_size_start": batch_size,
                "global_batch_size_end": batch_size,
            },
            "model": describe_module(module).model_dump(),
            "data": data.model_dump() | {"manifest": manifest.digest.hex()},
            "schedule": {
                "learning_rate": learning_rate,
                "warmup_tokens": min(10, rounds // 10) * batch_size,
            },
        }
        config = check_run_config(values, "the run of this program's model")
        make_run_folder(out)
        write_checkpoint(out / CHECKPOINT_FOLDER, config.model, read_module(module))
        config = pin_initial_weights(config, open_checkpoint(out / CHECKPOINT_FOLDER))
        run_file = write_run_file(out, config)
        click.echo(f"run {config.run.name}")
        click.echo(f"begin it with: python {sys.argv[0]} start {run_file.parent}")
        click.echo(f"others, who need this program, too: python {sys.argv[0]} join psyche:...")

    return create
