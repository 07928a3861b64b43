"""The feed-forward network, and which of its units a forward pass uses: a tier, a suffix gate.

A view decides that. `PrefixView` is a tier: narrow views of the full matrices, so that backward
leaves exact zeros in the suffix. `GatedView` is a tier of which the units behind a smaller prefix
count only in part. Closed, the gate is the prefix alone, and nothing of the suffix is computed;
open, it is the whole layer. A gate belongs to a round of a run, and a model that carries one
applies it wherever it runs at a tier wider than the prefix: training, teaching, evaluation. It is
no parameter and in no root; a checkpoint of a round notes it beside them.

Shape suffixes: b batch, t position, d hidden, f FFN unit.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.errors import ModelError


def relu_squared(x: Tensor) -> Tensor:
    """max(x, 0) squared (Primer, arXiv 2109.08668)."""
    return F.relu(x).square()


Activation = Callable[[Tensor], Tensor]
ACTIVATIONS: dict[str, Activation] = {
    "silu": F.silu,
    "relu_squared": relu_squared,
}


class FeedForward(nn.Module):
    """`down(act(gate(x)) * up(x))` over the FFN units this model holds."""

    def __init__(self, hidden_size: int, width: int, activate: Activation, *, bias: bool) -> None:
        super().__init__()
        self.width = width
        self.gate_proj = nn.Linear(hidden_size, width, bias=bias)
        self.up_proj = nn.Linear(hidden_size, width, bias=bias)
        self.down_proj = nn.Linear(width, hidden_size, bias=bias)
        self._activate = activate
        self._has_bias = bias

    def forward(self, x_btd: Tensor, view: FfnView) -> Tensor:
        """What these units say at a tier."""
        return view.run(self, x_btd)

    def run_all(self, x_btd: Tensor) -> Tensor:
        """The whole layer."""
        h_btf = self._activate(self.gate_proj(x_btd)) * self.up_proj(x_btd)
        out_btd: Tensor = self.down_proj(h_btf)
        return out_btd

    def run_units(self, x_btd: Tensor, start: int, count: int) -> Tensor:
        """The contribution of the units `start` to `start + count` alone."""
        if self._has_bias:
            raise ModelError(
                "a network with biases has no tiers", "set model.bias = false to run part of it"
            )
        gate_fd = self.gate_proj.weight.narrow(0, start, count)
        up_fd = self.up_proj.weight.narrow(0, start, count)
        h_btf = self._activate(F.linear(x_btd, gate_fd)) * F.linear(x_btd, up_fd)
        return F.linear(h_btf, self.down_proj.weight.narrow(1, start, count))


@dataclass(frozen=True, slots=True)
class PrefixView:
    """The first `width` units of every layer: what a tier is."""

    width: int

    def run(self, ffn: FeedForward, x_btd: Tensor) -> Tensor:
        if self.width == ffn.width:
            return ffn.run_all(x_btd)
        return ffn.run_units(x_btd, 0, self.width)


@dataclass(frozen=True, slots=True)
class SuffixGate:
    """How much the units behind the first `prefix_width` count: from 0 to 1."""

    prefix_width: int
    openness: float

    def __post_init__(self) -> None:
        if self.prefix_width < 1 or not 0 <= self.openness <= 1:
            raise ModelError(
                f"a suffix gate behind {self.prefix_width} units, open by {self.openness}, means "
                "nothing",
                "choose from 0 (closed) to 1 (open)",
            )


@dataclass(frozen=True, slots=True)
class GatedView:
    """The first `width` units of every layer, those behind the gate's prefix in part."""

    width: int
    gate: SuffixGate

    def run(self, ffn: FeedForward, x_btd: Tensor) -> Tensor:
        begin = self.gate.prefix_width
        prefix_btd = ffn.run_units(x_btd, 0, begin)
        suffix_btd = ffn.run_units(x_btd, begin, self.width - begin)
        return prefix_btd + self.gate.openness * suffix_btd


FfnView = PrefixView | GatedView
"""How one forward pass uses the FFN units of a layer."""


def gated_view(width: int, gate: SuffixGate | None) -> FfnView:
    """The view of a tier of this width behind a gate, which a narrow tier does not reach."""
    if gate is None or gate.openness == 1 or width <= gate.prefix_width:
        return PrefixView(width)
    if gate.openness == 0:
        return PrefixView(gate.prefix_width)
    return GatedView(width, gate)


def fold_gate(state: Mapping[str, Tensor], gate: SuffixGate | None) -> dict[str, Tensor]:
    """Parameters that compute without a gate what these compute with it."""
    folded = dict(state)
    for name, tensor in state.items():
        if gate is not None and name.endswith(".down_proj.weight"):
            folded[name] = tensor.detach().clone()
            folded[name][:, gate.prefix_width :] *= gate.openness
    return folded
