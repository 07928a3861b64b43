"""A user's script on a virtual machine: the run that `launch` founds, with noise for updates."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import torch

from psyche_p2p.config import RunConfig
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.runs.create import pin_initial_weights
from psyche_p2p.script.environment import ExchangeName
from psyche_p2p.script.parts import Data
from psyche_p2p.script.recipe import Recipe, Schedule, read_local_recipe, read_recipe
from psyche_p2p.training.ipc.messages import Measured, Train, Trained
from psyche_p2p.training.ipc.rounds import make_commitment
from psyche_p2p.training.pipeline import Unstored, UpdatePipeline
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.state import ReplicaState
from psyche_p2p.training.step import clip_and_quantize

_LOSS = 1.0


def make_recipe(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: int, parts: int
) -> Recipe:
    """Return the recipe of a plain loop over one epoch, at a constant rate and without clipping."""
    schedule = Schedule("constant", warmup_steps=0, min_lr=0)
    data = Data(parts_per_step=parts, steps_per_epoch=steps, fingerprint="0" * 64)
    return read_recipe(model, optimizer, schedule, max_grad_norm=None, settings={}, data=data)


def write_script_run(
    checkpoint: Path, steps: int, parts: int, width: int, exchange: ExchangeName
) -> RunConfig:
    """Write the initial weights of a script that trains one square matrix, and return its run."""
    matrix = torch.randn(width, width, generator=torch.Generator().manual_seed(0))
    model = torch.nn.ParameterDict({"weight": matrix})
    adamw = torch.optim.AdamW(model.parameters())
    recipe = make_recipe(model, adamw, steps, parts)
    if exchange == "weights":
        data = replace(recipe.data, parts_per_step=1)
        recipe = read_local_recipe(model, adamw, max_grad_norm=None, settings={}, data=data)
    config = recipe.configure(steps)
    weights = {name: parameter.detach() for name, parameter in recipe.parameters.items()}
    write_checkpoint(checkpoint, config.model, weights)
    return pin_initial_weights(config, open_checkpoint(checkpoint))


class VirtualScript:
    """Makes a round's update as `ScriptPeer` does, on a machine that has the host's data.

    Unlike a real script with local steps, it does not wait for the round before until it sends.
    """

    def __init__(self, state: ReplicaState, replicator: Replicator) -> None:
        self._state = state
        self._pipeline = UpdatePipeline(state, replicator)

    def train(self, command: Train, speed: Measured, seconds: float) -> Unstored:
        """Return the update of a share, whose passes are said to have taken `seconds`."""
        start = self._pipeline.begin(command)
        # Each share has its own noise, or the run would take two updates for copies.
        generator = torch.Generator().manual_seed(command.batch.start)
        gradient = {
            name: torch.randn(weight.shape, generator=generator)
            for name, weight in self._pipeline.find_weights(start).items()
        }
        update = clip_and_quantize(self._state, command, gradient)
        store = self._pipeline.hold(start, update, command.batch.size, _LOSS)

        def finish() -> Trained:
            sealed = store()
            return Trained(
                make_commitment(sealed),
                loss=_LOSS,
                tokens=command.batch.size,
                seconds=seconds,
                speed=speed,
                previous=sealed.header.previous,
            )

        return Unstored(start, finish)
