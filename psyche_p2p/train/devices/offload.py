"""CPU offload: bf16 weights on the GPUs, optimizer state and gradients in host memory.

The decoder layers are split across the GPUs, whose matmuls run in bf16 anyway. Each gradient moves
to the host as soon as it is ready and is accumulated there in fp32, so no GPU ever holds all of
them (as in ZeRO-Offload, arXiv 2101.06840).
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from functools import partial
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from psyche_p2p.config import ModelConfig
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.transformer import Transformer, recompute_activations
from psyche_p2p.model.spec.schema import parameter_shapes

_DeviceT = TypeVar("_DeviceT")
_LAYER = re.compile(r"model\.layers\.(\d+)\.")
_AT_ONCE = 1 << 20
"""Gradient elements per transfer to the host."""


class GradientSums:
    """fp32 gradient accumulators in host memory, filled by post-accumulate hooks."""

    def __init__(self, model: Transformer) -> None:
        self.tensors = {
            name: torch.zeros(weight.shape) for name, weight in model.named_parameters()
        }
        """The gradients by parameter name; the reader may overwrite them."""
        buffers = {weight.device: _staging_buffers(weight.device) for weight in model.parameters()}
        for name, parameter in model.named_parameters():
            take = partial(
                _offload_gradient, self.tensors[name].view(-1), buffers[parameter.device]
            )
            parameter.register_post_accumulate_grad_hook(take)  # type: ignore[no-untyped-call]

    def clear(self) -> None:
        """Zero the gradients for the next batch."""
        for tensor in self.tensors.values():
            tensor.zero_()


def _staging_buffers(device: torch.device) -> tuple[Tensor, Tensor]:
    """Allocate the bf16 and fp32 staging buffers for a device's gradient chunks.

    Allocating them anew for each gradient makes the transfer ten times slower.
    """
    arrived = torch.empty(_AT_ONCE, dtype=torch.bfloat16, pin_memory=device.type == "cuda")
    return arrived, torch.empty(_AT_ONCE)


def _offload_gradient(total: Tensor, staging: tuple[Tensor, Tensor], parameter: Tensor) -> None:
    assert parameter.grad is not None, "the hook runs after accumulation"
    parts = (torch.split(tensor, _AT_ONCE) for tensor in (total, parameter.grad.view(-1)))
    for sums, part in zip(*parts, strict=True):
        arrived, whole = (buffer[: len(part)] for buffer in staging)
        sums.add_(whole.copy_(arrived.copy_(part)))
    parameter.grad = None


def assign_layers(model: ModelConfig, tier: Tier, gpus: Sequence[_DeviceT]) -> dict[str, _DeviceT]:
    """Map parameters to GPUs: contiguous runs of decoder layers, balanced by parameter count.

    Parameters outside the layers go to the first GPU.
    """
    sizes = {name: math.prod(shape) for name, shape in parameter_shapes(model, tier).items()}
    layers = {name: _layer_index(name) for name in sizes}
    share = sum(sizes.values()) / len(gpus)
    before = sum(size for name, size in sizes.items() if layers[name] is None)
    placement: dict[int | None, _DeviceT] = {None: gpus[0]}
    for layer in range(model.num_layers):
        size = sum(size for name, size in sizes.items() if layers[name] == layer)
        placement[layer] = gpus[min(len(gpus) - 1, int((before + size / 2) / share))]
        before += size
    return {name: placement[layers[name]] for name in sizes}


def _layer_index(name: str) -> int | None:
    match = _LAYER.match(name)
    return None if match is None else int(match[1])


def enable_offload(model: Transformer) -> GradientSums:
    """Install the hooks that run a model on the devices where its optimizer put the weights."""
    recompute_activations(model)
    embedding, layers = model.model.embed_tokens, model.model.layers
    first = embedding.weight.device
    devices = [next(layer.parameters()).device for layer in layers]
    for name, buffer in model.named_buffers():
        number = _layer_index(name)
        buffer.data = buffer.to(first if number is None else devices[number])
    # keep the residual stream in fp32, as it is without offload
    embedding.register_forward_hook(_to_float)
    for layer, device in zip(layers, devices, strict=True):
        layer.register_forward_pre_hook(partial(_move_inputs, device), with_kwargs=True)
    layers[-1].register_forward_hook(partial(_move_output, first))
    return GradientSums(model)


def _to_float(_layer: nn.Module, _inputs: object, out: Tensor) -> Tensor:
    return out.float()


def _move_inputs(
    device: torch.device, _layer: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]
) -> tuple[Any, Any]:
    return _move(inputs, device), _move(named, device)


def _move_output(device: torch.device, _layer: nn.Module, _inputs: object, out: Any) -> Any:
    return _move(out, device)


def _move(value: Any, device: torch.device) -> Any:
    """Move all tensors in a nested structure to a device."""
    if isinstance(value, Tensor):
        return value.to(device, non_blocking=True)
    if isinstance(value, dict):
        return {name: _move(item, device) for name, item in value.items()}
    if isinstance(value, tuple):
        moved = [_move(item, device) for item in value]
        return value._make(moved) if hasattr(value, "_make") else tuple(moved)
    return value
