"""The sample efficiency of MuLoCo: a mean of local steps is worth less than their sum (pure).

To reach the same loss in r rounds, n equal machines need more tokens than a single machine:

    extra tokens = 0.18 * (n - 1)^0.9 * (64 / r)^0.3, as a fraction of that machine's tokens

This is fitted to runs of 2 to 32 peers and 48 to 256 rounds, on models of at most 262k parameters
(docs/benchmarks/pre-training.md, "Larger rounds").
It ignores a real model's critical batch size, beyond which
larger rounds cost more.
"""

from __future__ import annotations

import math

_EXTRA_TOKENS = 0.18
"""The extra tokens of two machines in a run of `_REFERENCE_ROUNDS`."""
_REFERENCE_ROUNDS = 64
_MACHINES_EXPONENT = 0.9
_ROUNDS_EXPONENT = 0.3
_MAX_FITTED_ROUNDS = 256
"""More rounds earn no further credit: trainers reset their momentum however often they average."""
_MAX_GAIN = 0.7
"""The most that a further machine adds. Two peers reached 1.74 in 96 rounds, and no more in 330."""


def estimate_speedup_on_free_links(machines: float, rounds: float) -> float:
    """Estimate the speedup at equal loss of a run of so many rounds, if no trainer ever waits.

    `machines` is the sum of the machines' speeds, divided by the fastest one's.
    """
    by_machines = math.pow(machines - 1, _MACHINES_EXPONENT)
    by_rounds = math.pow(_REFERENCE_ROUNDS / min(rounds, _MAX_FITTED_ROUNDS), _ROUNDS_EXPONENT)
    speedup = machines / (1 + _EXTRA_TOKENS * by_machines * by_rounds)
    return min(speedup, 1 + _MAX_GAIN * (machines - 1))
