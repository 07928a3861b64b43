"""LoRA modules: a frozen, optionally quantized base model whose only parameters are adapters."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from torch import Tensor, nn

from psyche_p2p.config import ModelConfig
from psyche_p2p.model.nn.quantized import QuantizedLinear
from psyche_p2p.model.nn.transformer import Transformer, empty_model, require_state
from psyche_p2p.model.spec.lora import (
    BasePrecision,
    is_adapted,
    is_experts,
    is_token_table,
    without_adapter,
)
from psyche_p2p.model.spec.schema import parameter_shapes

ReadTensor = Callable[[str], Tensor]
"""A function that reads a base model tensor by name, in any dtype."""


class LoRALinear(nn.Module):
    """A frozen linear layer plus a low-rank update: `W x + scale * B A x + bias`."""

    bias: Tensor | None

    def __init__(self, frozen: QuantizedLinear, bias: Tensor | None, a: Tensor, b: Tensor) -> None:
        super().__init__()
        self.frozen = frozen
        self.register_buffer("bias", bias, persistent=False)
        self.lora_A = _linear(a)
        self.lora_B = _linear(b)
        self.scale = 1.0
        self.is_active = True
        """False while the model serves as its own reference, without adapters."""

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.frozen(x)
        if self.is_active:
            out = out + self.lora_B(self.scale * self.lora_A(x))
        return out if self.bias is None else out + self.bias


class FrozenExperts(nn.Module):
    """The routed experts of a transformers MoE layer, each quantized by itself.

    Shape suffixes: n token, d hidden, k selected expert.
    """

    def __init__(self, activate: nn.Module) -> None:
        super().__init__()
        self.act_fn = activate
        self.gate_up_proj = nn.ModuleList()
        self.down_proj = nn.ModuleList()

    def forward(self, x_nd: Tensor, chosen_nk: Tensor, shares_nk: Tensor) -> Tensor:
        chosen = chosen_nk.flatten()
        out_nd = torch.zeros_like(x_nd)
        counts = torch.bincount(chosen, minlength=len(self.down_proj)).tolist()
        # For each expert, the places in `chosen` that name it.
        groups = torch.split(chosen.argsort(stable=True), counts)
        for gate_up, down, places in zip(self.gate_up_proj, self.down_proj, groups, strict=True):
            if len(places):  # a token occurs once, so that a GPU adds in a fixed order
                rows = places // chosen_nk.shape[1]
                gate, up = gate_up(x_nd[rows]).chunk(2, dim=-1)
                expert_nd = down(self.act_fn(gate) * up) * shares_nk.flatten()[places, None]
                out_nd.index_add_(0, rows, expert_nd.to(out_nd.dtype))
        return out_nd


def adapted_model(
    config: ModelConfig,
    adapters: Mapping[str, Tensor],
    read: ReadTensor | None,
    precision: BasePrecision = BasePrecision.FLOAT32,
    device: torch.device | None = None,
) -> Transformer:
    """Build a LoRA model. Without `read` its base is on the meta device and it cannot run."""
    require_state(parameter_shapes(config), adapters)
    model = empty_model(config)
    for name, shape in parameter_shapes(without_adapter(config)).items():
        path, _, kind = name.rpartition(".")
        value = torch.empty(shape, device="meta") if read is None else read(name).to(device)
        layer = model.get_submodule(path)
        if is_adapted(name, shape):
            factors = [adapters[f"{path}.lora_{factor}.weight"].to(device) for factor in "AB"]
            bias = dict(layer.named_buffers()).get("bias")  # already frozen: names are sorted
            adapted = LoRALinear(QuantizedLinear(value.float(), precision), bias, *factors)
            adapted.scale = _find_scale(config)
            model.set_submodule(path, adapted)
        elif is_experts(name):
            if not isinstance(layer, FrozenExperts):
                layer = FrozenExperts(layer.get_submodule("act_fn"))
                model.set_submodule(path, layer)
            getattr(layer, kind).extend(QuantizedLinear(part.float(), precision) for part in value)
        else:
            stored = precision if is_token_table(name) else BasePrecision.FLOAT32
            _freeze(layer, kind, value, stored)
    return model if read is None else model.to(device)


def _find_scale(config: ModelConfig) -> float:
    """Return the LoRA scale, alpha / rank."""
    return config.lora.alpha / config.lora.rank


def _linear(weight_oi: Tensor) -> nn.Linear:
    layer = nn.Linear(weight_oi.shape[1], weight_oi.shape[0], bias=False, device="meta")
    layer.weight = nn.Parameter(weight_oi)
    return layer


def _freeze(layer: nn.Module, kind: str, value: Tensor, precision: BasePrecision) -> None:
    """Replace a parameter by a buffer; an embedding stored in bf16 still outputs float32."""
    if precision is not BasePrecision.FLOAT32:
        value = value.to(torch.bfloat16)
        layer.register_forward_hook(lambda _layer, _inputs, out: out.float())
    else:
        value = value.float()
    delattr(layer, kind)
    layer.register_buffer(kind, value, persistent=False)
