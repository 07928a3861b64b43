"""How long a training has taken, and how long it would have taken the script alone.

    on peers:  overhead + this machine's passes + the rest
    alone:                all machines' passes  + the rest

The *overhead* is ours: starting, rehearsing, exchanging, waiting and ending. The *rest* is the
script's, such as evaluating and saving. All machines' passes can only be bounded, since half a
micro-batch takes a GPU between half and all of the time of a whole one. A speedup is claimed only
if the bounds are close, and then by the lower one.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.common.text import show_duration
from psyche_p2p.script.parts import Data

_CLOSE_BOUNDS = 1.15


@dataclass(slots=True)
class Reading:
    """The time spent on what a loader's workers do for the script alone, beside its passes."""

    workers: int
    batches_per_step: int
    trained_rows: int = 0
    blocked_s: float = 0.0
    """The training process's time in waiting for the workers, and in collating."""
    collating_s: float = 0.0
    read_rows: int = 0
    """These include rows that were read ahead in vain."""
    reading_s: float = 0.0

    def on_task(self, rows: int, seconds: float) -> None:
        self.read_rows += rows
        self.reading_s += seconds

    def on_share(self, rows: int, blocked_s: float, collating_s: float) -> None:
        self.trained_rows += rows
        self.blocked_s += blocked_s
        self.collating_s += collating_s

    @property
    def work_s(self) -> float:
        """The time that one worker would need for the trained rows."""
        return self.reading_s * self.trained_rows / self.read_rows + self.collating_s


@dataclass(slots=True)
class _Passes:
    """Some forward and backward passes, added up."""

    count: int = 0
    parts: int = 0
    seconds: float = 0.0
    queued_s: float = 0.0
    """The part of `seconds` in which other work, perhaps the run's, held the core."""


class TimeSheet:
    """Where the time of one training goes.

    `count_passes` returns the number of passes in which the script trains so many parts.
    """

    def __init__(
        self,
        began_s: float,
        data: Data,
        count_passes: Callable[[int], int],
        reading: Reading | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._began_s = began_s
        self._data = data
        self._count_passes = count_passes
        self._reading = reading
        self._clock = clock
        self._overhead_s = 0.0
        self._start_s: float | None = None
        """The overhead before this machine's first step."""
        self._own = _Passes()
        self._rehearsal: _Passes | None = None
        self._passes_began_s = 0.0
        self._queued_before_s = 0.0

    def on_opened(self) -> None:
        """Count all time until now as overhead."""
        self._overhead_s = self._clock() - self._began_s

    @contextmanager
    def overhead(self) -> Iterator[None]:
        """Count a block as overhead."""
        began_s = self._clock()
        yield
        self._overhead_s += self._clock() - began_s

    def begin_passes(self) -> None:
        self._passes_began_s = self._clock()
        self._queued_before_s = _read_queued_s()

    def end_passes(self, parts: int, *, is_rehearsal: bool) -> float:
        """Count the passes of a share, and return their seconds."""
        seconds = self._clock() - self._passes_began_s
        passes = self._own
        if is_rehearsal:
            passes = _Passes()
            self._rehearsal = passes
            self._overhead_s += seconds
        elif self._start_s is None:
            self._start_s = self._overhead_s
        passes.count += self._count_passes(parts)
        passes.parts += parts
        passes.seconds += seconds
        passes.queued_s += _read_queued_s() - self._queued_before_s
        return seconds

    def describe(self, steps_alone: int | None, *, counts_steps: bool = False) -> str:
        """Word the training's time, and its speedup over so many lone steps if that is known."""
        elapsed_s = self._clock() - self._began_s
        line = f"That took {show_duration(elapsed_s)}"
        if self._start_s is None:
            return line
        line += f" ({show_duration(self._start_s)} before the first step)"
        has_unused_workers = self._reading is not None and not self._reading.read_rows
        if steps_alone is None or has_unused_workers:
            return line
        rest_s = elapsed_s - self._overhead_s - self._own.seconds
        least_s, most_s = (
            rest_s + self._add_reading(step_s, steps_alone) for step_s in self._bound_step()
        )
        if most_s <= _CLOSE_BOUNDS * least_s:
            line += f", about {least_s / elapsed_s:.2f} times as fast as this machine alone"
            return f"{line}, counting steps and not the loss" if counts_steps else line
        if most_s < elapsed_s:
            return f"{line}, which is longer than this machine alone would take"
        return line

    def _bound_step(self) -> tuple[float, float]:
        """Return the least and the most seconds that the passes of a whole step would take."""
        own = self._own
        seconds = own.seconds - (0.0 if self._reading is None else self._reading.blocked_s)
        step_parts = self._data.parts_per_step
        step_passes = self._count_passes(step_parts)
        # A pass's time grows at most in proportion to its size, and at least as steeply as it has
        # from the rehearsal's size to ours.
        size = own.parts / own.count
        pass_s = max(0.0, seconds - own.queued_s) / own.count
        part_s = 0.0
        if (small := self._rehearsal) is not None and size > small.parts / small.count:
            small_s = (small.seconds - small.queued_s) / small.count
            slope_s = (pass_s - small_s) / (size - small.parts / small.count)
            part_s = min(max(0.0, slope_s), pass_s / size)
        least_s = step_passes * pass_s + (step_parts - step_passes * size) * part_s
        return least_s, seconds * step_parts / own.parts

    def _add_reading(self, step_s: float, steps: int) -> float:
        """Return the time of all steps alone, if the passes of each take `step_s`."""
        reading = self._reading
        if reading is None:
            return steps * step_s
        work_s = reading.work_s * self._data.parts_per_step / self._own.parts
        epochs = math.ceil(steps / (self._data.steps_per_epoch or steps))
        # An epoch's first micro-batch is read by one worker, while the device waits.
        first_s = epochs * work_s / reading.batches_per_step
        return max(first_s + steps * step_s, steps * work_s / reading.workers)


def _read_queued_s() -> float:
    """Return how long this thread has waited for a core so far; 0 where that is not known."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9
    except OSError:
        return 0.0
