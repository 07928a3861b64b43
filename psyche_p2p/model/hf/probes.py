"""Probes: experiments that find out what a model of transformers does, whatever its family.

They need no checkpoint, so a joiner repeats them before it downloads one. Each weight is a window
into one short, fixed sequence of numbers, and a matmul uses only a few of a weight's columns. So a
model of any size takes little memory and time, and computes the same on every machine.

Shape suffixes: b sample, t position, d hidden, v vocabulary.
"""

import json
import math
import zlib
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from blake3 import blake3
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils._python_dispatch import TorchDispatchMode

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config.pretrained import EMBEDDING, HEAD, LAYERS, ListedTensor, Role, format_tensors
from psyche_p2p.model.hf.build import (
    Naming,
    build_model,
    find_decoder,
    find_naming,
    name_cache,
    set_tensor,
)

_MATMULS = (torch.ops.aten.mm.default, torch.ops.aten.bmm.default, torch.ops.aten.addmm.default)
_COLUMNS = 32
"""The least number of a weight's columns that a matmul uses."""
_OFFSETS = 1 << 16
_LEAST_LAYERS = 8
"""Enough for one period of the usual patterns, such as five local layers and a global one."""
_TOKENS = 64
_SHORT_TOKENS = 8
_PINNED_VALUES = 32
_ROUNDING = 1e-4
"""The relative difference up to which two results in float32 count as equal."""
_CACHED = 1e-3  # a recurrent layer decodes by another algorithm than it trains by
_HEAD_TOLERANCE = 0.01  # a teacher computes in bf16, and a GPU's experts are not deterministic
_DEFAULT_POSITIONS = 2048
_MAX_POSITIONS = 1 << 20


class HeadShape(NamedTuple):
    """What follows a model's LM head: `softcap * tanh(scale * logits / softcap)`."""

    scale: float
    softcap: float | None


@dataclass(slots=True)
class _Observation:
    """What a forward pass with gradients has shown."""

    hidden_1td: Tensor
    saved_floats: int = 0
    """The activations that autograd keeps for the backward pass."""
    experts_per_token: int = 0
    linear: set[nn.Module] = field(default_factory=set)
    """The modules that were called, and computed just a product with their weight."""


def probe_model(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's `[model]` for a plain config. Raises ModelError if a probe fails."""
    from transformers import __version__

    model = build_model(values)
    naming = find_naming(model)
    decoder = find_decoder(model)
    layers = model.get_submodule(naming.layers)
    is_tied = model.get_input_embeddings().weight is model.get_output_embeddings().weight
    shapes = _list_shapes(model, naming, is_tied=is_tied)
    if type(model.get_output_embeddings()).forward is not nn.Linear.forward:
        raise ModelError("its LM head is more than a linear layer")
    vocab_size, hidden_size = shapes[EMBEDDING if is_tied else HEAD]
    config = decoder.config
    positions = _read_size(config, "max_position_embeddings", _DEFAULT_POSITIONS)
    tokens_1t = (7 + 37 * torch.arange(min(_TOKENS, positions))[None]) % vocab_size
    sequence = _fill(model, naming, shapes)
    kinds = [_describe_kind(layer) for layer in layers]
    # Only the first layers run, among which is one of each kind.
    del layers[max(_LEAST_LAYERS, 1 + max(map(kinds.index, kinds))) :]
    with _SparseMatmuls(sequence), torch.no_grad():
        _require_causal(decoder, tokens_1t)
        head = probe_head(model)
        observed = _observe(decoder, layers, tokens_1t)
        width = _read_size(config, "intermediate_size", 4 * hidden_size)
        probes = {
            "transformers_version": __version__,
            "output": observed.hidden_1td[0].diagonal()[-_PINNED_VALUES:].tolist(),
            "logit_scale": head.scale,
            "logit_softcap": head.softcap or 0.0,
            "isolates_documents": _isolates_documents(decoder, tokens_1t),
            "has_cache": _has_cache(decoder, tokens_1t),
            "has_tiers": all(_has_gated_ffn(layer, width, hidden_size) for layer in layers),
            "fuses_attention": bool(model._supports_sdpa),
            "activations": observed.saved_floats // (len(layers) * tokens_1t.numel()),
            "experts_per_token": observed.experts_per_token,
        }
    found = _assign_roles(layers, observed)
    roles = {
        f"{LAYERS}{number}.{name}": found.get(f"{kinds.index(kind)}.{name}")
        for number, kind in enumerate(kinds)
        for name, _ in kind
    }
    tensors = [ListedTensor(name, shape, roles.get(name)) for name, shape in shapes.items()]
    heads = _read_size(config, "num_attention_heads", 1)
    kept = {**values, "architectures": [type(model).__name__]}
    if probes["has_tiers"]:
        kept["intermediate_size"] = width
    return {
        "architecture": "transformers",
        "vocab_size": vocab_size,
        "hidden_size": hidden_size,
        "intermediate_size": width,
        "num_layers": len(kinds),
        "num_attention_heads": heads,
        "num_key_value_heads": _read_size(config, "num_key_value_heads", heads),
        "max_seq_len": min(positions, _MAX_POSITIONS),
        "tie_word_embeddings": is_tied,
        "pretrained": {
            "config": json.dumps(kept, sort_keys=True),
            "tensors": format_tensors(tensors, len(kinds)),
            "layers_path": naming.layers,
            "probes": probes,
        },
    }


def _describe_kind(layer: nn.Module) -> list[tuple[str, torch.Size]]:
    return [(name, tensor.shape) for name, tensor in layer.state_dict().items()]


def _read_size(config: Any, key: str, default: int) -> int:
    """Return a size that only estimates use, and that some models lack or state for each layer."""
    try:
        size = getattr(config, key)
    except AttributeError, RuntimeError:  # the latter if the layers differ in it
        return default
    return size if type(size) is int and size > 0 else default


def _list_shapes(model: Any, naming: Naming, *, is_tied: bool) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the stored tensors of the decoder and the head, by canonical name."""
    shapes = {}
    seen: set[int] = set()
    for native, tensor in model.state_dict(keep_vars=True).items():
        name = naming.to_canonical(native)
        if name is None or (is_tied and name == HEAD):
            continue
        if id(tensor) in seen:
            raise ModelError(f"its layers share weights, such as {native}")
        if not tensor.is_floating_point():
            raise ModelError(f"it stores integers, such as {native}")
        seen.add(id(tensor))
        shapes[name] = tuple(tensor.shape)
    return shapes


def _fill(model: Any, naming: Naming, shapes: Mapping[str, tuple[int, ...]]) -> Tensor:
    """Give a model synthetic weights, and return the sequence of which its matrices are views."""
    count = _OFFSETS + max(map(sum, shapes.values()))
    stream = blake3(derive_key_context="psyche-p2p/v1/probe weights").digest(length=2 * count)
    # Uniform, with a variance of 4/3. The division is exact.
    sequence = torch.from_numpy(np.frombuffer(stream, "<i2").astype(np.float32) / (1 << 14))
    buffers = {naming.to_canonical(name) for name, _ in model.named_buffers()}  # such as masks
    for name, shape in {HEAD: shapes[EMBEDDING], **shapes}.items():
        if name in buffers:
            continue
        offset = zlib.crc32(name.encode()) % _OFFSETS
        weight = sequence.as_strided(shape, [1] * len(shape), offset)
        if len(shape) < 2:  # gains and biases
            weight = 0.5 + weight / 8
        # Experts are always frozen, so they must not keep their inputs for a backward pass.
        set_tensor(model, naming.to_native(name), nn.Parameter(weight, len(shape) < 3))
    return sequence


class _SparseMatmuls(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Multiplies by evenly spaced columns of a synthetic weight, and keeps the variance."""

    def __init__(self, sequence: Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._address = sequence.untyped_storage().data_ptr()

    def __torch_dispatch__(
        self, operator: Any, _types: Any, arguments: Sequence[Any] = (), named: Any = None
    ) -> Any:
        if operator not in _MATMULS or arguments[-1].untyped_storage().data_ptr() != self._address:
            return operator(*arguments, **named or {})
        *bias, x, weight = arguments
        step = max(1, x.shape[-1] // _COLUMNS)
        x = x[..., ::step]
        # In float64 the order of the sum does not show, which could change a router's choice.
        product = x.double() @ weight[..., ::step, :].double() / math.sqrt(x.shape[-1])
        return sum(bias, product.to(x.dtype))


def _run(decoder: Any, tokens_bt: Tensor, **options: Any) -> Tensor:
    hidden_btd: Tensor = decoder(input_ids=tokens_bt, use_cache=False, **options).last_hidden_state
    return hidden_btd


def _is_close(actual: Tensor, expected: Tensor, tolerance: float = _ROUNDING) -> bool:
    error = (actual.float() - expected.float()).abs().max()
    return bool(error <= tolerance * expected.abs().max())  # False for NaN


def _require_causal(decoder: Any, tokens_1t: Tensor) -> None:
    """Raise ModelError if a position's output depends on later tokens."""
    first, second, third = torch.split(tokens_1t, _SHORT_TOKENS, dim=1)[:3]
    hidden_2td = _run(decoder, torch.cat([first, second, first, third], dim=1).view(2, -1))
    if not hidden_2td.isfinite().all():
        raise ModelError("its output is not finite")
    if not _is_close(*hidden_2td[:, :_SHORT_TOKENS]):
        raise ModelError("it is not causal: its output at a position depends on later tokens")


def _isolates_documents(decoder: Any, tokens_1t: Tensor) -> bool:
    """Return whether a packed document whose positions begin again computes as it does alone."""
    first, second = torch.split(tokens_1t, _SHORT_TOKENS, dim=1)[:2]
    positions_1t = torch.arange(_SHORT_TOKENS).repeat(1, 2)
    try:
        packed_1td = _run(decoder, torch.cat([first, second], dim=1), position_ids=positions_1t)
    except TypeError, ValueError:  # it takes no positions, or refuses those of packed documents
        return False
    return _is_close(packed_1td[:, _SHORT_TOKENS:], _run(decoder, second))


def _has_cache(decoder: Any, tokens_1t: Tensor) -> bool:
    """Return whether a padded prompt can be cached, copied and continued, as rollouts are."""
    name = name_cache(decoder)
    tokens_2t = tokens_1t[0, : 2 * _SHORT_TOKENS].view(2, -1)
    mask_2t = (torch.arange(_SHORT_TOKENS) >= torch.tensor([[0], [2]])).long()
    positions_2t = (mask_2t.cumsum(1) - 1).clamp(min=0)
    rows = torch.tensor([0, 0, 1])
    prompt = {"attention_mask": mask_2t[:, :-1], "position_ids": positions_2t[:, :-1]}
    step = {"attention_mask": mask_2t[rows], "position_ids": positions_2t[rows, -1:]}
    try:
        cache = getattr(decoder(input_ids=tokens_2t[:, :-1], use_cache=True, **prompt), name)
        cache.reorder_cache(rows)
        out = decoder(input_ids=tokens_2t[rows, -1:], use_cache=True, **step, **{name: cache})
    except AttributeError, TypeError, ValueError, RuntimeError:
        return False
    return _is_close(out.last_hidden_state[2, -1], _run(decoder, tokens_2t[1:, 2:])[0, -1], _CACHED)


@torch.no_grad()
def probe_head(model: Any) -> HeadShape:
    """Find out how a model's logits follow from its final hidden states and its LM head.

    Losses apply the head themselves, to a chunk of positions at a time. So this compares what
    enters the head with the decoder's output, and sees what becomes of logits planted behind it.

    Raises:
        ModelError: The model does more than to scale and soft-cap its logits.
    """
    head = model.get_output_embeddings()
    tokens_1t = torch.tensor([[0, 1]], device=head.weight.device)
    planted_v = torch.linspace(-100, 100, head.out_features, device=tokens_1t.device)
    tiny = planted_v[0] = 2.0**-12  # no cap changes it
    huge = planted_v[1] = 2.0**30  # any cap does
    inputs: list[Tensor] = []

    def plant(_head: Any, arguments: tuple[Tensor], logits_btv: Tensor) -> Tensor:
        inputs.append(arguments[0].float().cpu())  # Apple's GPUs have no float64
        return planted_v.expand_as(logits_btv).clone()

    with head.register_forward_hook(plant):
        logits_v = model(input_ids=tokens_1t, use_cache=False).logits[0, -1]
    hidden_1td = _run(find_decoder(model), tokens_1t).float().cpu()
    if len(inputs) == 1 and (inputs[0].shape, logits_v.shape) == (
        hidden_1td.shape,
        planted_v.shape,
    ):
        before = float(inputs[0].double().norm() / hidden_1td.double().norm())
        after = float(logits_v[0]) / tiny
        softcap = float(logits_v[1]) if logits_v[1] < after * huge / 2 else None
        expected_v = after * planted_v
        if softcap is not None:
            expected_v = (expected_v / softcap).tanh() * softcap
        is_scaled = _is_close(inputs[0], before * hidden_1td, _HEAD_TOLERANCE)
        before = 1.0 if abs(before - 1) < _HEAD_TOLERANCE else before
        keeps_bias = head.bias is None or before == 1
        if is_scaled and keeps_bias and _is_close(logits_v[2:], expected_v[2:]):
            return HeadShape(before * after, softcap)
    raise ModelError("its logits are not a scaled or soft-capped product with its LM head")


def _has_gated_ffn(layer: nn.Module, width: int, hidden_size: int) -> bool:
    """Return whether a layer's FFN is Llama's, whose neurons tiers can slice."""
    ffn: Any = getattr(layer, "mlp", None)
    expected = {
        "gate_proj.weight": (width, hidden_size),
        "up_proj.weight": (width, hidden_size),
        "down_proj.weight": (hidden_size, width),
    }
    if not hasattr(ffn, "act_fn"):
        return False
    if {name: tuple(weight.shape) for name, weight in ffn.state_dict().items()} != expected:
        return False
    x_11d = 100 * torch.arange(hidden_size).sin()[None, None]  # large, so that a clamp shows
    return _is_close(
        ffn(x_11d), ffn.down_proj(ffn.act_fn(ffn.gate_proj(x_11d)) * ffn.up_proj(x_11d))
    )


def _observe(decoder: Any, layers: nn.ModuleList, tokens_1t: Tensor) -> _Observation:
    """Watch a forward pass of training. Nothing is kept for its backward pass."""
    seen = _Observation(torch.empty(0))

    def count(tensor: Tensor) -> None:
        whole = tensor if tensor._base is None else tensor._base
        if whole.requires_grad and not whole.is_leaf and not hasattr(whole, "is_counted"):
            whole.is_counted = True  # type: ignore[attr-defined]
            seen.saved_floats += whole.numel()

    @torch.no_grad()
    def watch(module: Any, arguments: Sequence[Any], named: Mapping[str, Any], output: Any) -> None:
        if experts := _count_experts(module):
            tensors = [each for each in (*arguments, *named.values()) if isinstance(each, Tensor)]
            chosen = [each.shape[-1] for each in tensors if not each.is_floating_point()]
            seen.experts_per_token = min([experts, *chosen])
        elif isinstance(module, (nn.Linear, Conv1D)) and isinstance(output, Tensor):
            weight = module.weight.T if isinstance(module, Conv1D) else module.weight
            product = F.linear(arguments[0], weight, module.bias)
            if product.shape == output.shape and _is_close(output, product):
                seen.linear.add(module)

    from transformers.pytorch_utils import Conv1D

    with ExitStack() as stack, torch.enable_grad(), saved_tensors_hooks(count, torch.as_tensor):
        for module in layers.modules():
            stack.enter_context(module.register_forward_hook(watch, with_kwargs=True))
        seen.hidden_1td = _run(decoder, tokens_1t)
    return seen


def _count_experts(module: nn.Module) -> int:
    """Count the routed experts whose matrices a module holds, stacked; 0 for any other module."""
    shapes = [weight.shape for weight in module.parameters(recurse=False) if weight.ndim == 3]
    return shapes[0][0] if shapes and "Expert" in type(module).__name__ else 0


def _assign_roles(layers: nn.ModuleList, seen: _Observation) -> dict[str, Role]:
    """Return the role of each matrix in the layers that has one."""
    reached = _find_reached(seen.hidden_1td)
    expert_counts = {_count_experts(module) for module in layers.modules()} - {0}
    roles = {}
    for name, weight in layers.named_parameters():
        path = name.rpartition(".")[0]
        module = layers.get_submodule(path)
        parent = layers.get_submodule(path.rpartition(".")[0])
        # Mamba's fused kernel reads this weight and would bypass an adapter, so peft refuses one.
        is_fused = path.endswith(".out_proj") and hasattr(parent, "D")
        if _count_experts(module):
            role = Role.FROZEN if weight.ndim == 3 else None
        elif weight.ndim != 2:
            role = None
        elif len(weight) in expert_counts and _is_beside_experts(layers, path):
            role = Role.ROUTER
        elif module in seen.linear and weight in reached and not is_fused:
            role = Role.LINEAR if isinstance(module, nn.Linear) else Role.TRANSPOSED
        else:
            role = Role.FROZEN if isinstance(module, nn.Linear) else None
        if role is not None:
            roles[name] = role
    return roles


def _is_beside_experts(layers: nn.ModuleList, path: str) -> bool:
    """Return whether a module is in a block of experts, or is the only matrix of its own block."""
    parent = layers.get_submodule(path.rpartition(".")[0])
    has_experts = any(map(_count_experts, parent.children()))
    return has_experts or sum(weight.ndim > 1 for weight in parent.parameters()) == 1


def _find_reached(output: Tensor) -> set[Tensor]:
    """Return the parameters that would get a gradient from an output."""
    nodes: set[Any] = set()
    waiting: list[Any] = [output.grad_fn]
    while waiting:
        node = waiting.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            waiting += [source for source, _ in node.next_functions]
    return {node.variable for node in nodes if hasattr(node, "variable")}
