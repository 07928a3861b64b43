"""The exchange of gradients: a round is one step of the recipe, and the run is its optimizer.

    every step:  load the run's weights, backpropagate a share of the batch, publish the gradient

`training/step.py` has the rest, which built-in runs share.
"""

from __future__ import annotations

import math
import time
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from psyche_p2p.common.errors import LossDiverged
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.script.child_node import ChildNode, SharedReplica, Turn, count_own_parts, say
from psyche_p2p.script.edits import CHANGES_OPTIMIZER, describe_groups, require_unedited
from psyche_p2p.script.exchanges.exchange import Exchange, Share, Training
from psyche_p2p.script.recipe import PART_TOKENS, count_steps
from psyche_p2p.script.report import Report, StepTimes
from psyche_p2p.training.ipc.messages import Measured, Train, Trained
from psyche_p2p.training.ipc.rounds import MAX_SCRIPT_WEIGHT
from psyche_p2p.wire import Commitment

_WEIGHT_UNIT = 256
"""The fixed-point scale of an update's weight. The wire has only integers, but a small private
dataset weighs a fraction of a row in each step."""
_AWAITED_STEPS = 3
"""The first steps, whose result a machine awaits where it would otherwise look ahead. Without
moments, AdamW moves each weight by its gradient's sign, which one share often has wrong."""
_SETTLED_STEPS = 8
"""The number of a machine's own steps after which its share reflects its speed."""


class OwnData:
    """A machine's walk through data that the host lacks.

    Its parts come on top of the host's batch. Whatever their number, they weigh as this data does
    in the union of all, so that 20 rows beside 2,000 are a hundredth of every gradient.
    """

    def __init__(self, relative_size: float, run: RunConfig) -> None:
        self.is_smaller = relative_size < 1
        self._run = run
        self._fair_parts = relative_size * run.rounds.global_batch_size
        """The parts per step at which this data would get as many passes as the host's data."""
        self._next_part: int | None = None
        self._has_warned = False

    def take(self, round_index: int, count: int) -> range:
        """Return the next parts. A restarted script goes on about where it would be by now."""
        start = round_index * count if self._next_part is None else self._next_part
        self._next_part = start + count
        return range(start, start + count)

    def weigh(self, parts: int) -> float:
        """Return the factor that gives a share of this size the weight of `_fair_parts`."""
        return self._fair_parts / parts

    def check_passes(self, parts: int) -> None:
        """Warn once if shares of this size give over twice or under half the recipe's passes."""
        steps_per_epoch = self._run.script.steps_per_epoch
        if self._has_warned or not steps_per_epoch or 0.5 <= self.weigh(parts) <= 2:
            return
        self._has_warned = True
        asked = count_steps(self._run) / steps_per_epoch
        made = asked / self.weigh(parts)
        remedy = "they weigh by their number, but may be memorized"
        if made < asked:
            remedy = "to use all of them, let this machine host"
        say(
            f"warning: this machine trains {made:.3g} epochs of its rows, "
            f"where the recipe has {asked:.3g}; {remedy}"
        )


class GradientExchange(Exchange):
    """Trades a script's gradients for the run's weights."""

    def __init__(
        self, training: Training, node: ChildNode, replica: SharedReplica, report: Report
    ) -> None:
        super().__init__(training, node, replica, report)
        config = replica.state.config
        relative_size = training.recipe.compare_data(config)
        self._own_data = None if relative_size is None else OwnData(relative_size, config)
        self._optimizer = training.optimizer
        self._groups = describe_groups(training.optimizer)
        self._passed_steps = 0
        self._last_loss = 0.0
        self._speed: Measured | None = None
        self._steps_trained = 0
        self._passes_ended_s: float | None = None
        self._waited_s = 0.0
        self._loading_s = 0.0
        self._awaited: list[StepTimes] = []
        """The first steps that have waited for a whole exchange."""
        if self._own_data is not None:
            self._own_data.check_passes(count_own_parts(training.recipe, config) or 1)

    @property
    def applied_steps(self) -> int:
        return self.replica.rounds

    def begin(self, turn: Turn, command: Train) -> None:
        self.turn = turn
        if command.round <= _AWAITED_STEPS:
            self._wait_for_rounds(command.round)
        began_s = time.monotonic()
        require_unedited(self._edits.find_overwritten())
        with turn.open_start() as weights:
            self._load(weights)
        loaded_s = time.monotonic()
        self._loading_s = loaded_s - began_s
        self._waited_s = 0.0 if self._passes_ended_s is None else loaded_s - self._passes_ended_s
        self.steps_done = command.round
        self.learning_rate = learning_rate_from_bits(command.learning_rate_bits)
        if self._own_data is None:
            dealt = range(command.batch.start, command.batch.end)
            stride = self._recipe.data.parts_per_step
        else:
            dealt = self._own_data.take(command.round, command.batch.size)
            stride = len(dealt)
        self.share = Share(dealt, expected=range(dealt.start + stride, dealt.stop + stride))

    def pass_to(self, steps: int, *, is_end: bool) -> None:
        if not is_end:  # `finish` counts the last steps
            self._passed_steps = steps

    def advance(self) -> bool:
        if self.steps_done >= self._passed_steps:
            return False
        self.steps_done = self._passed_steps
        return True

    def estimate_speed(self, parts: int, passes_s: float) -> Measured:
        self._speed = super().estimate_speed(parts, passes_s)
        return self._speed

    def submit(self, weight: float, loss: float, passes_s: float) -> None:
        turn = self.turn
        assert turn is not None, "a share is due"
        assert isinstance(turn.command, Train), "rehearsals are the peer's"
        require_unedited(self._edits.find_unshared() or self._edits.find_overwritten())
        if describe_groups(self._optimizer) != self._groups:
            require_unedited(CHANGES_OPTIMIZER)
        self._publish(turn, turn.command, weight, loss, passes_s)
        self.turn = None
        self.share = None

    def _publish(
        self, turn: Turn, command: Train, weight: float, loss: float, passes_s: float
    ) -> None:
        ended_s = time.monotonic()
        parts = command.batch.size
        gradient = self._read_gradient(is_void=not weight)
        is_zero = not any(tensor.any() for tensor in gradient.values())
        if not math.isfinite(loss):
            # A mean over no labels is 0 / 0, and unlike any other NaN it has no gradient.
            if not is_zero:
                cure = "lower the learning rate, or look for a row that causes it"
                raise LossDiverged(f"the loss of step {command.round + 1:,} is {loss}", cure)
            weight = 0
        scaled = 0
        if weight:
            factor = 1.0 if self._own_data is None else self._own_data.weigh(parts)
            scaled = min(max(1, round(weight * factor * _WEIGHT_UNIT)), MAX_SCRIPT_WEIGHT)
            self._last_loss = loss
        else:
            loss = self._last_loss  # a 0 would show as a dip on the dashboard
        update = turn.quantize(gradient)
        if weight or self._speed is None:  # a share without rows says nothing about the speed
            fixed_s = self._loading_s + time.monotonic() - ended_s
            step_s = turn.replica.pipeline.estimate_step_s(fixed_s)
            self._speed = Measured(parts * PART_TOKENS / passes_s, step_s)
        describe = partial(
            Trained, loss=loss, tokens=round(weight), seconds=passes_s, speed=self._speed
        )
        stored = turn.publish(update, scaled, loss, describe)
        times = StepTimes(command.round, passes_s, self._waited_s, update_bytes=0)
        self._unstored.append((stored, partial(self._report_step, times, is_zero=is_zero)))
        self._passes_ended_s = ended_s
        self._steps_trained += 1
        if self._steps_trained == _SETTLED_STEPS and self._own_data is not None:
            self._own_data.check_passes(parts)
        if 0 < command.round < _AWAITED_STEPS:
            self._awaited.append(times)
            if len(self._awaited) == _AWAITED_STEPS - 1:
                self._report.advise_on_exchange(self._awaited, self._speed.step_s, self.steps)

    def _report_step(self, times: StepTimes, commitment: Commitment, *, is_zero: bool) -> None:
        if is_zero:
            self._report.on_zero_gradient(commitment.payload_hash)
        may_wait = self._own_data is not None and self._own_data.is_smaller
        self._report.on_step(replace(times, update_bytes=commitment.size_bytes), may_wait=may_wait)

    def show_agreed_weights(self) -> None:
        """Otherwise each machine is one step ahead of the agreed weights, by its own gradient."""
        require_unedited(self._edits.find_overwritten())
        self.load_agreed_weights()

    def load_agreed_weights(self) -> None:
        turn = self.turn
        if turn is None or not isinstance(turn.command, Train):
            self._load_applied()
        elif self._wait_for_rounds(turn.command.round):
            with turn.open_start() as weights:
                self._load(weights)

    def finish(self) -> None:
        if (edit := self._edits.find_overwritten()) is not None:  # an error would lose the result
            say(f"warning: this script {edit} after its last step, which the final weights undo")
        self._load_applied()
        self.steps_done = self.applied_steps

    @torch.no_grad()
    def _read_gradient(self, *, is_void: bool) -> dict[str, Tensor]:
        """Return the gradients on one device, in fp32. A parameter that was not used has zeros."""
        device = self._recipe.device
        gradient = {}
        for name, parameter in self._recipe.parameters.items():
            found = parameter.grad
            if found is None or is_void:
                found = torch.zeros_like(parameter)
            found = found.to(device, torch.float32)
            gradient[name] = found if found.ndim else found.view(1)  # the run has no scalars
        return gradient
