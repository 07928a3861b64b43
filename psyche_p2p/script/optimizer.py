"""A plain PyTorch loop as a peer: the run is its batch sampler and its optimizer."""

from __future__ import annotations

import atexit
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence, Sized
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.script.child_node import say
from psyche_p2p.script.edits import CHANGES_OPTIMIZER, describe_groups, refuse_edit
from psyche_p2p.script.environment import ExchangeName
from psyche_p2p.script.exchanges.exchange import Share, Training
from psyche_p2p.script.exchanges.own_optimizer import OwnOptimizer, require_scalable
from psyche_p2p.script.parts import Data, fingerprint_dataset, select
from psyche_p2p.script.peer import ScriptPeer, open_peer
from psyche_p2p.script.placement import find_placement
from psyche_p2p.script.recipe import (
    Schedule,
    make_scheduler,
    read_local_recipe,
    read_recipe,
    refuse_scheduler,
)
from psyche_p2p.script.second_device import exit_after_training
from psyche_p2p.script.speedup import TimeSheet

_LEFT_EARLY = (
    "warning: the loop has ended before the run, so this machine lacks the final weights; to stop "
    "early, have the host call optimizer.end_run() in place of `break`"
)
_WATCHED_STEPS = 20
"""The first steps, in which gradients are longest, show whether a loop clips them."""


class RunOptimizer(torch.optim.Optimizer):  # type: ignore[misc]
    """Stands where a script expects its optimizer, and hands each gradient to the peer.

    With local steps, its groups and its state are those of the script's own optimizer.
    """

    _step_supports_amp_scaling = True
    """A GradScaler then calls `step` even after an overflow, and leaves the unscaling to us."""

    def __init__(self, peer: ScriptPeer) -> None:
        super().__init__(list(peer.recipe.parameters.values()), {"lr": peer.learning_rate})
        self.peer = peer
        self.weight = 1.0
        """The rows or tokens that the next gradient is a mean over. By default, its rows."""
        self.loss: Tensor | float = 0.0
        """The next step's loss, for the dashboard."""
        self._groups = describe_groups(self)
        self._own = None if peer.own_optimizer is None else peer.own_optimizer.optimizer
        if self._own is not None:
            self.param_groups = self._own.param_groups
            self.state = self._own.state

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = (
            super().state_dict() if self._own is None else self._own.state_dict()
        )
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if self._own is None:
            super().load_state_dict(state_dict)
        else:
            self._own.load_state_dict(state_dict)  # which replaces both of these
            self.param_groups = self._own.param_groups
            self.state = self._own.state

    def follow_rate(self) -> None:
        """Show the run's learning rate where scripts look for it."""
        if self._own is None:
            self._require_unedited()
            self.param_groups[0]["lr"] = self.peer.learning_rate
            self._groups = describe_groups(self)

    def _require_unedited(self) -> None:
        if self._own is None and describe_groups(self) != self._groups:
            self.peer.refuse(self._explain_edit())

    def _explain_edit(self) -> ConfigError:
        return refuse_edit(CHANGES_OPTIMIZER)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Hand the gradient over. The weights change by the time that the next batch is drawn."""
        self._require_unedited()
        with torch.enable_grad():
            loss = None if closure is None else closure()
        if getattr(self, "found_inf", False):  # these rows are skipped, as on one machine
            self.peer.submit(0, 0.0, has_overflowed=True)
            return loss
        scale = getattr(self, "grad_scale", None)
        if scale is not None:
            for parameter in self.peer.recipe.parameters.values():
                if parameter.grad is not None:
                    parameter.grad.div_(scale.to(parameter.device))
        self.peer.submit(self.weight, float(torch.as_tensor(self.loss).detach()))
        return loss


class Sampler:
    """A batch sampler that yields this machine's rows of each step, for `psyche_p2p.Optimizer`.

    Each iteration over it is an epoch. The first batch or two only measure the machine's speed.

    Args:
        dataset: Anything with a length and rows by index, such as a `range`.
        batch_size: The rows of a step on all machines together.
        shuffle: Draw another order for each epoch.
        seed: The seed of those orders.
    """

    def __init__(
        self, dataset: Sized, batch_size: int, *, shuffle: bool = True, seed: int = 0
    ) -> None:
        self.settings = {"batch_size": batch_size, "shuffle": shuffle, "seed": seed}
        self.data = Data(
            parts_per_step=batch_size,
            steps_per_epoch=math.ceil(len(dataset) / batch_size),
            fingerprint=fingerprint_dataset(dataset),
        )
        self.optimizer: RunOptimizer | None = None
        self._size = len(dataset)
        self._batch_size = batch_size
        self._seed = seed if shuffle else None
        self._epoch = 0

    def __len__(self) -> int:
        """Return the steps of an epoch."""
        return math.ceil(self._size / self._batch_size)

    def set_epoch(self, epoch: int) -> None:
        """Name the next iteration's epoch. Unlike with `DistributedSampler`, this is optional."""
        self._epoch = epoch

    def __iter__(self) -> Iterator[list[int]]:
        if (optimizer := self.optimizer) is None:
            raise ConfigError("this sampler has no run", "pass it to psyche_p2p.Optimizer first")
        peer = optimizer.peer
        epoch = self._epoch
        self._epoch += 1
        try:
            while not peer.is_finished:
                share = peer.wait_for_share()
                if peer.epoch > epoch:  # a machine that joins late passes the earlier ones at once
                    peer.load_agreed_weights()
                    return
                if share is not None:
                    yield from self._deal(optimizer, share)
        except GeneratorExit:
            # By `break` or an exception. A look at the first batch, before training, is harmless.
            if peer.has_trained and not peer.is_finished:
                _warn_of_break()
                peer.close()
            raise
        peer.close()
        exit_after_training()

    def _deal(self, optimizer: RunOptimizer, share: Share) -> Iterator[list[int]]:
        """Yield a share's rows, if it has any, and check that the loop has taken their step."""
        peer = optimizer.peer
        rows = select(share.parts, peer.recipe.data.parts_per_step, self._read_step)
        optimizer.weight = len(rows)
        optimizer.follow_rate()
        peer.begin_passes()
        if not rows:  # the epoch's last batch is too short for all machines
            peer.submit(0, 0.0)
            return
        yield rows
        if peer.share is share and not share.is_rehearsal:
            cure = "call optimizer.step() after each, and give the DataLoader num_workers=0"
            raise ConfigError("a batch was drawn before the last one's step", cure)

    def _read_step(self, step: int) -> Sequence[int]:
        epoch, index = divmod(step, len(self))
        rows = slice(index * self._batch_size, (index + 1) * self._batch_size)
        if self._seed is None:
            return range(self._size)[rows]
        order: list[int] = _shuffle(self._size, self._seed + epoch)[rows].tolist()
        return order


def _warn_of_break() -> None:
    """Warn that a loop has left its run, unless Ctrl-C or an error ends the whole script.

    A generator is closed in the same way by `break` and by an exception, so only the exit tells.
    """

    def warn_unless_failed() -> None:
        if not hasattr(sys, "last_value"):  # the exception that no handler has caught
            say(_LEFT_EARLY)

    if hasattr(sys, "ps1"):  # a notebook, whose exit would be too late
        say(_LEFT_EARLY)
    else:
        atexit.register(warn_unless_failed)


@lru_cache(maxsize=2)  # rows that are dealt again may belong to the epoch before
def _shuffle(size: int, seed: int) -> Tensor:
    """Return the order that `DistributedSampler` has for this sum of seed and epoch."""
    return torch.randperm(size, generator=torch.Generator().manual_seed(seed))


def _read_own_optimizer(
    optimizer: torch.optim.Optimizer,
    course: Schedule | LRScheduler,
    steps: int,
    max_grad_norm: float | None,
) -> OwnOptimizer:
    require_scalable(optimizer)
    if isinstance(course, Schedule):
        course = make_scheduler(optimizer, course, steps)
    return OwnOptimizer(optimizer, course, max_grad_norm, sees_all_steps=False)


class Optimizer(RunOptimizer):
    """An AdamW whose steps several machines take together, each with a share of the batch.

    One machine hosts, and prints a code. The others run the same script with that code.

        sampler = psyche_p2p.Sampler(dataset, batch_size=64)
        optimizer = psyche_p2p.Optimizer(model, adamw, sampler, steps=3 * len(sampler))
        for epoch in range(3):
            for batch in DataLoader(dataset, batch_sampler=sampler):
                model(batch).backward()
                optimizer.step()
                optimizer.zero_grad()

    Args:
        model: Its parameters that `optimizer` does not train must be the same on all machines.
        optimizer: An AdamW, for its parameters and hyperparameters only. If the run exchanges
            weights, any optimizer with a learning rate, which then takes the steps.
        sampler: The loop's batch sampler.
        steps: The length of the run. The host's holds for all.
        schedule: `constant`, `linear` or `cosine`, after the warm-up. If the run exchanges
            weights, also a scheduler of `optimizer` by steps, whose `step` the loop does not call.
        warmup_steps: A number of steps, or below 1 a fraction of all.
        min_lr: The rate at the schedule's end.
        max_grad_norm: The whole batch's gradient is clipped to this norm.
        join: The host's invite code. Default: $PSYCHE_JOIN; without that, this machine hosts.
        machines: The number of machines that the host's first step waits for. Default: 1.
        own_data: Join with other rows than the host's, as `launch --own-data` does.
        exchange: On the host: `weights` for local steps, as `launch --exchange` has it.
        folder: The host keeps `_psyche-run` in it, so that a restart resumes the run.
        options: Options of `psyche-peer start`, such as `--home`. Default: $PSYCHE_OPTIONS.

    Raises:
        ConfigError: Peers cannot replicate the optimizer, or the run has other hyperparameters.
        DataError: The host has other rows, and `own_data` is not set.
        ModelError: The run has another model, or trains other parameters.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        sampler: Sampler,
        *,
        steps: int,
        schedule: str | LRScheduler = "constant",
        warmup_steps: float = 0,
        min_lr: float = 0.0,
        max_grad_norm: float | None = None,
        join: str | None = None,
        machines: int | None = None,
        own_data: bool = False,
        exchange: ExchangeName | None = None,
        folder: str | Path = ".",
        options: Sequence[str] | None = None,
    ) -> None:
        began_s = time.monotonic()
        course = Schedule(schedule, warmup_steps, min_lr) if isinstance(schedule, str) else schedule

        def read_training(chosen: ExchangeName) -> Training:
            own = None
            if chosen == "weights":
                own = _read_own_optimizer(optimizer, course, steps, max_grad_norm)
                settings = {**sampler.settings, **dict(own.describe(steps))}
                data = replace(sampler.data, parts_per_step=1)
                recipe = read_local_recipe(model, optimizer, max_grad_norm, settings, data)
                recipe = replace(recipe, sync_steps=(len(sampler),))
            elif isinstance(course, Schedule):
                recipe = read_recipe(
                    model, optimizer, course, max_grad_norm, sampler.settings, sampler.data
                )
            else:
                raise refuse_scheduler()
            times = TimeSheet(began_s, recipe.data, count_passes=lambda _parts: 1)
            return Training(model, optimizer, recipe, steps, times, own)

        placement = find_placement(
            join, machines, folder, options, own_data=own_data, exchange=exchange
        )
        super().__init__(open_peer(read_training, placement))
        self._norms: list[float] | None = [] if self._own is None else None
        """Those of the first gradients; None once they are judged, or if a share is a batch."""
        sampler.optimizer = self
        atexit.register(self.close)

    @property
    def steps_done(self) -> int:
        """The run's steps before the current batch. A machine that joins late begins above 0."""
        return self.peer.steps_done

    @property
    def is_finished(self) -> bool:
        """True once the sampler has reached the run's end. The model then has the final weights."""
        return self.peer.is_finished

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Hand the gradient over. The weights change by the time that the next batch is drawn."""
        share = self.peer.share
        if self._norms is not None and share is not None and not share.is_rehearsal:
            self._look_for_clipping(self._norms)
        return super().step(closure)

    def _look_for_clipping(self, norms: list[float]) -> None:
        """Warn if three gradients have the same norm."""
        parameters = self.peer.recipe.parameters.values()
        norm = float(nn.utils.get_total_norm(p.grad for p in parameters if p.grad is not None))
        norms.append(norm)
        is_clipped = sum(abs(each - norm) < 1e-5 * norm for each in norms) >= 3
        if is_clipped:
            say(
                "warning: this loop seems to clip each share's gradient, where alone it clips the "
                f"batch's; give psyche_p2p.Optimizer max_grad_norm={norm:.3g} instead"
            )
        if is_clipped or len(norms) == _WATCHED_STEPS:
            self._norms = None

    def end_run(self) -> None:
        """On the host: stop early. The sampler ends on all machines within two further rounds."""
        self.peer.end_run()

    def close(self) -> None:
        """Leave the run until this script restarts. Guests wait for a host that has left."""
        atexit.unregister(self.close)
        self.peer.close()
