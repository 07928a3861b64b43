"""A script's own optimizer and scheduler, when they take the steps that a run deals."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

import torch
from blake3 import blake3
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.script.edits import CHANGES_OPTIMIZER, describe_groups, refuse_edit
from psyche_p2p.script.exchanges.local_steps import scaled
from psyche_p2p.script.recipe import is_scalable

_WARM_UP_STEPS = 16
"""The steps over which the rate rises if an optimizer has missed the recipe's beginning."""
_UNCOMPARED_KEYS = ("params", "param_names", "foreach", "fused", "capturable", "differentiable")


def require_scalable(optimizer: torch.optim.Optimizer) -> None:
    if not is_scalable(optimizer):
        cause = f"local steps cannot scale the learning rate of this {type(optimizer).__name__}"
        raise ConfigError(cause, "use one that follows a given rate, such as AdamW")


class OwnOptimizer:
    """Takes a machine's steps, while the schedule follows the steps of all machines."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        scheduler: Any,
        max_grad_norm: float | None,
        *,
        sees_all_steps: bool,
    ) -> None:
        """A script that `sees_all_steps` may set rates. Another would count only its own steps."""
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            cause = f"local steps cannot follow the scheduler {type(scheduler).__name__}"
            raise ConfigError(cause, "use an LRScheduler that depends only on the step")
        self.optimizer = optimizer
        self.scheduler = scheduler
        self._max_grad_norm = max_grad_norm
        self._sees_all_steps = sees_all_steps
        self._scheduled_steps = 0
        self._warm_steps = _WARM_UP_STEPS
        self._known = self._read_settings()
        # Other machines may take the first steps, and torch would warn of the order of the calls.
        vars(optimizer)["_opt_called"] = True

    @property
    def learning_rate(self) -> float:
        """The first group's, as the script alone has it at this step."""
        return float(self.optimizer.param_groups[0]["lr"])

    def describe(self, steps: int) -> Iterator[tuple[str, object]]:
        """Yield the settings that must be equal on all machines."""
        groups = self.optimizer.param_groups
        yield "the optimizer", type(self.optimizer).__name__
        for key in sorted({key for group in groups for key in group}.difference(_UNCOMPARED_KEYS)):
            yield f"the optimizer's {key}", [_to_plain(group.get(key)) for group in groups]
        yield "the schedule's course", self._trace_schedule(steps)

    def _trace_schedule(self, steps: int) -> str:
        """Play the whole schedule and take it back. Its class says little: most are lambdas."""
        groups = self.optimizer.param_groups
        state = deepcopy(self.scheduler.state_dict())
        before = [deepcopy({k: v for k, v in group.items() if k != "params"}) for group in groups]
        course = []
        for _ in range(steps):
            course.append([f"{float(group['lr']):.6g}" for group in groups])
            self.scheduler.step()
        self.scheduler.load_state_dict(state)
        for group, values in zip(groups, before, strict=True):
            group.update(values)
        shown = ", ".join(course[steps * quarter // 4][0] for quarter in range(4))
        return f"{shown} over {steps} steps ({blake3(repr(course).encode()).hexdigest()[:8]})"

    def begin_warm_up(self) -> None:
        """Without moments, Adam's first steps move every weight by the whole rate."""
        self._warm_steps = 0

    def follow(self, steps_done: int) -> None:
        """Advance the schedule to the run's step."""
        self._require_unedited()
        while self._scheduled_steps < steps_done:
            self.scheduler.step()
            self._scheduled_steps += 1
        self._known = self._read_settings()

    def skip(self) -> None:
        """Hold the schedule for a step, as a Trainer does after an overflow in fp16."""
        if self._sees_all_steps:
            self._scheduled_steps += 1

    def step(self, machines: float) -> float:
        """Take a step for so many machines, and return its highest rate."""
        self._require_unedited()
        groups = self.optimizer.param_groups
        if self._max_grad_norm:
            parameters = [parameter for group in groups for parameter in group["params"]]
            nn.utils.clip_grad_norm_(parameters, self._max_grad_norm)
        self._warm_steps = min(self._warm_steps + 1, _WARM_UP_STEPS)
        with scaled(self.optimizer, machines, self._warm_steps / _WARM_UP_STEPS):
            self.optimizer.step()
            return max(float(group["lr"]) for group in groups)

    def _read_settings(self) -> tuple[object, object]:
        groups = self.optimizer.param_groups
        place = getattr(self.scheduler, "last_epoch", None)  # a ChainedScheduler has none
        if self._sees_all_steps:
            return place, [len(group["params"]) for group in groups]
        return place, describe_groups(self.optimizer)

    def _require_unedited(self) -> None:
        place, groups = self._read_settings()
        if place != self._known[0]:
            raise refuse_edit("calls its scheduler's step()")
        if groups != self._known[1]:
            raise refuse_edit(CHANGES_OPTIMIZER)


def _to_plain(value: object) -> object:
    """Return a hyperparameter without what differs between machines: a device or an address."""
    if isinstance(value, Tensor):
        return value.tolist()
    if isinstance(value, tuple | list):
        return tuple(map(_to_plain, value))
    return value if isinstance(value, int | float | str | None) else type(value).__name__
