"""LoRA modules: a frozen, optionally quantized base model whose only parameters are adapters."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.config import ModelConfig
from psyche_p2p.model.nn.quantized import Matrix, OffloadedLinear, QuantizedLinear, quantize
from psyche_p2p.model.nn.transformer import (
    Transformer,
    empty_model,
    recompute_activations,
    require_state,
)
from psyche_p2p.model.spec.lora import (
    BaseForm,
    BasePrecision,
    is_adapted,
    is_experts,
    is_token_table,
    without_adapter,
)
from psyche_p2p.model.spec.schema import parameter_shapes

ReadTensor = Callable[[str], Tensor]
"""A function that reads a base model tensor by name, in any dtype."""
IN_FLOAT32 = BaseForm(BasePrecision.FLOAT32, recomputes=False)
_TABLE_DTYPES = {BasePrecision.FLOAT32: torch.float32, BasePrecision.BFLOAT16: torch.bfloat16}
"""With any other precision, the token tables keep the checkpoint's dtype."""


class MappedWeights(NamedTuple):
    """The tensors of a base model that are views of mapped files, by name."""

    matrices: Mapping[str, Sequence[Matrix]]
    """One for a linear layer, or one for each expert."""
    tables: Mapping[str, Tensor]


NOTHING_MAPPED = MappedWeights({}, {})


class LoRALinear(nn.Module):
    """A frozen linear layer plus a low-rank update: `W x + scale * B A x + bias`."""

    bias: Tensor | None

    def __init__(self, frozen: nn.Module, bias: Tensor | None, a: Tensor, b: Tensor) -> None:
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
    read: ReadTensor,
    form: BaseForm = IN_FLOAT32,
    device: torch.device | None = None,
    mapped: MappedWeights = NOTHING_MAPPED,
) -> Transformer:
    """Build a LoRA model on a device, reading its base one tensor at a time.

    `mapped` must have all that `form` offloads. What it lacks is read, and quantized here.
    """
    require_state(parameter_shapes(config), adapters)
    model = empty_model(config)

    def load(name: str) -> Tensor:
        return read(name).to(device)

    def freeze_matrices(name: str) -> list[nn.Module]:
        """Return the layer of a matrix, or one for each of its experts."""
        if form.is_offloaded(config, name):
            return [OffloadedLinear(matrix) for matrix in mapped.matrices[name]]
        if name in mapped.matrices:
            return [QuantizedLinear(_copy_to(matrix, device)) for matrix in mapped.matrices[name]]
        weights = load(name).unbind() if is_experts(name) else [load(name)]
        return [QuantizedLinear(quantize(weight, form.precision)) for weight in weights]

    for name, shape in parameter_shapes(without_adapter(config)).items():
        path, _, kind = name.rpartition(".")
        layer = model.get_submodule(path)
        if is_adapted(name, shape):
            factors = [adapters[f"{path}.lora_{factor}.weight"].to(device) for factor in "AB"]
            bias = dict(layer.named_buffers()).get("bias")  # already frozen: names are sorted
            (frozen,) = freeze_matrices(name)
            adapted = LoRALinear(frozen, bias, *factors)
            adapted.scale = _find_scale(config)
            model.set_submodule(path, adapted)
        elif is_experts(name):
            if not isinstance(layer, FrozenExperts):
                layer = FrozenExperts(layer.get_submodule("act_fn"))
                model.set_submodule(path, layer)
            getattr(layer, kind).extend(freeze_matrices(name))
        elif name in mapped.tables:
            _freeze_table(layer, mapped.tables[name], is_offloaded=True)
        elif is_token_table(name):
            dtype = _TABLE_DTYPES.get(form.precision)
            _freeze_table(layer, load(name).to(dtype), is_offloaded=False)
        else:
            delattr(layer, kind)
            layer.register_buffer(kind, load(name).float(), persistent=False)
    if form.recomputes:
        recompute_activations(model)
    model.saves_on_host = form.saves_on_host
    return model.to(device)


def _copy_to(matrix: Matrix, device: torch.device | None) -> Matrix:
    """Copy a mapped matrix of one part, so that it no longer depends on its file."""
    (codes,) = matrix.codes
    scales = None if matrix.scales is None else matrix.scales.to(device, copy=True)
    return Matrix((codes.to(device, copy=True),), scales, matrix.shape)


def _find_scale(config: ModelConfig) -> float:
    """Return the LoRA scale, alpha / rank."""
    return config.lora.alpha / config.lora.rank


def _linear(weight_oi: Tensor) -> nn.Linear:
    layer = nn.Linear(weight_oi.shape[1], weight_oi.shape[0], bias=False, device="meta")
    layer.weight = nn.Parameter(weight_oi)
    return layer


def _freeze_table(layer: nn.Module, table_vd: Tensor, *, is_offloaded: bool) -> None:
    """Replace the parameter of an embedding or of the LM head by a frozen tensor."""
    del layer.weight
    if is_offloaded:  # not a buffer, which `Module.to` would move
        layer.weight = table_vd
    else:
        layer.register_buffer("weight", table_vd, persistent=False)
    if isinstance(layer, nn.Embedding):
        # A proxy, since a cycle would keep the table in memory after its last use.
        proxy: Any = weakref.proxy(layer)
        proxy.forward = partial(_look_up, proxy)


def _look_up(embedding: nn.Embedding, ids: Tensor) -> Tensor:
    """Look up tokens where the table is, and return float32 rows on the tokens' device."""
    table_vd = embedding.weight
    rows = F.embedding(ids.to(table_vd.device), table_vd).to(ids.device).float()
    # Gemma scales the rows. transformers would round that product to the table's dtype.
    scale = getattr(embedding, "embed_scale", None)
    return rows if scale is None else rows * scale
