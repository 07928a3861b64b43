"""LoRA modules: a frozen, optionally quantized base model whose only parameters are adapters."""

import copy
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.config import ModelConfig
from psyche_p2p.config.pretrained import Role
from psyche_p2p.model.nn.quantized import (
    FrozenWeight,
    Matrix,
    OffloadedLinear,
    QuantizedLinear,
    multiply,
    quantize,
)
from psyche_p2p.model.nn.transformer import (
    Transformer,
    empty_model,
    recompute_activations,
    require_state,
)
from psyche_p2p.model.spec.lora import (
    BaseForm,
    BasePrecision,
    find_role,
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

    def __init__(
        self, frozen: Any, bias: Tensor | None, a: Tensor, b: Tensor, *, is_transposed: bool = False
    ) -> None:
        super().__init__()
        self.frozen = frozen
        self._is_transposed = is_transposed
        self.register_buffer("bias", bias, persistent=False)
        self.lora_A = _linear(a)
        self.lora_B = _linear(b)
        self.scale = 1.0
        self.is_active = True
        """False while the model serves as its own reference, without adapters."""

    @property
    def weight(self) -> FrozenWeight:
        """The frozen matrix, whose dtype some models ask for."""
        return FrozenWeight([self.frozen], self.frozen.matrix.shape, self.lora_A.weight)

    def forward(self, x: Tensor) -> Tensor:
        if self._is_transposed:
            out = multiply(x, self.frozen.matrix, transposes=False)
        else:
            out = self.frozen(x)
        if self.is_active:
            out = out + self.lora_B(self.scale * self.lora_A(x))
        return out if self.bias is None else out + self.bias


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
    shapes = parameter_shapes(without_adapter(config))

    def load(name: str) -> Tensor:
        return read(name).to(device)

    def freeze_matrices(name: str) -> list[nn.Module]:
        """Return the layer of a matrix, or one for each of its experts."""
        if form.is_offloaded(config, name):
            return [OffloadedLinear(matrix) for matrix in mapped.matrices[name]]
        if name in mapped.matrices:
            return [QuantizedLinear(_copy_to(matrix, device)) for matrix in mapped.matrices[name]]
        weights = load(name).unbind() if len(shapes[name]) == 3 else [load(name)]
        return [QuantizedLinear(quantize(weight, form.precision)) for weight in weights]

    for name, shape in shapes.items():
        path, _, kind = name.rpartition(".")
        layer = model.get_submodule(path)
        role = find_role(config, name)
        if role in (Role.LINEAR, Role.TRANSPOSED):
            factors = [adapters[f"{path}.lora_{factor}.weight"].to(device) for factor in "AB"]
            bias = dict(layer.named_buffers()).get("bias")  # already frozen: names are sorted
            (frozen,) = freeze_matrices(name)
            adapted = LoRALinear(frozen, bias, *factors, is_transposed=role is Role.TRANSPOSED)
            adapted.scale = _find_scale(config)
            model.set_submodule(path, adapted)
        elif role is Role.FROZEN:
            matrices = nn.ModuleList(freeze_matrices(name))
            layer.add_module(f"frozen_{kind}", matrices)
            delattr(layer, kind)
            setattr(layer, kind, FrozenWeight(list(matrices), shape, torch.empty(0, device=device)))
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
        # A weak reference, since a cycle would keep the table in memory after its last use.
        vars(layer)["forward"] = partial(_look_up, weakref.ref(layer))


def _look_up(reference: Callable[[], Any], ids: Tensor) -> Tensor:
    """Look up tokens where the table is, and return float32 rows on the tokens' device."""
    embedding = reference()
    table_vd = embedding.weight
    rows = F.embedding(ids.to(table_vd.device), table_vd).to(ids.device).float()
    if type(embedding).forward is nn.Embedding.forward:
        return rows
    # Its own code goes on to scale the rows, so it gets a table of just these, in float32.
    narrowed = copy.copy(embedding)
    vars(narrowed).update(weight=rows.flatten(0, -2), padding_idx=None)
    places = torch.arange(ids.numel(), device=ids.device).view(ids.shape)
    scaled: Tensor = type(embedding).forward(narrowed, places)
    return scaled
