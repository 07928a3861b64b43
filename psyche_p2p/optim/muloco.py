"""MuLoCo: trainers take local Muon steps, and every peer takes the same Nesterov step.

After B. Therien et al., arXiv 2505.23725, but trainers begin each round with zero momentum, so that
a round can be audited alone. With H local steps, and n trainers of equal speed:

    trainer:   u = the sum of H Muon steps (`muon.py`), in units of the learning rate
    everyone:  d = lr * mean(u), and for vectors times (1 - mu) / 0.4
               v = mu * v + d
               w -= min(cbrt(n) / 2, 1) * (d + mu * v)

The mean of several trainers' steps is shorter than each of them, and less noisy. The cube root
makes up for that, so that one machine's learning rate suits up to about eight. The momentum mu
rises with n too, from 0.6 to 0.9. Each round records it (`compute_momentum_permille`). In a
round that lost over half of its samples, lr is scaled by 2 * trained / planned samples.

With overlap, a trainer takes its first steps while the previous round is exchanged. It predicts
that round's step from its own d in it, or from zero, and *rebases* once it has the true weights w':

    p = w - min(cbrt(n) / 2, 1) * (0.4 * (1 + mu) * d + 0.6 * mu^2 * v)
    x = p after the early steps
    x = w' + 0.5 * (x - p), with Muon's momentum kept
    u = (w' - x after the other steps) / lr

With factors of 1, p would be the true step if all trainers had sent d. The smaller ones damp what
is noisy or stale. They were tuned on small models, with 2 to 32 trainers.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence

import numpy as np

from psyche_p2p.config import ModelConfig
from psyche_p2p.model.spec.lora import INSIDE_BLOCKS, is_token_table
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.optim.optimizer import (
    Descending,
    LocalWork,
    Step,
    Tensors,
    Vector,
    flush_tiny_,
    in_chunks,
    split_samples,
)
from psyche_p2p.optim.pacer import LAST_GAINS
from psyche_p2p.wire.records import MIN_MOMENTUM_PERMILLE

# The RMS of a Muon step, in units of the learning rate, for hidden matrices, token tables
# (embedding and LM head) and all other tensors. The three values must differ, because `muon_step_`
# tells the kinds of tensor apart by them.
MATRIX_SIZE = 0.2
TABLE_SIZE = 0.6
VECTOR_SIZE = 0.8
KEPT_EARLY = 0.5
"""The fraction of its early steps that a trainer carries over to the true weights."""
_PREDICTED_OWN = 0.4
_PREDICTED_MOMENTUM = 0.6
_RATE_STEPS = 128
"""The outer learning rate is rounded down to a multiple of 1 / `_RATE_STEPS`."""


class MuLoCo:
    """The `Optimizer` that takes local steps."""

    moment_names = ("momentum_buffer",)

    def __init__(self, model: ModelConfig) -> None:
        sizes = (
            (choose_step_size(name, shape, model.vocab_size), math.prod(shape))
            for name, shape in parameter_shapes(model).items()
        )
        self._step_norm = math.sqrt(math.fsum(size * size * count for size, count in sizes))

    def compute_norm_bound(self, local_steps: int) -> float:
        """Return the norm of `local_steps` steps of the full model that all point the same way.

        Early steps count in full, although the rebase halves them. A trainer may skip them, as it
        must after a restart, so a lower bound would hold only those who admit to early steps.
        """
        return sum_gains(local_steps) * self._step_norm

    def local(self, working: Descending, work: LocalWork) -> Tensors:
        parts = split_samples(work.samples, work.local_steps)
        _take_steps(working, work, work.pacer.list_steps(parts))
        return working.sum_steps(work.learning_rate)

    def step(self, state: Sequence[Vector], mean_n: Vector, step: Step, count: int) -> None:  # noqa: ARG002
        outer_rate = np.float32(compute_outer_rate(step.batches))
        momentum = np.float32(step.momentum_permille / 1000)
        for weights, velocity, move in in_chunks(*state, mean_n):
            move *= np.float32(step.effective_rate)
            velocity *= momentum
            velocity += move
            flush_tiny_(velocity)
            move += velocity * momentum
            move *= outer_rate
            weights -= move
            flush_tiny_(weights)

    def predict(self, state: Sequence[Vector], own_n: Vector, step: Step, count: int) -> None:  # noqa: ARG002
        outer_rate = compute_outer_rate(step.batches)
        momentum = step.momentum_permille / 1000
        own_rate = np.float32(outer_rate * _PREDICTED_OWN * (1 + momentum) * step.learning_rate)
        velocity_rate = np.float32(outer_rate * _PREDICTED_MOMENTUM * momentum**2)
        for weights, velocity, own in in_chunks(*state, own_n):
            weights -= own * own_rate
            weights -= velocity * velocity_rate


def take_early_steps(working: Descending, work: LocalWork) -> None:
    """Take the local steps that precede the rebase. `MuLoCo.local` takes the others."""
    parts = split_samples(work.samples, work.local_steps)
    _take_steps(working, work, work.pacer.list_early_steps(parts))


def _take_steps(working: Descending, work: LocalWork, steps: Iterable[tuple[slice, float]]) -> None:
    counts_v = work.count_tokens()
    for part, gain in steps:
        working.descend(work.backpropagate(part), counts_v, work.learning_rate, gain)


def choose_step_size(name: str, shape: Sequence[int], vocab_size: int) -> float:
    """Return the RMS of a tensor's Muon step, which also identifies the kind of tensor."""
    if len(shape) < 2:
        return VECTOR_SIZE
    if INSIDE_BLOCKS in name:
        return MATRIX_SIZE
    return TABLE_SIZE if is_token_table(name) and shape[0] == vocab_size else VECTOR_SIZE


def bound_step_norm(
    name: str, shape: Sequence[int], strip: Sequence[int], vocab_size: int
) -> float:
    """Return the nominal norm that one step can have on some rows of a tensor, of shape `strip`.

    That exceeds the rows' proportion of the whole: a table's step lies mostly on frequent tokens.
    But an orthogonalized step has equal singular values, and r rows hold at most r of them.
    """
    size = choose_step_size(name, shape, vocab_size)
    if size == VECTOR_SIZE:
        return size * math.sqrt(math.prod(shape))
    columns = math.prod(shape[1:])
    return size * math.sqrt(max(shape[0], columns) * min(strip[0], columns))


def compute_outer_rate(batches: Sequence[int]) -> float:
    """Return min(cbrt(n) / 2, 1) for the effective number of trainers, (sum b)^2 / sum b^2.

    It is rounded down by integer arithmetic, since a cube root differs between math libraries.

    `batches` holds b, each trainer's number of samples.
    """
    # The largest i with i / steps <= cbrt(n) / 2, that is, 8 i^3 sum b^2 <= steps^3 (sum b)^2.
    squares = sum(batch**2 for batch in batches)
    limit = _RATE_STEPS**3 * sum(batches) ** 2
    candidates = range(1, _RATE_STEPS + 1)
    return bisect_right(candidates, limit, key=lambda i: 8 * i**3 * squares) / _RATE_STEPS


def compute_vector_damping(momentum_permille: int) -> float:
    """Return the factor on the mean update of normalization weights and biases: (1 - mu) / 0.4.

    A momentum amplifies a steady update by 1 / (1 - mu). These vectors take the largest local
    steps, and amplifying them more than for a single trainer would cost most of the gain.
    """
    return (1000 - momentum_permille) / (1000 - MIN_MOMENTUM_PERMILLE)


def sum_gains(steps: int) -> float:
    """Return the length of so many local steps in a straight line, in units of a plain step."""
    last = LAST_GAINS[:steps]
    return steps - len(last) + sum(last)
