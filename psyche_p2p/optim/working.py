"""The working copy: the weights on a trainer's device, and its local Muon steps within one round.

For each local step, with the clipped gradient g and a momentum m that begins each round at zero:

    m = beta * m + (1 - beta) * g
    w -= lr * gain * muon((1 - beta) * g + beta * m)
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor

from psyche_p2p.common.errors import LossDiverged
from psyche_p2p.model.spec.tiers import Neurons, matformer_prefix_dim
from psyche_p2p.optim.muon import muon_step_
from psyche_p2p.optim.optimizer import Tensors

MOMENTUM = 0.85
_EXPERT = ".experts."


class WorkingCopy:
    """A model's parameters, which each round overwrites with the replicated weights."""

    def __init__(self, parameters: Mapping[str, Tensor], max_grad_norm: float) -> None:
        self._parameters = parameters
        self._max_grad_norm = max_grad_norm
        self._momentum: dict[str, Tensor] = {}
        self.descent: dict[str, Tensor] = {}
        """The sum of the steps since `load`, in units of the learning rate, on the device."""
        self.dtype: torch.dtype | None = None
        """The dtype for orthogonalization; None to choose by device."""

    @torch.no_grad()
    def load(self, weights: Tensors, round_index: int = 0) -> None:  # noqa: ARG002 - for helpers
        """Begin a round at these weights, without momentum."""
        self.release()
        for name, parameter in self._parameters.items():
            parameter.copy_(weights[name])

    def release(self) -> None:
        """Free the gradients, the momentum and the descent of a finished round."""
        self._momentum = {}
        self.descent = {}
        for parameter in self._parameters.values():
            parameter.grad = None

    @contextmanager
    def parked(self) -> Iterator[None]:
        """Keep an unfinished round in host memory, while another one uses the parameters."""
        device = next(iter(self._parameters.values())).device
        weights = {name: p.detach().to("cpu", copy=True) for name, p in self._parameters.items()}
        gradients = {name: p.grad for name, p in self._parameters.items() if p.grad is not None}
        for parameter in self._parameters.values():
            parameter.grad = None
        _move_all((gradients, self._momentum, self.descent), torch.device("cpu"))
        yield
        for name, parameter in self._parameters.items():
            parameter.grad = None
            parameter.detach().copy_(weights[name])
        _move_all((gradients, self._momentum, self.descent), device)
        for name, gradient in gradients.items():
            self._parameters[name].grad = gradient

    def descend(
        self, gradients: Tensors, token_counts_v: Tensor, learning_rate: float, gain: float = 1.0
    ) -> Tensors:
        """Take a local step and return `descent`. The gradients are overwritten."""
        scale = compute_clip_scale(gradients, self._max_grad_norm)
        self.descend_scaled(gradients, scale, token_counts_v, learning_rate, gain)
        return self.descent

    @torch.no_grad()
    def descend_scaled(
        self, gradients: Tensors, scale: float, counts_v: Tensor, learning_rate: float, gain: float
    ) -> None:
        """Take a local step in these tensors, with the gradients clipped by `scale`."""
        steps = _without_idle_experts(gradients)
        for name, gradient in steps.items():
            if name not in self._momentum:
                self._momentum[name], self.descent[name] = gradient.new_zeros(2, *gradient.shape)
            # In place throughout: the gradient's memory becomes Nesterov's blend, then the step.
            gradient.mul_(scale)
            self._momentum[name].lerp_(gradient, 1 - MOMENTUM)
            gradient.lerp_(self._momentum[name], MOMENTUM)
        muon_step_(steps, counts_v, self.dtype)
        for name, step in steps.items():
            self.descent[name].add_(step.mul_(gain))
            self._parameters[name].sub_(step, alpha=learning_rate)

    def complete(self, update: Tensors) -> Tensors:
        """Return a gradient or `descent` in the shapes of the replicated weights.

        Here the shapes are the same already; helpers and ranks override this.
        """
        return update


class HelperCopy(WorkingCopy):
    """Helper mode: a tier's FFN prefix and, beside it, a block of the suffix drawn for the round.

    A helper holds the full replicated state in host memory, so to other peers it is a holder of
    tier 0 whose updates are zero on the neurons that it did not train.
    """

    def __init__(
        self,
        parameters: Mapping[str, Tensor],
        max_grad_norm: float,
        full_width: int,
        draw_neurons: Callable[[int], Neurons],
    ) -> None:
        super().__init__(parameters, max_grad_norm)
        self._full_width = full_width
        self._draw_neurons = draw_neurons
        self._neurons_f = torch.arange(0)
        """The place in the full FFN of each neuron that the current round trains."""

    def load(self, weights: Tensors, round_index: int = 0) -> None:
        parts = self._draw_neurons(round_index)
        self._neurons_f = torch.cat([torch.arange(part.start, part.stop) for part in parts])
        super().load({name: self._narrow(name, whole) for name, whole in weights.items()})

    def complete(self, update: Tensors) -> Tensors:
        return {name: self._widen(name, part.cpu()) for name, part in update.items()}

    def _narrow(self, name: str, whole: Tensor) -> Tensor:
        dimension = matformer_prefix_dim(name)
        return whole if dimension is None else whole.index_select(dimension, self._neurons_f)

    def _widen(self, name: str, part: Tensor) -> Tensor:
        if (dimension := matformer_prefix_dim(name)) is None:
            return part
        shape = (*part.shape[:dimension], self._full_width, *part.shape[dimension + 1 :])
        return part.new_zeros(shape).index_copy_(dimension, self._neurons_f, part)


def _move_all(tables: Iterable[dict[str, Tensor]], device: torch.device) -> None:
    for table in tables:
        for name in table:
            table[name] = table[name].to(device)


def _without_idle_experts(gradients: Tensors) -> Tensors:
    """Drop the gradients of experts that got no token: stale momentum would move them."""
    experts = [name for name in gradients if _EXPERT in name]
    if not experts:
        return gradients
    are_busy = torch.stack([gradients[name].any() for name in experts]).tolist()
    idle = {name for name, is_busy in zip(experts, are_busy, strict=True) if not is_busy}
    return {name: gradient for name, gradient in gradients.items() if name not in idle}


def compute_clip_scale(tensors: Tensors, max_norm: float) -> float:
    """Return the factor that clips the global norm to `max_norm` (0: no clipping).

    Raises LossDiverged for a non-finite norm, before it can reach an update.
    """
    norms = torch.stack([torch.linalg.vector_norm(tensor) for tensor in tensors.values()])
    norm = float(torch.linalg.vector_norm(norms))
    if not math.isfinite(norm):
        raise LossDiverged(f"the gradient's norm is {norm}", "lower the learning rate")
    return min(1.0, max_norm / norm) if max_norm > 0 and norm > 0 else 1.0
