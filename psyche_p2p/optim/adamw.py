"""Replicated AdamW: trainers send gradients, and every peer takes the same step.

This equals DDP, except that gradients are quantized, that each trainer clips its own, and that
rounds may overlap. For the mean gradient g of step t (I. Loshchilov and F. Hutter, arXiv
1711.05101), with the weight decay in `replica.py`:

    m = beta1 * m + (1 - beta1) * g
    v = beta2 * v + (1 - beta2) * g^2
    w -= lr * m / (1 - beta1^t) / (sqrt(v / (1 - beta2^t)) + epsilon)
"""

import math
from collections.abc import Sequence

import numpy as np

from psyche_p2p.config import OptimizerConfig
from psyche_p2p.config.fields import MAX_GRAD_NORM
from psyche_p2p.optim.optimizer import (
    Descending,
    LocalWork,
    Step,
    Tensors,
    Vector,
    flush_tiny_,
    in_chunks,
)

_LEAST_VARIANCE = np.float32(2.0**-100)
"""A term that is added to v in each step. It keeps v from becoming a subnormal float, and is large
enough to absorb a subnormal squared gradient.
"""


class AdamW:
    """The `Optimizer` for fine-tuning."""

    moment_names = ("exp_avg", "exp_avg_sq")

    def __init__(self, config: OptimizerConfig) -> None:
        self._config = config

    def compute_norm_bound(self, local_steps: int) -> float:  # noqa: ARG002 - always 1
        return self._config.max_grad_norm or MAX_GRAD_NORM

    def local(self, working: Descending, work: LocalWork) -> Tensors:  # noqa: ARG002
        return work.backpropagate(slice(0, work.samples))

    def step(self, state: Sequence[Vector], mean_n: Vector, step: Step, count: int) -> None:
        beta1 = self._config.adam_beta1
        beta2 = self._config.adam_beta2
        f32 = np.float32
        rate, epsilon = self._correct_bias(step, count)
        for weights, first, second, gradient in in_chunks(*state, mean_n):
            first *= f32(beta1)
            first += gradient * f32(1 - beta1)
            flush_tiny_(first)
            gradient *= gradient
            gradient *= f32(1 - beta2)
            gradient += _LEAST_VARIANCE
            second *= f32(beta2)
            second += gradient
            move = np.sqrt(second, out=gradient)
            move += f32(epsilon)
            np.divide(first, move, out=move)
            move *= f32(rate)
            weights -= move
            flush_tiny_(weights)

    def predict(self, state: Sequence[Vector], own_n: Vector, step: Step, count: int) -> None:
        beta1 = self._config.adam_beta1
        beta2 = self._config.adam_beta2
        f32 = np.float32
        rate, epsilon = self._correct_bias(step, count)
        # Both moments are divided by their (1 - beta), so that the gradient needs no scaling.
        root = math.sqrt(1 - beta2)
        for weights, first, second, gradient in in_chunks(*state, own_n):
            divisor = second * f32(beta2 / (1 - beta2))
            divisor += np.square(gradient)
            np.sqrt(divisor, out=divisor)
            divisor += f32((epsilon + math.sqrt(_LEAST_VARIANCE)) / root)
            gradient += first * f32(beta1 / (1 - beta1))
            gradient /= divisor
            gradient *= f32(rate * (1 - beta1) / root)
            weights -= gradient

    def _correct_bias(self, step: Step, count: int) -> tuple[float, float]:
        """Return the learning rate and epsilon, with both bias corrections folded into them."""
        root = math.sqrt(1 - _power(self._config.adam_beta2, count))
        rate = step.learning_rate * root / (1 - _power(self._config.adam_beta1, count))
        return rate, self._config.adam_epsilon * root


def _power(base: float, exponent: int) -> float:
    """Return `base ** exponent` by square-and-multiply: `pow` differs between math libraries."""
    result = 1.0
    for bit in f"{exponent:b}":
        factor = result * base if bit == "1" else result
        result *= factor
    return result
