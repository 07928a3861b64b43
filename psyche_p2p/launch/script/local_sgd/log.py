"""The trainer's log lines, held back until the losses of all their steps are known."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from psyche_p2p.launch.script.local_sgd.messages import Result, Step
from psyche_p2p.launch.script.passes import replaced
from psyche_p2p.launch.script.trainer_passes import TrainerPasses


@dataclass(slots=True)
class Entry:
    """A step of a round. The trainer's loop has got zero for its loss."""

    step: Step
    machine: int
    """The host is 0."""
    result: Result | None = None
    write_line: Callable[[], None] | None = None


class DelayedLog:
    """Writes the lines that the script would write by itself, in order, but later."""

    def __init__(self, passes: TrainerPasses) -> None:
        self.entries = deque[Entry]()
        self._passes = passes
        self._trainer = passes.trainer
        self._logged_step = passes.trainer.state.global_step
        self._loss_sum = 0.0
        """What the next line's loss lacks."""
        self._last_loss = 0.0
        self.grad_norm: float | None = None
        """That of the last known step, unless the trainer has computed it."""

    def log(self, write: Callable[..., None], logs: Any, *more: Any, **named: Any) -> None:
        """Take the place of `Trainer.log`."""
        state = self._trainer.state
        steps = self._trainer._globalstep_last_logged - self._logged_step
        if steps <= 0 or "loss" not in logs:  # an evaluation, or the script's own line
            write(logs, *more, **named)
            return
        self._logged_step += steps
        then = {"global_step": state.global_step, "epoch": state.epoch}
        if not self._passes.has_rollouts:
            then["num_input_tokens_seen"] = state.num_input_tokens_seen
        line = partial(self._write_line, partial(write, logs, *more, **named), logs, steps, then)
        if self.entries:
            self.entries[-1].write_line = line
            self._trainer.control.should_log = False
        else:
            line()

    def _write_line(self, write: Callable[[], None], logs: Any, steps: int, then: Any) -> None:
        logs["loss"] += self._loss_sum / steps
        self._loss_sum = 0.0
        if "grad_norm" in logs and self.grad_norm is not None:
            logs["grad_norm"] = self.grad_norm
        with replaced(self._trainer.state, **then):
            write()

    def flush(self) -> None:
        """Write the lines whose steps all have their results."""
        control = self._trainer.control
        while self.entries and (result := self.entries[0].result) is not None:
            entry = self.entries.popleft()
            self._record(result)
            self.grad_norm = result.grad_norm if entry.machine else None
            if entry.write_line is not None:
                with replaced(control, should_log=False):  # the current step's line stays due
                    entry.write_line()

    def _record(self, result: Result) -> None:
        trainer = self._trainer
        for outcome in result.outcomes:
            if math.isfinite(outcome.loss) or not trainer.args.logging_nan_inf_filter:
                self._last_loss = outcome.loss
            self._loss_sum += self._last_loss
            trainer._total_loss_scalar += self._last_loss
            self._passes.add_metrics(outcome.metrics)
        if result.tokens:  # a running total, where the other metrics are means
            trainer.state.num_input_tokens_seen += result.tokens
            total = {"num_tokens": [trainer.state.num_input_tokens_seen]}
            self._passes.add_metrics(self._passes.take_metrics() | total)
