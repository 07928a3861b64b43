"""A run's throughput, from its founder's events (pure)."""

from collections.abc import Sequence
from typing import NamedTuple

from psyche_p2p.common.events import Finished, Recorded, RoundClosed, Trained

_SETTLING_ROUNDS = 2
_AUDIT_TURN_ROUNDS = 4
"""Audits take a turn once in so many rounds, so only whole such periods are typical."""


class Throughput(NamedTuple):
    """The accepted tokens per second."""

    steady: float
    whole: float
    """From the first step until the run has finished, which includes its last audits."""


def measure_throughput(events: Sequence[Recorded]) -> Throughput:
    """Time a finished run."""
    closes = [
        (line.time_ms / 1000, line.event.tokens)
        for line in events
        if isinstance(line.event, RoundClosed)
    ]
    periods = (len(closes) - _SETTLING_ROUNDS) // _AUDIT_TURN_ROUNDS
    settled_s, settled_tokens = closes[-1 - periods * _AUDIT_TURN_ROUNDS]
    last_s, tokens = closes[-1]
    began_s = next(
        line.time_ms / 1000 - line.event.seconds
        for line in events
        if isinstance(line.event, Trained)
    )
    ended_s = next(line.time_ms / 1000 for line in events if isinstance(line.event, Finished))
    steady = (tokens - settled_tokens) / (last_s - settled_s)
    return Throughput(steady, whole=tokens / (ended_s - began_s))
