"""The trainer's clock: it ends a round's early steps, and the round itself."""

import math
import sys
import time
from collections import deque
from collections.abc import Callable

from psyche_p2p.optim.pacer import LAST_GAINS, Pacer

_LEAST_LATE = 1 / 6
"""The share of an offer that early steps leave. Almost wholly early rounds would cost quality."""


class TrainerClock:
    """The time at which the node wants the oldest round's update. Any thread may set it."""

    def __init__(self, read_s: Callable[[], float] = time.monotonic) -> None:
        self.read_s = read_s
        self._stop: tuple[int, float] | None = None

    def stop_in(self, round_index: int, seconds: float) -> None:
        self._stop = round_index, self.read_s() + seconds

    def find_left_s(self, round_index: int) -> float:
        stop = self._stop
        return math.inf if stop is None or stop[0] != round_index else stop[1] - self.read_s()

    def open_pacer(self, round_index: int, has_true_weights: Callable[[], bool]) -> Pacer:
        return ClockPacer(self, round_index, has_true_weights)


class ClockPacer(Pacer):
    """Takes early steps until the true weights are there, and then the steps that fit in time."""

    def __init__(
        self, clock: TrainerClock, round_index: int, has_true_weights: Callable[[], bool]
    ) -> None:
        super().__init__()
        self._clock = clock
        self._round = round_index
        self._has_true_weights = has_true_weights
        self._since_s = 0.0
        self._recent_s = deque[float](maxlen=2)
        """The time of the last steps. The shorter counts, since one may have met a hiccup."""

    def begin(self) -> None:
        self._since_s = self._clock.read_s()

    def advance(self, samples: int) -> None:
        super().advance(samples)
        now_s = self._clock.read_s()
        self._recent_s.append(now_s - self._since_s)
        self._since_s = now_s

    def find_end(self) -> int:
        return sys.maxsize if not self.samples or self._has_time_for(1) else self.samples

    def _is_early(self, offered_steps: int) -> bool:
        late_steps = math.ceil(_LEAST_LATE * offered_steps)
        has_room = self.steps + late_steps < offered_steps and self._has_time_for(late_steps + 1)
        return has_room and not self._has_true_weights()

    def _is_ending(self) -> bool:
        return not self._has_time_for(len(LAST_GAINS) + 1)

    def _has_time_for(self, steps: int) -> bool:
        return self._clock.find_left_s(self._round) > steps * min(self._recent_s, default=0)
