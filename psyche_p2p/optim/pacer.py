"""How far a trainer goes in the samples that it is offered.

An offer is divided into steps, and the trainer takes them in order until its time is up:

    | early steps | further steps | four steps with rising gains | untrained samples |

It chooses where each part ends, and states that in its header as a `Prefix`. An auditor follows
that statement, and so repeats the same steps (docs/reference/protocol.md, "A trainer's update").
"""

import sys
from collections.abc import Iterator, Sequence

from psyche_p2p.wire.messages import Prefix

LAST_GAINS = (2.0, 1.75, 1.5, 1.25)
"""The factors on a round's last local steps, last step first. They exceed 1 because the momentum
that these steps build up is discarded when the round ends.
"""


class Pacer:
    """Takes a stated prefix of an offer, or else all of it. `training/clock.py` asks the clock."""

    def __init__(self, stated: Prefix | None = None) -> None:
        self._stated = stated or Prefix(sys.maxsize, sys.maxsize)
        self.samples = 0
        """The samples that have been trained."""
        self.steps = 0
        """The local steps that have been taken."""
        self._early_steps = 0
        self._last_step = 1
        """The number of the step that has the last gain."""

    @property
    def prefix(self) -> Prefix:
        """What has been trained, once the work has ended."""
        return Prefix(self.samples, self._last_step, self._early_steps)

    def list_early_steps(self, parts: Sequence[slice]) -> Iterator[tuple[slice, float]]:
        """Yield the samples and the gain of each step before the rebase. One must be left."""
        self.begin()
        while self.steps < len(parts) - 1 and self._is_early(len(parts)):
            yield from self._take(parts, gain=1.0)
        self._early_steps = self.steps

    def list_steps(self, parts: Sequence[slice]) -> Iterator[tuple[slice, float]]:
        """Yield the samples and the gain of each further step, of which there is at least one."""
        self.begin()
        is_ending = False
        while True:
            if not is_ending:  # from then on, the end stays: gains have been given for it
                self._last_step = min(self.steps + len(LAST_GAINS), len(parts))
                is_ending = self._last_step == len(parts) or self._is_ending()
            gain = LAST_GAINS[self._last_step - self.steps - 1] if is_ending else 1.0
            yield from self._take(parts, gain)
            if self.steps == self._last_step or self.find_end() <= self.samples:
                break
        if not is_ending:  # the time was up all of a sudden, before any higher gain
            self._last_step += 1

    def _take(self, parts: Sequence[slice], gain: float) -> Iterator[tuple[slice, float]]:
        part = parts[self.steps]
        yield part, gain
        self.steps += 1
        self.advance(part.stop)

    def begin(self) -> None:
        """Note that the device begins or resumes the work."""

    def advance(self, samples: int) -> None:
        """Note that a local step, or a gradient's micro-batch, has ended after so many samples."""
        self.samples = samples

    def find_end(self) -> int:
        """Return the number of samples after which to stop, as far as that is known by now."""
        return self._stated.samples

    def _is_early(self, offered_steps: int) -> bool:  # noqa: ARG002
        return self.steps < self._stated.early_steps

    def _is_ending(self) -> bool:
        return self._last_step >= self._stated.steps
