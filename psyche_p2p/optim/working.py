"""The working copy: the weights on a trainer's device, and its local Muon steps within one round.

For each local step, with the clipped gradient g and a momentum m that begins each round at zero:

    m = beta * m + (1 - beta) * g
    w -= lr * gain * muon((1 - beta) * g + beta * m)

The round's update is the sum of these steps, in units of lr. Small tensors add it up as they go,
and step together, since launching a kernel for each would take longer than the arithmetic. Large
matrices save memory instead: their sum is (w at the start - w) / lr, and m may be in bf16.

With overlap, `pause` ends a round's early steps, and `rebase` goes on from them (`muloco.py`).
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from psyche_p2p.common.errors import LossDiverged
from psyche_p2p.model.nn.precision import may_use_bfloat16
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.memory import is_large_matrix
from psyche_p2p.model.spec.tiers import Neurons, matformer_prefix_dim
from psyche_p2p.optim.muloco import KEPT_EARLY
from psyche_p2p.optim.muon import muon_step_
from psyche_p2p.optim.optimizer import Tensors

MOMENTUM = 0.85
_EXPERT = ".experts."
_MIN_LARGE_RATE = 1e-6
"""The least learning rate of a large matrix's local steps; the outer step keeps the round's rate.

The rounding of fp32 weights is about 1% of such a step, and would drown much shorter ones.
"""


@dataclass(frozen=True, slots=True)
class EarlySteps:
    """What a round's early steps leave for the rebase, which empties both tables."""

    sums: dict[str, Tensor]
    """In bf16, whose error is far below an update's own rounding. With a GPU's momentum, the two
    tables then take no more of the host's memory than the predicted weights did.
    """
    momentum: dict[str, Tensor]

    def move_to_host(self) -> None:
        """Free the device for other work."""
        for table in (self.sums, self.momentum):
            for name, tensor in table.items():
                table[name] = tensor.cpu()


class WorkingCopy:
    """A model's parameters, which each round overwrites with the replicated weights."""

    def __init__(
        self,
        parameters: Mapping[str, Tensor],
        max_grad_norm: float,
        *,
        has_suffix_gate: bool = False,
    ) -> None:
        self._parameters = parameters
        self._max_grad_norm = max_grad_norm
        self._has_suffix_gate = has_suffix_gate
        self._large = {name for name, p in parameters.items() if is_large_matrix(name, p.shape)}
        self._momentum: dict[str, Tensor] = {}
        self._sums: dict[str, Tensor] = {}
        """For the small tensors, the sum of the steps since `load`."""
        self.start: Tensors = {}
        """The weights that `load` was given, and not a copy: `sum_steps` reads them again."""
        self.dtype = torch.float32
        """The dtype for orthogonalization, which is that of the forward and backward passes."""
        self.offloads_momentum = False
        """True to keep the large matrices' momentum in host memory, which changes no result."""

    @torch.no_grad()
    def load(self, weights: Tensors, round_index: int = 0) -> None:  # noqa: ARG002 - for helpers
        """Begin a round at these weights, without momentum."""
        self.release()
        self.start = weights
        for name, parameter in self._parameters.items():
            parameter.copy_(self._narrow(name, weights[name]))

    def release(self) -> None:
        """Let go of all tensors but the parameters."""
        self.start = {}
        self._momentum = {}
        self._sums = {}
        for parameter in self._parameters.values():
            parameter.grad = None

    @contextmanager
    def parked(self, copy_to_host: Callable[[Tensors], dict[str, Tensor]]) -> Iterator[None]:
        """Keep an unfinished round on the host, while another one uses the model.

        The model must have the same shapes afterwards.
        """
        gradients = {name: p.grad for name, p in self._parameters.items() if p.grad is not None}
        for parameter in self._parameters.values():
            parameter.grad = None
        tables = (gradients, self._momentum, self._sums)
        devices = [{name: tensor.device for name, tensor in table.items()} for table in tables]
        for table in tables:
            table.update(copy_to_host(table))
        weights = copy_to_host(self._list_weights())
        yield
        for name, weight in self._list_weights().items():
            weight.grad = None
            weight.detach().copy_(weights.pop(name))
        for table, places in zip(tables, devices, strict=True):
            for name, device in places.items():
                table[name] = table[name].to(device, copy=True)  # it may be in a file
        for name, gradient in gradients.items():
            self._parameters[name].grad = gradient

    def descend(
        self, gradients: Tensors, token_counts_v: Tensor, learning_rate: float, gain: float = 1.0
    ) -> None:
        """Take a local step. The gradients are overwritten."""
        scale = compute_clip_scale(gradients, self._max_grad_norm)
        self.descend_scaled(gradients, scale, token_counts_v, learning_rate, gain)

    @torch.no_grad()
    def descend_scaled(
        self, gradients: Tensors, scale: float, counts_v: Tensor, learning_rate: float, gain: float
    ) -> None:
        """Take a local step in these tensors, with the gradients clipped by `scale`."""
        steps = _without_idle_experts(gradients)
        large = {name: step for name, step in steps.items() if name in self._large}
        small = [name for name in steps if name not in large]
        small_steps = [steps[name] for name in small]
        for name in steps:
            if name not in self._momentum:
                self._allocate(name, self.dtype)

        # In place throughout: the gradient's memory becomes Nesterov's blend, then the step.
        if small:
            _blend_(small_steps, [self._momentum[name] for name in small], scale)
        for name, step in large.items():  # one at a time, since each may need a copy in fp32
            _blend_stored_(step, self._momentum[name], scale)
        muon_step_(steps, counts_v, self.dtype, self._has_suffix_gate)
        if small:
            torch._foreach_mul_(small_steps, gain)
            torch._foreach_add_([self._sums[name] for name in small], small_steps)
            weights = [self._parameters[name] for name in small]
            torch._foreach_sub_(weights, small_steps, alpha=learning_rate)
        for name, step in large.items():
            self._parameters[name].sub_(step, alpha=gain * max(learning_rate, _MIN_LARGE_RATE))

    @torch.no_grad()
    def sum_steps(self, learning_rate: float) -> Tensors:
        """End the round, and return the sum of its steps, in units of their learning rate."""
        start = self.start
        sums = self._sums
        self.release()  # the large sums take the memory of the gradients
        for name, parameter in self._parameters.items():
            if name in self._large:
                before = torch.empty_like(parameter).copy_(self._narrow(name, start[name]))
                sums[name] = before.sub_(parameter).div_(max(learning_rate, _MIN_LARGE_RATE))
        return sums

    def pause(self, learning_rate: float) -> EarlySteps:
        """End a round's early steps, and let go of the weights at which they began."""
        momentum = self._momentum
        sums = dict(self.sum_steps(learning_rate))
        # One at a time, so that each is freed before the next is copied.
        return EarlySteps({name: sums.pop(name).bfloat16() for name in momentum}, momentum)

    @torch.no_grad()
    def rebase(self, early: EarlySteps, learning_rate: float) -> None:
        """After `load` of the true weights, add a part of the early steps, and their momentum."""
        for name in list(early.sums):
            parameter = self._parameters[name]
            steps = early.sums.pop(name).to(parameter.device).float().mul_(KEPT_EARLY)
            momentum = early.momentum.pop(name)
            self._allocate(name, momentum.dtype)
            self._momentum[name].copy_(momentum)
            if name in self._large:
                parameter.sub_(steps, alpha=max(learning_rate, _MIN_LARGE_RATE))
            else:
                parameter.sub_(steps, alpha=learning_rate)
                self._sums[name].copy_(steps)

    def complete(self, update: Tensors) -> Tensors:
        """Return a gradient or a sum of steps in the shapes of the replicated weights.

        Here the shapes are the same already; helpers and ranks override this.
        """
        return update

    def _narrow(self, name: str, whole: Tensor) -> Tensor:  # noqa: ARG002 - for helpers
        """Return the part of a replicated tensor that this copy trains."""
        return whole

    def _list_weights(self) -> Tensors:
        """Return the tensors that `load` overwrites."""
        return self._parameters

    def _allocate(self, name: str, dtype: torch.dtype) -> None:
        """Create a tensor's buffers, for steps that are orthogonalized in `dtype`."""
        parameter = self._parameters[name]
        if name not in self._large:
            self._momentum[name], self._sums[name] = parameter.new_zeros(2, *parameter.shape)
            return
        # A GPU's memory plan has no room for more, even when an audit computes in fp32.
        if parameter.is_cuda and may_use_bfloat16(self._parameters.values()):
            dtype = torch.bfloat16
        device = "cpu" if self.offloads_momentum else parameter.device
        self._momentum[name] = torch.zeros(parameter.shape, dtype=dtype, device=device)


class HelperCopy(WorkingCopy):
    """Helper mode: each round trains another block of the FFN neurons, and freezes the rest.

    A helper holds the full replicated state in host memory, so to other peers it is a holder of
    tier 0 whose updates are zero on the neurons that it did not train.
    """

    def __init__(
        self, model: Transformer, max_grad_norm: float, draw_neurons: Callable[[int], Neurons]
    ) -> None:
        super().__init__(dict(model.named_parameters()), max_grad_norm)
        self._model = model
        self._full_width = model.config.intermediate_size
        self._draw_neurons = draw_neurons
        self._neurons_f = torch.arange(0)
        """The place in the full FFN of each neuron that the current round trains."""

    def load(self, weights: Tensors, round_index: int = 0) -> None:
        parts = self._draw_neurons(round_index)
        self._neurons_f = torch.cat([torch.arange(part.start, part.stop) for part in parts])
        all_f = torch.arange(self._full_width)
        self._model.load_frozen(weights, all_f[~torch.isin(all_f, self._neurons_f)])
        super().load(weights)

    def complete(self, update: Tensors) -> Tensors:
        return {name: self._widen(name, part.cpu()) for name, part in update.items()}

    def _narrow(self, name: str, whole: Tensor) -> Tensor:
        dimension = matformer_prefix_dim(name)
        return whole if dimension is None else whole.index_select(dimension, self._neurons_f)

    def _list_weights(self) -> Tensors:
        return {**self._parameters, **self._model.frozen_weights()}

    def _widen(self, name: str, part: Tensor) -> Tensor:
        if (dimension := matformer_prefix_dim(name)) is None:
            return part
        shape = (*part.shape[:dimension], self._full_width, *part.shape[dimension + 1 :])
        return part.new_zeros(shape).index_copy_(dimension, self._neurons_f, part)


def _blend_(gradients: list[Tensor], momenta: list[Tensor], scale: float) -> None:
    """Add the scaled gradients to the momenta, and overwrite them with Nesterov's blend."""
    torch._foreach_mul_(gradients, scale)
    torch._foreach_lerp_(momenta, gradients, 1 - MOMENTUM)
    torch._foreach_lerp_(gradients, momenta, MOMENTUM)


def _blend_stored_(gradient: Tensor, stored: Tensor, scale: float) -> None:
    """Do `_blend_` in fp32 on the device, for a momentum that may be in bf16 or on the host."""
    momentum = stored.to(gradient.device).float()
    _blend_([gradient], [momentum], scale)
    stored.copy_(momentum.to(stored.dtype))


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
    norms = torch.stack(torch._foreach_norm(list(tensors.values())))
    norm = float(torch.linalg.vector_norm(norms))
    if not math.isfinite(norm):
        raise LossDiverged(f"the gradient's norm is {norm}", "lower the learning rate")
    return min(1.0, max_norm / norm) if max_norm > 0 and norm > 0 else 1.0
