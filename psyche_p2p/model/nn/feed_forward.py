"""The MatFormer FFN, and the views that select its neurons for a forward pass.

`PrefixView` is a tier: it narrows the full matrices, so backward leaves exact zeros in the suffix.
`GatedView` also scales the neurons beyond a smaller prefix by a suffix gate. A closed gate computes
only the prefix; an open one gives the whole layer. A gate belongs to a round of a run, and applies
whenever the model runs at a tier wider than the prefix: in training, distillation and evaluation.
It is not a parameter and is in no root; a checkpoint stores it in config.json.
`LearnedGateFeedForward` also scales those neurons by a scalar that is a parameter.

In a helper's FFN only the first neurons are parameters. The others are bf16 buffers, which pass
gradients on to their inputs, but get none themselves (after arXiv 2509.22418).

Shape suffixes: b batch, t position, d hidden, f FFN neuron.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator.state.schedule import compute_gate_openness
from psyche_p2p.model.nn.quantized import product_type
from psyche_p2p.model.spec.tiers import tier_width


def relu_squared(x: Tensor) -> Tensor:
    """max(x, 0) squared (Primer, arXiv 2109.08668)."""
    return F.relu(x).square()


Activation = Callable[[Tensor], Tensor]
ACTIVATIONS: dict[str, Activation] = {
    "silu": F.silu,
    "relu_squared": relu_squared,
}


class FeedForward(nn.Module):
    """Gated FFN, `down(act(gate(x)) * up(x))`, over the neurons that this model holds."""

    def __init__(self, hidden_size: int, width: int, activate: Activation, *, bias: bool) -> None:
        super().__init__()
        self.width = width
        self.gate_proj = nn.Linear(hidden_size, width, bias=bias)
        self.up_proj = nn.Linear(hidden_size, width, bias=bias)
        self.down_proj = nn.Linear(width, hidden_size, bias=bias)
        self.register_buffer("frozen_3fd", None, persistent=False)
        self.frozen_3fd: Tensor | None = None
        """A helper's frozen neurons in `gate_proj`, `up_proj` and the transposed `down_proj`."""
        self._activate = activate
        self._has_bias = bias

    def resize(self, width: int, trained: int) -> None:
        """Hold `width` uninitialized neurons, of which all but the first `trained` are frozen."""
        self.width = width
        self.zero_grad()
        hidden = self.gate_proj.in_features
        # The parameters stay the same objects, which working copies and compiled graphs refer to.
        allocate = self.gate_proj.weight.new_empty
        self.gate_proj.weight.data = allocate(trained, hidden)
        self.up_proj.weight.data = allocate(trained, hidden)
        self.down_proj.weight.data = allocate(hidden, trained)
        frozen = width - trained
        self.frozen_3fd = allocate(3, frozen, hidden, dtype=torch.bfloat16) if frozen else None

    def forward(self, x_btd: Tensor, view: FfnView) -> Tensor:
        """Apply the neurons that `view` selects."""
        return view.run(self, x_btd)

    def run_all(self, x_btd: Tensor) -> Tensor:
        """Apply all neurons that are not frozen."""
        h_btf = self._combine(self.gate_proj(x_btd), self.up_proj(x_btd), 0)
        out_btd: Tensor = self.down_proj(h_btf)
        return out_btd

    def run_neurons(self, x_btd: Tensor, start: int, count: int) -> Tensor:
        """Apply only the neurons `start` to `start + count`."""
        if self._has_bias:
            raise ModelError(
                "a network with biases has no tiers", "set model.bias = false to run part of it"
            )
        gate_fd = self.gate_proj.weight.narrow(0, start, count)
        up_fd = self.up_proj.weight.narrow(0, start, count)
        h_btf = self._combine(F.linear(x_btd, gate_fd), F.linear(x_btd, up_fd), start)
        return F.linear(h_btf, self.down_proj.weight.narrow(1, start, count))

    def run_prefix(self, x_btd: Tensor, width: int) -> Tensor:
        """Apply the first `width` neurons, frozen or not."""
        trained = self.width if self.frozen_3fd is None else len(self.gate_proj.weight)
        if width < trained:
            return self.run_neurons(x_btd, 0, width)
        if self.frozen_3fd is None:
            return self.run_all(x_btd)
        frozen_3fd = self.frozen_3fd[:, : width - trained].to(product_type(x_btd))
        gate_fd, up_fd, down_fd = frozen_3fd.unbind()
        h_btf = self._combine(F.linear(x_btd, gate_fd), F.linear(x_btd, up_fd), trained)
        return self.run_all(x_btd) + h_btf @ down_fd

    def _combine(self, gate_btf: Tensor, up_btf: Tensor, _start: int) -> Tensor:
        return self._activate(gate_btf) * up_btf


class LearnedGateFeedForward(FeedForward):
    """An FFN whose neurons beyond `prefix_width` are scaled by one learnable scalar."""

    def __init__(
        self, hidden_size: int, width: int, activate: Activation, prefix_width: int
    ) -> None:
        super().__init__(hidden_size, width, activate, bias=False)
        self.suffix_scale = nn.Parameter(torch.ones(1))
        self._prefix_width = prefix_width

    def _combine(self, gate_btf: Tensor, up_btf: Tensor, start: int) -> Tensor:
        neurons_f = torch.arange(start, start + up_btf.shape[-1], device=up_btf.device)
        scales_f = torch.where(neurons_f < self._prefix_width, 1, self.suffix_scale)
        return super()._combine(gate_btf, up_btf, start) * scales_f.to(up_btf.dtype)


@dataclass(frozen=True, slots=True)
class PrefixView:
    """A tier: the first `width` neurons of every FFN."""

    width: int

    def run(self, ffn: FeedForward, x_btd: Tensor) -> Tensor:
        return ffn.run_prefix(x_btd, self.width)


@dataclass(frozen=True, slots=True)
class SuffixGate:
    """A scale from 0 to 1 on the output of the FFN neurons beyond `prefix_width`."""

    prefix_width: int
    openness: float

    def __post_init__(self) -> None:
        if self.prefix_width < 1 or not 0 <= self.openness <= 1:
            raise ModelError(
                f"invalid suffix gate: prefix width {self.prefix_width}, openness {self.openness}",
                "choose from 0 (closed) to 1 (open)",
            )


@dataclass(frozen=True, slots=True)
class GatedView:
    """The first `width` neurons of every FFN, scaled by the gate beyond its prefix."""

    width: int
    gate: SuffixGate

    def run(self, ffn: FeedForward, x_btd: Tensor) -> Tensor:
        begin = self.gate.prefix_width
        prefix_btd = ffn.run_neurons(x_btd, 0, begin)
        suffix_btd = ffn.run_neurons(x_btd, begin, self.width - begin)
        return prefix_btd + self.gate.openness * suffix_btd


FfnView = PrefixView | GatedView
"""The selection of FFN neurons for one forward pass."""


def gated_view(width: int, gate: SuffixGate | None) -> FfnView:
    """Return the view of a tier of this width under a gate; tiers within its prefix ignore it."""
    if gate is None or gate.openness == 1 or width <= gate.prefix_width:
        return PrefixView(width)
    if gate.openness == 0:
        return PrefixView(gate.prefix_width)
    return GatedView(width, gate)


def fold_gate(state: Mapping[str, Tensor], gate: SuffixGate | None) -> dict[str, Tensor]:
    """Fold a suffix gate into `down_proj`, giving weights that compute the same without it."""
    folded = dict(state)
    for name, tensor in state.items():
        if gate is not None and name.endswith(".down_proj.weight"):
            folded[name] = tensor.detach().clone()
            folded[name][:, gate.prefix_width :] *= gate.openness
    return folded


def compute_gate(config: RunConfig, round_index: int) -> SuffixGate | None:
    """Return a round's suffix gate, or None if it is disabled or fully open."""
    openness = compute_gate_openness(config.distillation, round_index)
    if openness == 1:
        return None
    prefix_tier = Tier(config.distillation.suffix_gate.prefix_tier)
    return SuffixGate(tier_width(config.model, prefix_tier), openness)
