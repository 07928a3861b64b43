"""Who computes how much of a step, and whether the workers save time at all.

    host's time    = its time per unit of work * its work
    worker's time  = its transfers + its time per unit of work * its work

Predictions can be wrong: half a batch may take an underused GPU as long as a whole one. So the
planner also keeps an account of the time that was really saved, and uses no worker while in debt.
It has no clock and no IO.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from statistics import median_low
from typing import Generic, TypeVar

# Times are in single-machine steps, unless their names have a unit.
_LONGEST_USEFUL_STEP = 0.95
_MAX_WAIT = 0.33
"""The host then recomputes, so a hung worker costs one step of 1.33, plus the sending."""
_MAX_PLANNED_WAIT = 0.25
_FIRST_CREDIT = 1.0
_MAX_CREDIT = 3.0
_MAX_LOSS = 1.5
_FORGIVEN_DEBT = 0.02
"""In each step. So trying workers that never help costs 2% of the time."""
_CALIBRATION_STEPS = 100
"""One step in so many is taken without workers, to know what they save."""
_WARM_UP_S = 5.0
"""A first step that is shorter than this may consist mostly of warming up."""
_FIRST_PAUSE_STEPS = 2
_MAX_PAUSE_STEPS = 256
_HISTORY = 3
W = TypeVar("W", bound=Hashable)


@dataclass(frozen=True, slots=True)
class Speed:
    """A worker's time for a task is `transfer_s + unit_s * work`."""

    transfer_s: float
    unit_s: float


@dataclass(frozen=True)
class Plan(Generic[W]):
    """Which of a step's units each machine computes."""

    works: Sequence[float]
    own: slice
    shares: dict[W, slice] = field(default_factory=dict)
    due_s: float = float("inf")
    patience_s: float = 0.0
    """How long the host waits for the workers once it has finished its own share."""

    def count(self, share: slice) -> float:
        return sum(self.works[share])


@dataclass(slots=True)
class _Record:
    speeds: deque[Speed] = field(default_factory=lambda: deque(maxlen=_HISTORY))
    has_failed: bool = False
    idle_steps: int = 0
    pause_steps: int = _FIRST_PAUSE_STEPS


class Planner(Generic[W]):
    """Plans one kind of work: gradients, or rollouts."""

    def __init__(self) -> None:
        self._records = defaultdict[W, _Record](_Record)
        self._own_unit_s = deque[float](maxlen=_HISTORY)
        self._single_unit_s = deque[float](maxlen=_HISTORY)
        """The same in steps without workers."""
        self._steps = 0
        self._shared_in_a_row = 0
        self._credit = _FIRST_CREDIT

    @property
    def is_in_debt(self) -> bool:
        return self._credit < 0

    @property
    def is_calibrated(self) -> bool:
        return bool(self._single_unit_s) and self._shared_in_a_row < _CALIBRATION_STEPS

    @property
    def is_ready(self) -> bool:
        """False if the next step is to be taken without workers, whatever their speed."""
        return self.is_calibrated and not self.is_in_debt

    def list_usable(self, workers: Collection[W]) -> list[W]:
        """Leave out the workers that pause after a failure."""
        return [each for each in workers if not self._records[each].has_failed]

    def estimate_single_s(self, work: float) -> float:
        """Return the time that the host would need without workers."""
        # A smaller batch is never more efficient, so the lower figure is the better one.
        return work * min(median_low(self._single_unit_s), median_low(self._own_unit_s))

    def _estimate_speed(self, worker: W, transfer_s: float) -> Speed:
        """Return a worker's recent speed. Until that is known, it counts as the host's equal."""
        speeds = self._records[worker].speeds
        if not speeds:
            return Speed(transfer_s, self.estimate_single_s(1))
        return Speed(median_low(s.transfer_s for s in speeds), median_low(s.unit_s for s in speeds))

    def plan(self, works: Sequence[float], transfers_s: Mapping[W, float]) -> Plan[W]:
        """Return the plan that ends soonest, given the free workers' estimated transfer times."""
        single = Plan[W](works, slice(None))
        if not (self.is_ready and transfers_s):
            return single
        speeds = {
            each: self._estimate_speed(each, seconds) for each, seconds in transfers_s.items()
        }
        usable = sorted(self.list_usable(speeds), key=lambda each: speeds[each].unit_s)
        unit_s = median_low(self._own_unit_s)
        before = [0.0, *accumulate(works)]
        single_s = self.estimate_single_s(before[-1])

        def fill(limit_s: float) -> Plan[W] | None:
            """Give each worker as many of the last units as it finishes within a limit."""
            # The host keeps one unit, and enough that a hung worker does not cost it much.
            least = max(1, bisect_left(before, (limit_s - _MAX_PLANNED_WAIT * single_s) / unit_s))
            stop = len(works)
            shares = {}
            for worker in usable:
                capacity = (limit_s - speeds[worker].transfer_s) / speeds[worker].unit_s
                start = max(least, bisect_left(before, before[stop] - capacity))
                if start < stop:
                    shares[worker] = slice(start, stop)
                    stop = start
            if unit_s * before[stop] > limit_s:
                return None
            return Plan(works, slice(stop), shares, limit_s, _MAX_WAIT * single_s)

        percents = range(1, round(100 * _LONGEST_USEFUL_STEP) + 1)
        return next(filter(None, (fill(single_s * each / 100) for each in percents)), single)

    def on_answer(self, worker: W, transfer_s: float, compute_s: float, work: float) -> None:
        record = self._records[worker]
        record.speeds.append(Speed(transfer_s, max(compute_s, 1e-6) / work))
        if len(record.speeds) == _HISTORY:
            record.pause_steps = _FIRST_PAUSE_STEPS

    def on_failure(self, worker: W) -> None:
        self._records[worker].has_failed = True

    def on_step(self, plan: Plan[W], own_s: float, step_s: float, checks_s: float = 0.0) -> float:
        """Learn from a step's times, of which `step_s` has no checks. Returns the time saved."""
        self._steps += 1
        if self._steps == 1 and step_s < _WARM_UP_S:
            return 0.0
        self._own_unit_s.append(max(own_s, 1e-6) / plan.count(plan.own))
        if not plan.shares:
            self._single_unit_s.append(self._own_unit_s[-1])
            self._shared_in_a_row = 0
            if self.is_in_debt:
                self._credit += _FORGIVEN_DEBT
            return own_s - step_s
        self._shared_in_a_row += 1
        # Later, one step that happens to be fast would cost a step without workers.
        is_early = len(self._single_unit_s) == 1 and self._shared_in_a_row <= _HISTORY
        if is_early and self._own_unit_s[-1] < self._single_unit_s[0] / 1.5:
            self._shared_in_a_row = _CALIBRATION_STEPS  # that step was slowed, as by compiling
        single_s = self.estimate_single_s(sum(plan.works))
        gain = 1 - step_s / single_s
        if (
            gain < 0 and self._credit < _FIRST_CREDIT / 2
        ):  # retrying in vain pays for its checks too
            gain -= checks_s / single_s
        # The lower bound is for a host that was suspended in this step.
        self._credit = min(self._credit + max(-_MAX_LOSS, gain), _MAX_CREDIT)
        return single_s - step_s

    def list_retries(self, plan: Plan[W], free: Collection[W]) -> dict[W, Speed | None]:
        """Forget the speed of workers that were left out for a while, at growing intervals.

        Returns these workers, with the speed that kept them idle, if it was measured.
        """
        retries = {}
        for worker in free:
            record = self._records[worker]
            record.idle_steps = 0 if worker in plan.shares else record.idle_steps + 1
            if record.idle_steps >= record.pause_steps:
                pause_steps = min(4 * record.pause_steps, _MAX_PAUSE_STEPS)
                self._records[worker] = _Record(pause_steps=pause_steps)
                if not record.has_failed:
                    retries[worker] = record.speeds[-1] if record.speeds else None
        return retries
