"""The sample efficiency of pre-training with local steps, from published runs (pure).

It is the tokens that one tuned machine needs for a loss, divided by those that a run needs. For n
equal machines, N billion parameters and S optimizer steps:

    efficiency = 1 / ((1 + 0.035 (n - 1) N^-0.15) (1 + (2400 / S)^1.6))

This fits 27 MuLoCo runs of 178M to 3.1B parameters within 7% (arXiv 2505.23725 and 2610.19064).
Their trainers keep Muon's momentum between rounds and ours do not, so it is an upper estimate.

Early steps start from predicted weights. If they are a fraction f of the steps in each of R rounds,
the efficiency is further divided by

    1 + 50 f^1.5 / R

This is fitted to our own runs of 64 and 224 rounds, on 2 to 32 simulated machines, with a model of
only 29,000 parameters. It is untested at the sizes to which it is applied.
"""

import math
from collections.abc import Sequence

from psyche_p2p.config import ModelConfig
from psyche_p2p.model.spec.schema import count_parameters

_MIN_PARAMETERS = 100_000_000
_MIN_STEPS = 500
"""Far below the fitted runs' thousands of steps, the formula predicts absurdly small speedups."""


def estimate_efficiency(
    model: ModelConfig, speeds: Sequence[float], rounds: float, local_steps: int, early_steps: int
) -> float | None:
    """Estimate the sample efficiency; None for fine-tuning and small runs, which it misjudges."""
    parameters = count_parameters(model)
    if model.pretrained.config or model.lora.rank or parameters < _MIN_PARAMETERS:
        return None
    steps = rounds * local_steps
    if steps < _MIN_STEPS:
        return None
    # Updates are weighted by their samples, so their mean is like that of so many equal machines.
    machines = sum(speeds) ** 2 / sum(speed**2 for speed in speeds)
    by_machines = 1 + 0.035 * (machines - 1) * math.pow(parameters / 1e9, -0.15)
    by_steps = 1 + math.pow(2400 / steps, 1.6)
    by_staleness = 1 + 50 * math.pow(early_steps / local_steps, 1.5) / rounds
    return 1 / (by_machines * by_steps * by_staleness)
