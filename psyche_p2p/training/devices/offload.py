"""CPU offload: bf16 weights on the GPU, optimizer state and gradients in host memory.

The GPU's matmuls run in bf16 anyway. Each gradient moves to the host as soon as it is ready and is
accumulated there in fp32, so the GPU never holds all of them (as in ZeRO-Offload, arXiv
2101.06840).
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn

from psyche_p2p.model.nn.transformer import Transformer, recompute_activations

_AT_ONCE = 1 << 20
"""Gradient elements per transfer to the host."""


class GradientSums:
    """fp32 gradient accumulators in host memory, filled by post-accumulate hooks."""

    def __init__(self, model: Transformer) -> None:
        self.tensors = {
            name: torch.zeros(weight.shape) for name, weight in model.named_parameters()
        }
        """The gradients by parameter name; the reader may overwrite them."""
        buffers = _staging_buffers(model.output_weight.device)
        for name, parameter in model.named_parameters():
            take = partial(_offload_gradient, self.tensors[name].view(-1), buffers)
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


def enable_offload(model: Transformer, device: torch.device) -> GradientSums:
    """Move a model to a device in bf16, and install the hooks that bring its gradients back."""
    recompute_activations(model)
    for parameter in model.parameters():
        parameter.data = parameter.detach().to(device, torch.bfloat16)
    for buffer in model.buffers():
        buffer.data = buffer.to(device)
    # keep the residual stream in fp32, as it is without offload
    model.model.embed_tokens.register_forward_hook(_to_float)
    return GradientSums(model)


def _to_float(_layer: nn.Module, _inputs: object, out: Tensor) -> Tensor:
    return out.float()
