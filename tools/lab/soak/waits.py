"""Round durations, from the times at which peers reported each round closed."""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

from lab.localnet.peer import Tally


@dataclass(frozen=True, slots=True)
class Wait:
    """The time from the end of one round to that of the next."""

    round: int
    """The later round."""
    began_ms: int
    seconds: float


def list_waits(tallies: Iterable[Tally]) -> list[Wait]:
    """Return each round's duration, using the earliest report of each closing."""
    closings = sorted(
        ((n, ms) for tally in tallies for n, ms in tally.closed_ms.items()), reverse=True
    )
    closed_ms = dict(closings)  # keeps each round's earliest time
    return [
        Wait(later, closed_ms[earlier], (closed_ms[later] - closed_ms[earlier]) / 1000)
        for earlier, later in pairwise(sorted(closed_ms))
    ]
