"""Matrices that are never trained, in as many bits as a machine has room for.

Whatever they are stored in, products are taken in the type of what comes in, with the matrix made
anew for each: it is never kept, neither for the backward pass nor between two layers.

Shape suffixes: i input, o output, n a block of neighbours.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.model.nn.loss import product_type
from psyche_p2p.model.spec.lora import NF4_BLOCK, BasePrecision

_NF4_END = 0.9677083
"""Where the normal distribution is cut off, as a probability (QLoRA's own code)."""
_STRETCHES = 64
"""So many that none has two places where another of the 16 values becomes the nearest."""
_BLOCKS_AT_ONCE = 1 << 14
"""What is made of these on the way stays in a processor's cache."""


class QuantizedLinear(nn.Module):
    """One matrix, and no parameter."""

    codes: Tensor
    scales: Tensor

    def __init__(self, weight_oi: Tensor, precision: BasePrecision) -> None:
        super().__init__()
        self._precision = precision
        self._shape = weight_oi.shape
        scales = torch.ones((), device=weight_oi.device)
        if precision is BasePrecision.INT8:
            scales = _largest(weight_oi) / 127
            codes = (weight_oi / scales).round().to(torch.int8)
        elif precision is BasePrecision.NF4:
            blocks_bn = F.pad(weight_oi.flatten(), (0, -weight_oi.numel() % NF4_BLOCK))
            blocks_bn = blocks_bn.view(-1, NF4_BLOCK)
            parts = map(_to_nf4, torch.split(blocks_bn, _BLOCKS_AT_ONCE))
            codes, scales = map(torch.cat, zip(*parts, strict=True))
        else:
            codes = weight_oi.to(getattr(torch, precision.value))
        self.register_buffer("codes", codes, persistent=False)
        self.register_buffer("scales", scales, persistent=False)

    def read(self, dtype: torch.dtype) -> Tensor:
        """The matrix, as exactly as it is known."""
        if self._precision is BasePrecision.INT8:
            return self.codes.to(dtype) * self.scales.to(dtype)
        if self._precision is BasePrecision.NF4:
            pairs = _nf4_pairs(self.codes.device).to(dtype)
            values = F.embedding(self.codes.int(), pairs).view(-1, NF4_BLOCK)
            values = values.mul_(self.scales.to(dtype)).flatten()
            return values[: self._shape.numel()].view(self._shape)
        return self.codes.to(dtype)

    def forward(self, x: Tensor) -> Tensor:
        """`x @ weight.T`."""
        product: Tensor = _Product.apply(x, self)  # type: ignore[no-untyped-call]
        return product


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, matrix: QuantizedLinear) -> Tensor:
        ctx.matrix, ctx.type = matrix, product_type(x)
        with torch.autocast(x.device.type, enabled=False):
            return F.linear(x.to(ctx.type), matrix.read(ctx.type))

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None]:
        return grad.to(ctx.type) @ ctx.matrix.read(ctx.type), None


def _largest(rows: Tensor) -> Tensor:
    """The largest magnitude in each row, and never zero."""
    return rows.abs().amax(dim=1, keepdim=True).clamp(min=torch.finfo(torch.float32).tiny)


def _to_nf4(blocks_bn: Tensor) -> tuple[Tensor, Tensor]:
    """For each number the nearest of 16, two in a byte; and the factor of each block."""
    scales = _largest(blocks_bn)
    codes = _find_nearest(blocks_bn / scales)
    return codes[:, ::2] * 16 + codes[:, 1::2], scales


def _find_nearest(values_bn: Tensor) -> Tensor:
    """The number of the nearest of the 16 values: five times as fast as a search for each."""
    firsts, limits = _nf4_stretches(values_bn.device)
    values = values_bn.flatten()
    stretches = ((values + 1) * (_STRETCHES / 2)).int().clamp_(max=_STRETCHES - 1)
    codes = firsts.index_select(0, stretches) + (values > limits.index_select(0, stretches))
    return codes.view_as(values_bn)


@cache
def _nf4_stretches(device: torch.device) -> tuple[Tensor, Tensor]:
    """For stretches from -1 to 1 the first value that is nearest there, and up to where it is."""
    values = _nf4_values(torch.device("cpu"))
    limits = torch.cat(((values[1:] + values[:-1]) / 2, torch.full((1,), torch.inf)))
    firsts = torch.bucketize(torch.linspace(-1, 1, _STRETCHES + 1)[:-1], limits)
    return firsts.to(device, torch.uint8), limits[firsts].to(device)


@cache
def _nf4_pairs(device: torch.device) -> Tensor:
    """What the two numbers in a byte are, for every byte."""
    values = _nf4_values(device)
    return torch.stack(torch.meshgrid(values, values, indexing="ij"), dim=-1).view(-1, 2)


def _nf4_values(device: torch.device) -> Tensor:
    """Sixteen quantiles of the normal distribution from -1 to 1, zero among them."""
    halves = [
        torch.special.ndtri(torch.linspace(0.5, _NF4_END, count, dtype=torch.float64))
        for count in (8, 9)
    ]
    negative, positive = (half / half[-1] for half in halves)
    values = torch.cat((-negative.flip(0), positive[1:]))
    return values.to(device, torch.float32)
