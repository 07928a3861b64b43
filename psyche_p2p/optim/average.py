"""The replicated step of scripts that take local steps: w += the mean of their distances from w.

Their own side of the rule is in `script/exchanges/local_steps.py`.
"""

from __future__ import annotations

from collections.abc import Sequence

from psyche_p2p.config.schema import MAX_GRAD_NORM
from psyche_p2p.optim.optimizer import (
    Descending,
    LocalWork,
    Step,
    Tensors,
    Vector,
    flush_tiny_,
    in_chunks,
)


class Average:
    """The `Optimizer` of `launch --exchange weights`."""

    moment_names = ()

    def compute_norm_bound(self, local_steps: int) -> float:  # noqa: ARG002 - always 1
        return MAX_GRAD_NORM

    def local(self, working: Descending, work: LocalWork) -> Tensors:
        raise NotImplementedError("only scripts train with it, by their own optimizers")

    def step(self, state: Sequence[Vector], mean_n: Vector, step: Step, count: int) -> None:  # noqa: ARG002
        for weights, distance in in_chunks(*state, mean_n):
            weights += distance
            flush_tiny_(weights)
