"""When the host compares a worker's gradient with its own, and what follows from a mismatch."""

from __future__ import annotations

import random
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.launch.script.checks import Measurement, measure_gradient
from psyche_p2p.launch.script.exchange.messages import Part
from psyche_p2p.launch.script.host.connection import Connection
from psyche_p2p.launch.script.host.pool import SAME_SCRIPT, Pool
from psyche_p2p.launch.script.passes import Passes
from psyche_p2p.launch.script.rows import Units
from psyche_p2p.launch.script.session import say

_TOLERANCE = 0.1
"""In bf16, two GPUs differ by about 0.03 on SmolLM2. Label smoothing of 0.1 makes it 0.24."""
_FP32_TOLERANCE = 0.005
_TIME_SHARE = 0.02
_FIRST_INTERVAL_STEPS = 8
_SPLIT_TEST_ROWS = 8
_MAX_UNTESTED_SPLITS = 200
"""A test costs two single-machine steps, which is 2% of so many steps on two machines."""
_CHECKED_ROWS_SHARE = 1 / 16


@dataclass(slots=True)
class Check:
    """One comparison. The host measures its own gradient while the workers compute theirs."""

    step: int
    part: Part
    own: Measurement | None = None
    seconds: float = 0.0


class Checker:
    """Checks each worker when it joins, and all of them at random steps."""

    def __init__(self, pool: Pool, passes: Passes) -> None:
        self._pool = pool
        self._passes = passes
        self._tolerances: dict[Connection, float] = {}
        """Of the workers that have passed their first check."""
        self._checked_step: dict[Connection, int] = {}
        self._first_unchecked: dict[str, int] = {}
        """By a worker's name, which outlives a connection: its first step since its last check."""
        self._suspects: set[str] = set()
        """The names of the workers whose last check was a first mismatch."""
        self._noise: float | None = None
        self._due_step = 0
        self._next_step = 0
        self._interval_steps = _FIRST_INTERVAL_STEPS
        self._dice = random.SystemRandom()  # the global generator is the script's
        self._splits = 0
        self._next_tested_split = 1
        self.can_split: bool | None = None
        """Whether the loss is a mean over rows; None until that was tested."""

    def is_trusted(self, worker: Connection) -> bool:
        return worker in self._tolerances and worker.name not in self._suspects

    def is_due(self, worker: Connection, step: int) -> bool:
        if not self.is_trusted(worker):
            return True
        is_time = step >= self._next_step or self._checked_step[worker] < self._due_step
        return is_time and worker.name in self._first_unchecked

    def on_final_step(self, step: int) -> None:
        """Check once more, or a difference since the last check would never be reported."""
        self._next_step = step

    def on_used(self, worker: Connection, step: int) -> None:
        self._first_unchecked.setdefault(worker.name, step)

    def choose(self, step: int, batch: Any) -> Check:
        """Choose a few rows of a micro-batch, or all of it if its rows may depend on each other."""
        is_split = self.can_split or self._passes.is_known_to_split(batch)
        units = Units([batch], [self._passes.split(batch) if is_split else None])
        (part,) = units.cut(slice(max(1, int(_CHECKED_ROWS_SHARE * len(units)))))
        return Check(step, self._passes.make_check(part))

    def measure(self, check: Check, step_s: float, transfer_s: float) -> None:
        """Compute the host's side of a check, and draw the step of the next."""
        report = self._pool.report
        before_s = report.overhead_s
        with report.overhead():
            check.own = self._measure([check.part])
        check.seconds = report.overhead_s - before_s
        # Random steps, because a script's state may change with a period.
        affordable_steps = (check.seconds + transfer_s) / (_TIME_SHARE * step_s)
        if check.step >= self._next_step:
            steps = min(self._interval_steps, max(_FIRST_INTERVAL_STEPS, affordable_steps))
            self._interval_steps = round(4 * steps)
            self._due_step = check.step
            self._next_step = check.step + round(steps * self._dice.uniform(0.5, 1.5))

    def _measure(self, parts: list[Part]) -> Measurement:
        layout = self._passes.find_layout()
        own = measure_gradient(self._passes, layout, parts)
        if own.written:
            self._pool.warn_once(
                "written",
                f"a forward or backward pass writes {min(own.written)}; as under DDP, this "
                "machine's value reflects only the samples that it has computed itself",
            )
        if own.is_random and own.is_conclusive and self._noise is None:
            other = measure_gradient(self._passes, layout, parts, seed=1)
            self._noise = own.compute_distance(other.sketch)
            if self._noise > _TOLERANCE:
                self._pool.warn_once(
                    "noise",
                    "the loss draws its own random numbers, which change the gradient by "
                    f"{self._noise:.0%}, so the gradient check may miss smaller differences",
                )
        return own

    def judge(self, worker: Connection, check: Check, sketch: Tensor, step: int) -> None:
        """Trust a worker, check it again, exclude it, or stop using all workers."""
        own = check.own
        if own is None or not own.is_conclusive:
            return
        fits = (sketch.shape, sketch.dtype) == (own.sketch.shape, own.sketch.dtype)
        distance = own.compute_distance(sketch) if fits else float("inf")
        tolerance = self._tolerances.get(worker, _TOLERANCE + 3 * (self._noise or 0))
        if distance > tolerance:
            self._on_mismatch(worker, distance, check, step)
            if not self._pool.options.allow_divergence:
                return
        self._suspects.discard(worker.name)
        self._first_unchecked.pop(worker.name, None)
        # Rounding differs from batch to batch, so a worker in another precision needs a margin.
        # Equal devices draw equal noise, so their checks stay sharp even for a random loss.
        noise = (self._noise or 0) if distance > _FP32_TOLERANCE else 0
        self._tolerances.setdefault(worker, max(_TOLERANCE, 3 * distance, 3 * noise))
        self._checked_step[worker] = check.step

    def _on_mismatch(self, worker: Connection, distance: float, check: Check, step: int) -> None:
        """Act only on the second mismatch in a row: in bf16, rounding alone can cause one."""
        difference = f"gradient differs from the host's by {distance:.0%} in step {check.step}"
        has_passed_before = worker in self._tolerances or worker.name in self._first_unchecked
        first = min([step, *self._first_unchecked.values()])
        doubt = f"steps {first} to {max(first, step - 1)} may be affected"
        if worker.name not in self._suspects and not self._pool.options.allow_divergence:
            self._suspects.add(worker.name)
            line = f"{worker.name}'s {difference}, so it must pass a check on another batch first"
            # The training may end before that check, so the doubt cannot wait for it.
            if has_passed_before:
                line = f"warning: {line}; unless rounding is the cause, {doubt}"
            say(line)
        elif has_passed_before:
            self._pool.on_divergence(
                f"{worker.name}'s {difference}, perhaps because of state that is not synchronized "
                f"with the workers; {doubt}"
            )
        else:
            self._pool.on_mismatch(worker, f"its {difference}; {SAME_SCRIPT}")

    def require_mirrored(self, missing: Collection[str] = ()) -> None:
        """Stop using workers if the script has changed something that they cannot follow."""
        if (path := self._passes.mirror.find_unmirrored(missing)) is not None:
            self._pool.on_divergence(
                f"the script has changed {path}, which cannot be synchronized with the workers: "
                "that works only for numbers and tensors that exist before the first step; no "
                "step is affected"
            )

    def test_splitting(self, batch: Any) -> bool:
        """Return True if this step may be split by rows, after testing that if a test is due."""
        passes = self._passes
        if self._pool.options.allow_divergence or passes.is_known_to_split(batch):
            return True
        self._splits += 1
        # Other rows, or a later step, can show a coupling of rows that earlier tests have missed.
        is_repeated = passes.splits_unknown_loss and self._splits >= self._next_tested_split
        if self.can_split is not None and not is_repeated:
            return self.can_split
        with self._pool.report.overhead():
            can_split = self._compare_split(Units([batch], [passes.split(batch)]))
        if can_split is None:  # the next batch may be more telling
            return False
        if can_split and self.can_split is None and passes.splits_unknown_loss:
            say(
                "batches are split by rows from now on, which is correct only if the loss is a "
                "plain mean over independent rows. A mean with class weights, for example, is "
                "not. This is tested repeatedly, but a test can miss it"
            )
        self.can_split = can_split
        self._next_tested_split = min(4 * self._splits, self._splits + _MAX_UNTESTED_SPLITS)
        return can_split

    def _compare_split(self, units: Units) -> bool | None:
        passes = self._passes
        # A few rows would often lack the rare class that makes a loss a weighted mean.
        count = len(units) if passes.splits_unknown_loss else min(len(units), _SPLIT_TEST_ROWS)
        if count < 2:
            return None
        dtypes = set()

        def note_dtype(activation: Tensor) -> Tensor:
            dtypes.add(activation.dtype)
            return activation.detach()

        # Only the activations show the precision, since autocast may be anywhere in the script.
        with torch.autograd.graph.saved_tensors_hooks(note_dtype, lambda activation: activation):
            whole = self._measure([passes.make_check(part) for part in units.cut(slice(count))])
        if not whole.is_conclusive:
            return None
        if (self._noise or 0) > _TOLERANCE:
            self._pool.warn_once(
                "split",
                "batches are not split, because the loss is random, so it cannot be checked to "
                "be a mean over rows; if you know that it is, start the host with "
                "--allow-divergence",
            )
            return False
        # Unequal parts also show a wrong weighting, and a single row must work too.
        cuts = (slice(1), slice(1, 1 + count // 3), slice(1 + count // 3, count))
        parts = [passes.make_check(part) for cut in cuts for part in units.cut(cut)]
        try:
            distance = whole.compute_distance(self._measure(parts).sketch)
            outcome = f"changes the gradient by {distance:.1%}"
        except Exception as error:  # noqa: BLE001 - the script has no duty to accept these inputs
            distance = float("inf")
            outcome = f"raises {type(error).__name__}"
        tolerance = _TOLERANCE if dtypes & {torch.float16, torch.bfloat16} else _FP32_TOLERANCE
        if distance <= tolerance + 2 * (self._noise or 0):
            return True
        earlier = "; the steps that were split so far may be affected" if self.can_split else ""
        self._pool.warn_once(
            "split",
            f"the loss is not a mean over independent rows: splitting a batch {outcome}, so "
            f"batches are not split{earlier}",
        )
        return False
