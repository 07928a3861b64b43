"""The sample efficiency of MuLoCo: a mean of local steps is worth less than their sum (pure)."""

from __future__ import annotations

import numpy as np

_MACHINES = (1, 2, 4, 8, 32)
_SPEEDUPS = (1.0, 1.7, 2.6, 4.0, 6.0)
"""Measured by `tools/bench speedup pretrain`, except for the last, which is a guess."""


def estimate_speedup_on_free_links(machines: float, rounds: float) -> float:
    """Estimate the speedup at equal loss of a run of so many rounds, if no trainer ever waits."""
    del rounds
    return float(np.interp(machines, _MACHINES, _SPEEDUPS))
