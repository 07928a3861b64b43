"""Frozen linear layers stored in float32, bf16, int8 or NF4.

The weight is dequantized to the compute dtype for each matmul. That copy is never kept, not even
for the backward pass.

An audit re-executes a step on another machine, so the dequantized weights must not depend on what
is installed. Quantization is always ours. bitsandbytes, if installed, dequantizes NF4 on the
devices where it gives the same bits as the reference here.

Shape suffixes: i input, o output, b quantization group, n weight within a group.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache
from importlib.util import find_spec
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.common.log import get_logger
from psyche_p2p.model.nn.hub import hub_offline
from psyche_p2p.model.nn.loss import product_type
from psyche_p2p.model.spec.lora import NF4_BLOCK, BasePrecision

_NF4_VALUES = (
    *(-1.0, -0.6961928, -0.52507305, -0.3949175, -0.28444138, -0.18477343, -0.091050036, 0.0),
    *(0.0795803, 0.1609302, 0.2461123, 0.33791524, 0.44070983, 0.562617, 0.72295684, 1.0),
)
"""The NF4 code book, 16 normal quantiles in float32 (QLoRA, arXiv 2305.14314)."""
_BINS = 64
"""Bins of the lookup table; enough that no bin contains two NF4 decision boundaries."""
_BLOCKS_AT_ONCE = 1 << 14
"""The number of groups that are quantized at a time, so that the temporaries fit the CPU cache."""
_Dequantize = Callable[[Tensor, Tensor, torch.dtype], Tensor]
_log = get_logger(__name__)


class QuantizedLinear(nn.Module):
    """A frozen, optionally quantized linear layer without bias or parameters."""

    codes: Tensor
    scales: Tensor

    def __init__(self, weight_oi: Tensor, precision: BasePrecision) -> None:
        super().__init__()
        self._shape = list(weight_oi.shape)
        scales = torch.ones((), device=weight_oi.device)
        if precision is BasePrecision.INT8:
            scales = _absmax(weight_oi) / 127
            codes = (weight_oi / scales).round().to(torch.int8)
        elif precision is BasePrecision.NF4:
            missing = -weight_oi.numel() % NF4_BLOCK  # to fill the last group
            blocks_bn = F.pad(weight_oi.flatten(), (0, missing)).view(-1, NF4_BLOCK)
            parts = map(_to_nf4, torch.split(blocks_bn, _BLOCKS_AT_ONCE))
            codes, scales = map(torch.cat, zip(*parts, strict=True))
        else:
            codes = weight_oi.to(getattr(torch, precision.value))
        self.register_buffer("codes", codes, persistent=False)
        self.register_buffer("scales", scales, persistent=False)

    def read(self, dtype: torch.dtype) -> Tensor:
        """Return the dequantized weight."""
        return _dequantize(self.codes, self.scales, self._shape, dtype)

    def forward(self, x: Tensor) -> Tensor:
        """Return `x @ weight.T`."""
        x = x.to(product_type(x))
        if x.dtype == self.codes.dtype:
            return F.linear(x, self.codes)
        product: Tensor = _Product.apply(x, self.codes, self.scales, self._shape)  # type: ignore[no-untyped-call]
        return product


class _Product(torch.autograd.Function):
    """A matmul that saves the codes for its backward pass, and dequantizes them again there."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, codes: Tensor, scales: Tensor, shape: list[int]) -> Tensor:
        ctx.save_for_backward(codes, scales)
        ctx.shape = shape
        return _choose_product()(x, codes, scales, shape, forward=True)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None, None]:
        grad_x = _choose_product()(grad, *ctx.saved_tensors, ctx.shape, forward=False)
        return grad_x, None, None, None


def _multiply(x: Tensor, codes: Tensor, scales: Tensor, shape: list[int], forward: bool) -> Tensor:
    weight_oi = _dequantize(codes, scales, shape, x.dtype)
    return F.linear(x, weight_oi) if forward else x @ weight_oi


_opaque_product = torch.library.custom_op("psyche_p2p::product", _multiply, mutates_args=())


def _make_fake_product(
    x: Tensor, _codes: Tensor, _scales: Tensor, shape: list[int], forward: bool
) -> Tensor:
    """Tell torch.compile the shape of `_multiply`'s result."""
    outputs, inputs = shape
    return x.new_empty(*x.shape[:-1], outputs if forward else inputs)


_opaque_product.register_fake(_make_fake_product)


def _choose_product() -> Callable[..., Tensor]:
    """Hide dequantization from torch.compile, which would keep its result for the backward pass."""
    return _opaque_product if torch.compiler.is_compiling() else _multiply


def _dequantize(codes: Tensor, scales: Tensor, shape: list[int], dtype: torch.dtype) -> Tensor:
    if codes.dtype == torch.int8:
        return codes.to(dtype) * scales.to(dtype)
    if codes.dtype == torch.uint8:
        values = choose_nf4_backend(codes.device, dtype)(codes, scales, dtype).flatten()
        return values[: math.prod(shape)].view(shape)
    return codes.to(dtype)


def dequantize_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """Dequantize NF4 groups in plain torch: multiply in float32, then round once."""
    values_bn = F.embedding(codes.int(), _nf4_pairs(codes.device)).view(-1, NF4_BLOCK)
    return values_bn.mul_(scales).to(dtype)


def _dequantize_with_bitsandbytes(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    from bitsandbytes.functional import QuantState, dequantize_4bit

    shape = torch.Size((len(codes), NF4_BLOCK))
    state = QuantState(scales.flatten(), shape, blocksize=NF4_BLOCK, quant_type="nf4", dtype=dtype)
    values_bn: Tensor = dequantize_4bit(codes.view(-1, 1), state)
    return values_bn


@cache
def choose_nf4_backend(device: torch.device, dtype: torch.dtype) -> _Dequantize:
    """Return bitsandbytes' dequantizer if it matches `dequantize_nf4` on a probe, else ours."""
    if device.type not in ("cpu", "cuda") or find_spec("bitsandbytes") is None:
        return dequantize_nf4
    # every byte at each of 512 scales
    codes = torch.arange(256, dtype=torch.uint8, device=device).repeat(512).view(-1, NF4_BLOCK // 2)
    scales = torch.logspace(-12, 4, 512, device=device).repeat_interleave(8)[:, None]
    try:
        with hub_offline():  # on a CPU with AVX-512 BF16, its import downloads and runs a kernel
            probe = _dequantize_with_bitsandbytes(codes, scales, dtype)
    except Exception as error:  # noqa: BLE001 - a broken native library raises any type
        _log.warning("not using bitsandbytes", cause=" ".join(str(error).split())[:160])
        return dequantize_nf4
    if not torch.equal(probe, dequantize_nf4(codes, scales, dtype)):
        _log.warning("not using bitsandbytes", cause="its results differ from the reference")
        return dequantize_nf4
    return _dequantize_with_bitsandbytes


def _absmax(rows: Tensor) -> Tensor:
    """Return the absmax of each row, clamped above zero."""
    return rows.abs().amax(dim=1, keepdim=True).clamp(min=torch.finfo(torch.float32).tiny)


def _to_nf4(blocks_bn: Tensor) -> tuple[Tensor, Tensor]:
    """Quantize groups to NF4; return the codes, two per byte, and each group's scale."""
    scales = _absmax(blocks_bn)
    codes = _find_nearest(blocks_bn / scales)
    return codes[:, ::2] * 16 + codes[:, 1::2], scales  # the first in the high half of a byte


def _find_nearest(values_bn: Tensor) -> Tensor:
    """Return the nearest NF4 code by table lookup, five times as fast as a binary search."""
    firsts, limits = _nf4_bins(values_bn.device)
    values = values_bn.flatten()
    bins = ((values + 1) * (_BINS / 2)).int().clamp_(max=_BINS - 1)
    # A bin has at most one boundary, so the code is the bin's first or the next.
    codes = firsts.index_select(0, bins) + (values > limits.index_select(0, bins))
    return codes.view_as(values_bn)


@cache
def _nf4_bins(device: torch.device) -> tuple[Tensor, Tensor]:
    """Return, for each bin from -1 to 1, its first NF4 code and that code's upper boundary."""
    values = torch.tensor(_NF4_VALUES, device="cpu")
    limits = torch.cat(((values[1:] + values[:-1]) / 2, torch.full((1,), torch.inf)))
    firsts = torch.bucketize(torch.linspace(-1, 1, _BINS + 1)[:-1], limits)
    return firsts.to(device, torch.uint8), limits[firsts].to(device)


@cache
def _nf4_pairs(device: torch.device) -> Tensor:
    """Return the table from a byte to its two NF4 values."""
    values = torch.tensor(_NF4_VALUES).to(device)
    return torch.stack(torch.meshgrid(values, values, indexing="ij"), dim=-1).view(-1, 2)
