"""The length of a round, and each machine's share of it. There is no clock and no IO here.

Longer rounds cost quality, so they grow only until the exchange is hidden behind the training.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from statistics import fmean

MIN_ROUNDS = 15
"""In a training. With fewer, the machines learn too little from each other."""
_MAX_IDLE = 0.05
_ENOUGH_USE = 0.9
"""The share of the machines' summed speed that a round should use, although steps are whole."""
_MAX_ADDED_STEPS = 6
_CALM_ROUNDS = 8
_COSTS = {4: ("94 to 100", "1.7 to 2"), 16: ("92 to 96", "1.3 to 1.5"), 128: ("94", "1.3")}
"""By a machine's steps in a round: the percentage of the loss reduction that two machines have
kept, and their speedup to equal loss (`tools/bench launch quality`)."""


def describe_cost(share: int) -> str:
    """Describe the quality cost of so many steps per machine and round."""
    for most, (percent, speedup) in _COSTS.items():
        if share <= most:
            return (
                f"with up to {most} local steps per round, two machines kept {percent}% of the "
                f"loss reduction in small fine-tuning runs, which equals a speedup of {speedup}"
            )
    return f"the quality cost of more than {max(_COSTS)} local steps per round was never measured"


def _divide(steps: int, steps_s: Sequence[float]) -> list[int]:
    """Give each machine a step, and each further one to the machine that would finish it first."""
    shares = [1] * len(steps_s)
    for _ in range(steps - len(shares)):
        shares[min(range(len(shares)), key=lambda i: (shares[i] + 1) * steps_s[i])] += 1
    return shares


class RoundPlanner:
    """Plans the rounds of one team."""

    def __init__(self, total_steps: int, length: float) -> None:
        self._max_steps = total_steps // MIN_ROUNDS
        self._length = max(1.0, length)
        """The steps that the fastest machine should take in a round."""
        self._recent = deque[tuple[float, float]](maxlen=_CALM_ROUNDS)
        self.is_longest = False
        """True if growing would not have made the last planned round longer."""

    def plan(self, steps_s: Sequence[float], until_sync: int) -> list[int]:
        """Return each machine's steps, given its time for one. No round crosses `until_sync`."""
        machines = len(steps_s)
        speed = sum(1 / seconds for seconds in steps_s)

        def fit(wanted: int) -> int:
            # Equal rounds, since a short last one would not hide the exchange of the one before.
            rounds = math.ceil(until_sync / max(machines, min(wanted, self._max_steps)))
            return math.ceil(until_sync / min(rounds, until_sync // machines))

        def measure_use(shares: list[int]) -> float:
            round_s = max(share * each for share, each in zip(shares, steps_s, strict=True))
            return min(_ENOUGH_USE, sum(shares) / round_s / speed)

        wanted = round(speed * max(round(self._length) * min(steps_s), *steps_s))
        self.is_longest = wanted >= min(self._max_steps, until_sync)
        sizes = sorted({fit(wanted + added) for added in range(_MAX_ADDED_STEPS + 1)})
        # Of equally good plans, `max` returns the first, which is the shortest.
        return max((_divide(size, steps_s) for size in sizes), key=measure_use)

    def on_round(self, waited: float, copied: float) -> None:
        """Adapt to the time for waiting and for copying weights, relative to that for training."""
        self._recent.append((waited, copied))
        if len(self._recent) < 2:  # two machines can take turns in waiting
            return
        waited = fmean((waited, self._recent[-2][0]))
        copied = min(copied, self._recent[-2][1])
        if waited + copied > _MAX_IDLE and not self.is_longest:
            # A wait disappears behind a longer round, while copying only becomes rarer.
            self._length *= max(1.1 + min(waited, 3), copied / _MAX_IDLE)
            self._recent.clear()
        elif len(self._recent) == _CALM_ROUNDS and max(map(sum, self._recent)) < _MAX_IDLE / 2:
            self._length = max(1.0, 0.85 * self._length)  # a passing delay must not cost for good
            self._recent.clear()
