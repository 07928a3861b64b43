"""A seeded trace of volunteers who come and go during a night.

A volunteer stays for four hours on average, as in the sahajBERT run (M. Diskin et al., "Distributed
Deep Learning in Open Collaborations", 2021). The other times are assumptions.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Literal, TypeAlias

HOUR_S = 3600.0
TRACE_S = 48 * HOUR_S
_CALM_S = 600.0
"""All volunteers stay for so long after the start."""
_SHORTEST_S = 300.0
"""The least time between two acts of a volunteer, apart from a restart."""
_MEAN_STAY_S = 4 * HOUR_S
_MEAN_GAP_S = HOUR_S
_MEAN_UPTIME_S = 8 * HOUR_S
_RESTART_S = 70.0
_SILENT_SHARE = 0.5
"""The share of the departures in which a machine is suspended, and so tells no other."""
_BEDTIME_S = 0.75 * HOUR_S
"""The run starts at 22:15, and every second volunteer goes to bed at about 23:00."""
_BEDTIME_SPREAD_S = 0.5 * HOUR_S
_SLEEP_S = 9 * HOUR_S
Verb: TypeAlias = Literal["is suspended", "quits", "crashes", "returns"]


@dataclass(frozen=True, slots=True, order=True)
class Act:
    """What happens to one machine at one time."""

    at_s: float
    machine: int
    verb: Verb


def draw_churn(seed: int, machines: int) -> list[Act]:
    """Return the acts of all machines in order. Machine 0 is the organizer's, and stays on."""
    return sorted(act for machine in range(1, machines) for act in _draw_acts(seed, machine))


def _draw_acts(seed: int, machine: int) -> Iterator[Act]:
    # A generator for each machine, so that a larger run has the same volunteers and some more.
    rng = Random(f"{seed} {machine}")
    bedtime_s = rng.gauss(_BEDTIME_S, _BEDTIME_SPREAD_S) if machine % 2 else math.inf
    now_s = _CALM_S
    while now_s < TRACE_S:
        stay_s = min(rng.expovariate(1 / _MEAN_STAY_S), bedtime_s - now_s)
        leaves_s = now_s + max(_SHORTEST_S, stay_s)
        while True:
            now_s += _SHORTEST_S + rng.expovariate(1 / _MEAN_UPTIME_S)
            if now_s >= leaves_s - _SHORTEST_S:
                break
            yield Act(now_s, machine, "crashes")
            yield Act(now_s + _RESTART_S, machine, "returns")
        yield Act(leaves_s, machine, "is suspended" if rng.random() < _SILENT_SHARE else "quits")
        now_s = leaves_s + _SHORTEST_S + rng.expovariate(1 / _MEAN_GAP_S)
        if now_s > bedtime_s:
            now_s = max(now_s, bedtime_s + _SLEEP_S)
            bedtime_s += 24 * HOUR_S
        yield Act(now_s, machine, "returns")
