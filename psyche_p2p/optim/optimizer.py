"""The interface of a run's optimizer: what a trainer computes, and what every peer does with it.

    trainer:   update = optimizer.local(working copy of the replicated weights, its samples)
    everyone:  optimizer.step(replicated state, mean of the round's updates)

`local` runs in torch on any device, and keeps nothing for a later round. `step` must give the same
bits on every machine, so it runs on the host, in numpy, one correctly rounded operation at a time.
torch would not do: its square root and its fused operations depend on the CPU, as `pow` does.

No optimizer imports torch, since the node needs their bounds and the names of their state.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING, Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.optim.pacer import Pacer
from psyche_p2p.wire.records import MIN_MOMENTUM_PERMILLE, WHOLE_PERMILLE

if TYPE_CHECKING:
    from torch import Tensor

Tensors: TypeAlias = "Mapping[str, Tensor]"
"""Tensors by parameter name. In a gradient or an update, a missing one is zero."""
Vector: TypeAlias = NDArray[np.float32]
_IN_CACHE = 1 << 16
"""The number of parameters in a chunk of `in_chunks`. A chunk stays in the CPU cache, and with
smaller chunks threads would mostly wait for the GIL.
"""
_FLOOR = np.float32(2.0**-36)
"""fp32 has 24 bits, so adding this and taking it away again drops all bits below 2^-60."""


class Descending(Protocol):
    """The subset of `WorkingCopy` that takes local steps."""

    def descend(
        self, gradients: Tensors, token_counts_v: Tensor, learning_rate: float, gain: float = 1.0
    ) -> None:
        """Take a Muon step."""

    def sum_steps(self, learning_rate: float) -> Tensors:
        """End the round, and return the sum of its steps, in units of their learning rate."""


@dataclass(frozen=True, slots=True)
class LocalWork:
    """A trainer's work in one round."""

    samples: int
    backpropagate: Callable[[slice], Tensors]
    """Computes the mean gradient of some of the samples, at the working weights."""
    count_tokens: Callable[[], Tensor]
    """Returns the frequency of each token in the run's data."""
    learning_rate: float
    local_steps: int
    """The number of steps into which the samples are divided."""
    pacer: Pacer = field(default_factory=Pacer)
    """Decides how many of those steps are taken, before the rebase and after it."""


@dataclass(frozen=True, slots=True)
class Step:
    """The inputs of a replicated step that the log names."""

    learning_rate: float
    """The scheduled learning rate, with which the trainers worked."""
    local_steps: int = 1
    batches: Sequence[int] = (1,)
    """The number of samples in each update of the round."""
    momentum_permille: int = MIN_MOMENTUM_PERMILLE
    """The momentum of MuLoCo's outer step."""
    step_permille: int = WHOLE_PERMILLE
    """The factor on MuLoCo's outer step, which is less in a round that lost most of its samples."""

    @property
    def effective_rate(self) -> float:
        """The learning rate with which the round's mean update is applied."""
        return self.learning_rate * (self.step_permille / WHOLE_PERMILLE)


class Optimizer(Protocol):
    """A rule by which peers train together."""

    @property
    def moment_names(self) -> tuple[str, ...]:
        """The names of the vectors that it replicates beside the weights, all zero at first."""

    def compute_norm_bound(self, local_steps: int) -> float:
        """Return the public norm to which trainers clip their updates."""

    def local(self, working: Descending, work: LocalWork) -> Tensors:
        """Compute a trainer's update."""

    def step(self, state: Sequence[Vector], mean_n: Vector, step: Step, count: int) -> None:
        """Take the run's `count`th step, in place, on a slice of the weights and of each moment.

        `state` holds that slice of the weights, and then of each moment in the order of
        `moment_names`. `mean_n` is the same slice of the round's mean update, and is overwritten.
        """

    def predict(self, state: Sequence[Vector], own_n: Vector, step: Step, count: int) -> None:
        """Move the weights about as `step` will, given one trainer's update. Only read the moments.

        The device waits for this, and no root depends on it, so it should take the fewest passes.
        """


def split_samples(samples: int, local_steps: int) -> list[slice]:
    """Divide a batch among the local steps; with fewer samples, each gets a step of its own."""
    steps = min(samples, local_steps)
    edges = [samples * step // steps for step in range(steps + 1)]
    return [slice(start, stop) for start, stop in pairwise(edges)]


def in_chunks(*vectors: Vector) -> Iterator[list[Vector]]:
    """Yield equal slices of some vectors, small enough to stay in cache across operations."""
    for begin in range(0, len(vectors[0]), _IN_CACHE):
        yield [vector[begin : begin + _IN_CACHE] for vector in vectors]


def flush_tiny_(values_n: Vector) -> None:
    """Round to a multiple of 2^-60, in place, which hardly changes a value above 2^-12.

    An idle moment would decay into subnormal numbers, which a thread may or may not flush to zero,
    depending on the libraries that its process has loaded.
    """
    values_n += _FLOOR
    values_n -= _FLOOR
