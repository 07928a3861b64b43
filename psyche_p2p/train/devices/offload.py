"""Training a model that fits on cards only without its optimizer, which then is in main memory.

The cards have the model in half the precision, as its products are taken in anyway, and each has a
part of its blocks. Every gradient leaves them as soon as it is there and is summed in float32
outside, so that no card ever holds all of them (ZeRO-Offload, arXiv 2101.06840, does the same).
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

_CardT = TypeVar("_CardT")
_BLOCK = re.compile(r"model\.layers\.(\d+)\.")
_AT_ONCE = 1 << 20
"""Numbers of a gradient that leave a card together."""


class GradientSums:
    """A model's gradients in main memory; hooks add to them whenever the model has any."""

    def __init__(self, model: Transformer) -> None:
        self.tensors = {name: torch.zeros(one.shape) for name, one in model.named_parameters()}
        """By parameter. Whoever reads them may overwrite them."""
        landings = {one.device: _make_landing(one.device) for one in model.parameters()}
        for name, parameter in model.named_parameters():
            take = partial(_take, self.tensors[name].view(-1), landings[parameter.device])
            parameter.register_post_accumulate_grad_hook(take)  # type: ignore[no-untyped-call]

    def clear(self) -> None:
        """Begin another batch."""
        for tensor in self.tensors.values():
            tensor.zero_()


def _make_landing(device: torch.device) -> tuple[Tensor, Tensor]:
    """Where a part of a gradient arrives from a device, and where it is made float32.

    Memory that is new for each gradient takes ten times as long, most of it to be made.
    """
    arrived = torch.empty(_AT_ONCE, dtype=torch.bfloat16, pin_memory=device.type == "cuda")
    return arrived, torch.empty(_AT_ONCE)


def _take(total: Tensor, landing: tuple[Tensor, Tensor], parameter: Tensor) -> None:
    assert parameter.grad is not None, "it has just arrived"
    parts = (torch.split(one, _AT_ONCE) for one in (total, parameter.grad.view(-1)))
    for sums, part in zip(*parts, strict=True):
        arrived, whole = (one[: len(part)] for one in landing)
        sums.add_(whole.copy_(arrived.copy_(part)))
    parameter.grad = None


def assign_layers(model: ModelConfig, tier: Tier, cards: Sequence[_CardT]) -> dict[str, _CardT]:
    """Which card has which parameter: about as many each, whole blocks, in their order.

    The first card has all that is in no block, too.
    """
    sizes = {name: math.prod(shape) for name, shape in parameter_shapes(model, tier).items()}
    blocks = {name: _find_block(name) for name in sizes}
    share = sum(sizes.values()) / len(cards)
    before = sum(size for name, size in sizes.items() if blocks[name] is None)
    homes: dict[int | None, _CardT] = {None: cards[0]}
    for block in range(model.num_layers):
        size = sum(size for name, size in sizes.items() if blocks[name] == block)
        homes[block] = cards[min(len(cards) - 1, int((before + size / 2) / share))]
        before += size
    return {name: homes[blocks[name]] for name in sizes}


def _find_block(name: str) -> int | None:
    found = _BLOCK.match(name)
    return None if found is None else int(found[1])


def enable_offload(model: Transformer) -> GradientSums:
    """Have a model compute where its optimizer has put the parameters alone."""
    recompute_activations(model)
    embedding, blocks = model.model.embed_tokens, model.model.layers
    first = embedding.weight.device
    devices = [next(block.parameters()).device for block in blocks]
    for name, buffer in model.named_buffers():
        number = _find_block(name)
        buffer.data = buffer.to(first if number is None else devices[number])
    # what blocks add to stays float32, as where the parameters are
    embedding.register_forward_hook(_to_float)
    for block, device in zip(blocks, devices, strict=True):
        block.register_forward_pre_hook(partial(_bring, device), with_kwargs=True)
    blocks[-1].register_forward_hook(partial(_return, first))
    return GradientSums(model)


def _to_float(_layer: nn.Module, _inputs: object, out: Tensor) -> Tensor:
    return out.float()


def _bring(
    device: torch.device, _block: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]
) -> tuple[Any, Any]:
    return _move(inputs, device), _move(named, device)


def _return(device: torch.device, _block: nn.Module, _inputs: object, out: Any) -> Any:
    return _move(out, device)


def _move(value: Any, device: torch.device) -> Any:
    """All tensors in it, to a device."""
    if isinstance(value, Tensor):
        return value.to(device, non_blocking=True)
    if isinstance(value, dict):
        return {name: _move(one, device) for name, one in value.items()}
    if isinstance(value, tuple):
        moved = [_move(one, device) for one in value]
        return value._make(moved) if hasattr(value, "_make") else tuple(moved)
    return value
