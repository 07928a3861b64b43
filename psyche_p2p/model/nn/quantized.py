"""Frozen linear layers stored in float32, bf16, int8 or NF4.

The weight is dequantized to the compute dtype for each matmul. That copy is never kept, not even
for the backward pass.

Shape suffixes: i input, o output, b quantization group, n weight within a group.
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
"""The outermost quantile of the NF4 code book (from QLoRA's reference code)."""
_BINS = 64
"""Bins of the lookup table; enough that no bin contains two NF4 decision boundaries."""
_BLOCKS_AT_ONCE = 1 << 14
"""Groups quantized per step, so that the temporaries fit the CPU cache."""


class QuantizedLinear(nn.Module):
    """A frozen, optionally quantized linear layer without bias or parameters."""

    codes: Tensor
    scales: Tensor

    def __init__(self, weight_oi: Tensor, precision: BasePrecision) -> None:
        super().__init__()
        self._precision = precision
        self._shape = weight_oi.shape
        scales = torch.ones((), device=weight_oi.device)
        if precision is BasePrecision.INT8:
            scales = _absmax(weight_oi) / 127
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
        """Return the dequantized weight."""
        if self._precision is BasePrecision.INT8:
            return self.codes.to(dtype) * self.scales.to(dtype)
        if self._precision is BasePrecision.NF4:
            pairs = _nf4_pairs(self.codes.device).to(dtype)
            values = F.embedding(self.codes.int(), pairs).view(-1, NF4_BLOCK)
            values = values.mul_(self.scales.to(dtype)).flatten()
            return values[: self._shape.numel()].view(self._shape)
        return self.codes.to(dtype)

    def forward(self, x: Tensor) -> Tensor:
        """Return `x @ weight.T`."""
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


def _absmax(rows: Tensor) -> Tensor:
    """Return the absmax of each row, clamped above zero."""
    return rows.abs().amax(dim=1, keepdim=True).clamp(min=torch.finfo(torch.float32).tiny)


def _to_nf4(blocks_bn: Tensor) -> tuple[Tensor, Tensor]:
    """Quantize groups to NF4; return the codes, two per byte, and each group's scale."""
    scales = _absmax(blocks_bn)
    codes = _find_nearest(blocks_bn / scales)
    return codes[:, ::2] * 16 + codes[:, 1::2], scales


def _find_nearest(values_bn: Tensor) -> Tensor:
    """Return the nearest NF4 code by table lookup, five times as fast as a binary search."""
    firsts, limits = _nf4_bins(values_bn.device)
    values = values_bn.flatten()
    bins = ((values + 1) * (_BINS / 2)).int().clamp_(max=_BINS - 1)
    codes = firsts.index_select(0, bins) + (values > limits.index_select(0, bins))
    return codes.view_as(values_bn)


@cache
def _nf4_bins(device: torch.device) -> tuple[Tensor, Tensor]:
    """Return, for each bin from -1 to 1, its first NF4 code and that code's upper boundary."""
    values = _nf4_values(torch.device("cpu"))
    limits = torch.cat(((values[1:] + values[:-1]) / 2, torch.full((1,), torch.inf)))
    firsts = torch.bucketize(torch.linspace(-1, 1, _BINS + 1)[:-1], limits)
    return firsts.to(device, torch.uint8), limits[firsts].to(device)


@cache
def _nf4_pairs(device: torch.device) -> Tensor:
    """Return the table from a byte to its two NF4 values."""
    values = _nf4_values(device)
    return torch.stack(torch.meshgrid(values, values, indexing="ij"), dim=-1).view(-1, 2)


def _nf4_values(device: torch.device) -> Tensor:
    """Return the NF4 code book: 16 normal quantiles scaled to [-1, 1], including zero."""
    halves = [
        torch.special.ndtri(torch.linspace(0.5, _NF4_END, count, dtype=torch.float64))
        for count in (8, 9)
    ]
    negative, positive = (half / half[-1] for half in halves)
    values = torch.cat((-negative.flip(0), positive[1:]))
    return values.to(device, torch.float32)
