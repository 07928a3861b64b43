"""A plain PyTorch loop as a peer: the script keeps its model and data, and we are its optimizer."""

from __future__ import annotations

import atexit
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from psyche_p2p.api.child_node import ChildNode, Turn
from psyche_p2p.api.recipe import STEP_SAMPLES, Recipe, count_steps, read_recipe
from psyche_p2p.config import load_run_config
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.errors import ConfigError, LocalError
from psyche_p2p.hashing import hash_parts
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.node.options import CHECKPOINT_FOLDER, RUN_FILE
from psyche_p2p.node.run_directory import make_run_folder, write_run_file
from psyche_p2p.runs.create import pin_initial_weights

_NOTICE = (
    "psyche: each machine keeps its data, but gradients can reveal it. "
    "This run is not audited, so invite only machines that you trust."
)


class Optimizer(torch.optim.Optimizer):  # type: ignore[misc]
    """An AdamW whose `step` takes the mean gradient of several machines.

    One machine hosts, and prints a code. The others run the same script with that code, each on
    data of its own. Creating the optimizer waits for the run, and gives the model its weights.

        optimizer = psyche_p2p.Optimizer(model, torch.optim.AdamW(model.parameters()), steps=1000)
        while not optimizer.is_finished:
            model(next(batches)).backward()
            optimizer.step()
            optimizer.zero_grad()

    Args:
        model: Its parameters that `optimizer` does not train must be the same on all machines.
        optimizer: A `torch.optim.AdamW`, for its parameters and hyperparameters only.
        steps: The length of the run. The host's holds for all.
        schedule: `constant`, `linear` or `cosine`, after the warm-up.
        warmup_steps: A number of steps, or below 1 a fraction of all.
        max_grad_norm: Each machine clips its gradient to this norm; 0 for not at all.
        join: The host's invite code. Default: $PSYCHE_JOIN; without that, this machine hosts.
        machines: The number of machines that the host's first step waits for.
        folder: The host keeps `psyche-run` in it until the end, so that a restart resumes the run.
        options: Options of `psyche-peer start`, such as `--home`. Default: $PSYCHE_OPTIONS.
        description: A line about the loss, which all machines must share.

    Raises:
        ConfigError: Peers cannot replicate the optimizer, or the run has other hyperparameters.
        ModelError: The run has another model, or trains other parameters.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        steps: int,
        schedule: str = "constant",
        warmup_steps: float = 0,
        max_grad_norm: float = 0.0,
        join: str | None = None,
        machines: int = 1,
        folder: str | Path = ".",
        options: Sequence[str] | None = None,
        description: str = "a script's own",
    ) -> None:
        recipe = read_recipe(model, optimizer, schedule, warmup_steps, max_grad_norm, description)
        super().__init__(list(recipe.parameters.values()), {"lr": recipe.learning_rate})
        self._recipe = recipe
        code = join or os.environ.get("PSYCHE_JOIN")
        folder = Path(folder, "psyche-run")  # it is deleted at the end, so it must be ours alone
        self._folder = None if code else _prepare_run(recipe, folder, steps, machines)
        command = ("join", code, "--yes") if code else ("start", str(folder))
        options = shlex.split(os.environ.get("PSYCHE_OPTIONS", "")) if options is None else options
        print(_NOTICE, file=sys.stderr)  # noqa: T201
        self._node = ChildNode(recipe, (*command, *options))
        self._turn: Turn | None = None
        self.steps = steps
        """The length of the run."""
        self.steps_done = 0
        """The run's progress. A machine that joins late does not begin at 0."""
        self.seed = 0
        """A seed for the order of this machine's data, which no other machine or restart has."""
        self.weight = 1
        """The samples or tokens that the next gradient is a mean over, if machines differ in it."""
        self.loss = 0.0
        """The next step's loss, for the dashboard."""
        atexit.register(self.close)
        self._begin_step()

    @property
    def is_finished(self) -> bool:
        """True once the run is over for this machine. The model then has the agreed weights."""
        return self._turn is None

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Publish the gradient, and wait for the weights of the next step."""
        if (turn := self._turn) is None:
            raise LocalError("the run is over", "loop `while not optimizer.is_finished`")
        if self.param_groups[0]["lr"] != learning_rate_from_bits(turn.command.learning_rate_bits):
            raise ConfigError(
                "peers cannot replicate a scheduler object", "name a schedule instead"
            )
        with torch.enable_grad():
            loss = None if closure is None else closure()
        device, gradient = next(iter(self._recipe.parameters.values())).device, {}
        for name, parameter in self._recipe.parameters.items():
            found = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            gradient[name] = found.to(device, torch.float32, copy=True).view(found.shape or (1,))
        turn.answer(gradient, int(self.weight), float(self.loss))
        self._begin_step()
        return loss

    def close(self) -> None:
        """Leave the run. The others go on, and this script joins them again when it restarts."""
        atexit.unregister(self.close)
        turn, self._turn = self._turn, None
        self._node.close(turn)

    def _begin_step(self) -> None:
        self._turn = None
        try:
            turn = self._turn = self._node.wait_for_turn()
        except BaseException:
            self.close()
            raise
        if turn is None:
            self._end()
            return
        self._load(turn.weights)
        turn.weights.clear()
        self.steps = count_steps(turn.state.config)
        # a missed step is made up later, so only the run's end ends the count
        self.steps_done = max(self.steps_done, turn.command.batch.start // STEP_SAMPLES)
        self.steps_done = min(self.steps_done, self.steps - 1)
        self.param_groups[0]["lr"] = learning_rate_from_bits(turn.command.learning_rate_bits)
        origin = hash_parts("data order", f"{turn.state.peer} {turn.command.round}".encode())
        self.seed = self.seed or int.from_bytes(origin[:4], "big") >> 1

    def _end(self) -> None:
        self.close()
        if (state := self._node.state) is not None and state.replica.rounds:
            self._load(state.masters)
        if self._node.is_finished:
            self.steps_done = self.steps
            if self._folder is not None:
                shutil.rmtree(self._folder, ignore_errors=True)

    @torch.no_grad()
    def _load(self, weights: Mapping[str, Tensor]) -> None:
        for name, parameter in self._recipe.parameters.items():
            parameter.copy_(weights[name].view(parameter.shape))


def _prepare_run(recipe: Recipe, folder: Path, steps: int, machines: int) -> Path:
    """Write the run's directory with the model's weights, unless it has this run already."""
    if (folder / RUN_FILE).exists():
        try:
            recipe.require_same(load_run_config(folder / RUN_FILE))
        except LocalError as error:
            cure = f"it is unfinished in {str(folder)!r}; delete that to begin another"
            raise ConfigError(error.cause, cure) from error
        return folder
    config, initial = recipe.configure(steps, machines), folder / CHECKPOINT_FOLDER
    weights = {
        n: p.detach().float().cpu().view(p.shape or (1,)) for n, p in recipe.parameters.items()
    }
    make_run_folder(folder)
    write_checkpoint(initial, config.model, weights)
    write_run_file(folder, pin_initial_weights(config, open_checkpoint(initial)))
    return folder
