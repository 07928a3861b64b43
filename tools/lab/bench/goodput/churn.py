"""A seeded trace of volunteers who come and go during a night.

A volunteer stays for four hours on average, as in the sahajBERT run (M. Diskin et al., "Distributed
Deep Learning in Open Collaborations", 2021). The other times are assumptions.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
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
RESTART_S = 70.0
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


def _draw_bedtime_s(rng: Random) -> float:
    # Drawn again if it is too early. Raised to the earliest time, several would coincide.
    while True:
        bedtime_s = rng.gauss(_BEDTIME_S, _BEDTIME_SPREAD_S)
        if bedtime_s > _CALM_S + _SHORTEST_S:
            return bedtime_s


def _draw_acts(seed: int, machine: int) -> Iterator[Act]:
    # A generator for each machine, so that a larger run has the same volunteers and some more.
    rng = Random(f"{seed} {machine}")
    bedtime_s = _draw_bedtime_s(rng) if machine % 2 else math.inf
    now_s = _CALM_S
    while now_s < TRACE_S:
        stay_s = _SHORTEST_S + rng.expovariate(1 / _MEAN_STAY_S)
        stay_s = min(stay_s, bedtime_s - now_s)
        leaves_s = now_s + max(_SHORTEST_S, stay_s)
        while True:
            now_s += _SHORTEST_S + rng.expovariate(1 / _MEAN_UPTIME_S)
            if now_s >= leaves_s - _SHORTEST_S:
                break
            yield Act(now_s, machine, "crashes")
            yield Act(now_s + RESTART_S, machine, "returns")
        yield Act(leaves_s, machine, "is suspended" if rng.random() < _SILENT_SHARE else "quits")
        now_s = leaves_s + _SHORTEST_S + rng.expovariate(1 / _MEAN_GAP_S)
        if now_s > bedtime_s:
            now_s = max(now_s, bedtime_s + _SLEEP_S)
            bedtime_s += 24 * HOUR_S
        yield Act(now_s, machine, "returns")


def sum_online_s(acts: Iterable[Act], speeds: Sequence[float], until_s: float) -> float:
    """Return the machines' time online until a moment, each weighted by its speed."""
    online_s = sum(speeds) * until_s
    for act in acts:
        change_s = speeds[act.machine] * max(0.0, until_s - act.at_s)
        online_s += change_s if act.verb == "returns" else -change_s
    return online_s
