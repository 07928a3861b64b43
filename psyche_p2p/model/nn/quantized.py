"""Frozen linear layers, stored as floats, int8 or NF4, on the device or in a mapped file.

The weight is dequantized to the compute dtype for each matmul, in slices of bounded size. That copy
is never kept, not even for the backward pass.

An audit re-executes a step on another machine, so the dequantized weights must not depend on what
is installed. Quantization is always ours. bitsandbytes, if installed, dequantizes NF4 on the
devices where it gives the same bits as the reference here.

Shape suffixes: i input, o output, b quantization group, n weight within a group.
"""

import math
from collections.abc import Callable, Sequence
from functools import cache
from importlib.util import find_spec
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.common.heap import HeapTrimmer
from psyche_p2p.common.log import get_logger
from psyche_p2p.model.hf.hub import hub_offline
from psyche_p2p.model.spec.lora import NF4_BLOCK, BasePrecision
from psyche_p2p.model.spec.memory import GPU_WEIGHTS_AT_ONCE, WEIGHTS_AT_ONCE

ALIGNMENT = 64
"""The bytes to which torch aligns the tensors that it allocates."""
_NF4_VALUES = (
    *(-1.0, -0.6961928, -0.52507305, -0.3949175, -0.28444138, -0.18477343, -0.091050036, 0.0),
    *(0.0795803, 0.1609302, 0.2461123, 0.33791524, 0.44070983, 0.562617, 0.72295684, 1.0),
)
"""The NF4 code book, 16 normal quantiles in float32 (QLoRA, arXiv 2305.14314)."""
_BINS = 64
"""Bins of the lookup table; enough that no bin contains two NF4 decision boundaries."""
_BLOCKS_AT_ONCE = 1 << 14
"""The number of groups that are quantized at a time, so that the temporaries fit the CPU cache."""
_MATMULS = (torch.matmul, Tensor.matmul, Tensor.__matmul__)
_Dequantize = Callable[[Tensor, Tensor, torch.dtype], Tensor]
_trimmer = HeapTrimmer(interval_bytes=128 << 20)
"""Without it, the slices of one pass over a 1B model leave 0.7 GB of holes, which no plan counts.
Unmapping every slice would double the time of a short pass.
"""
_log = get_logger(__name__)


class Matrix(NamedTuple):
    """A frozen weight as it is stored: NF4 groups, int8 rows, or plain floats."""

    codes: tuple[Tensor, ...]
    """The codes in consecutive parts. Only a matrix that a checkpoint stores in parts has several.
    """
    scales: Tensor | None
    shape: tuple[int, ...]


def quantize(weight_oi: Tensor, precision: BasePrecision) -> Matrix:
    """Round a weight to a storage format, on its device."""
    shape = tuple(weight_oi.shape)
    if precision is BasePrecision.NF4:
        parts = map(_to_nf4, torch.split(weight_oi.flatten(), _BLOCKS_AT_ONCE * NF4_BLOCK))
        codes, scales = map(torch.cat, zip(*parts, strict=True))
        return Matrix((codes,), scales, shape)
    if precision is BasePrecision.INT8:
        weight_oi = weight_oi.float()
        scales = _absmax(weight_oi) / 127
        return Matrix(((weight_oi / scales).round().to(torch.int8),), scales, shape)
    if precision is not BasePrecision.STORED:
        weight_oi = weight_oi.to(getattr(torch, precision.value))
    return Matrix((weight_oi,), None, shape)


class QuantizedLinear(nn.Module):
    """A frozen, optionally quantized linear layer without bias or parameters."""

    codes: Tensor
    scales: Tensor | None

    def __init__(self, matrix: Matrix) -> None:
        super().__init__()
        self._shape = matrix.shape
        (codes,) = matrix.codes
        self.register_buffer("codes", codes, persistent=False)
        self.register_buffer("scales", matrix.scales, persistent=False)

    @property
    def matrix(self) -> Matrix:
        return Matrix((self.codes,), self.scales, self._shape)

    def forward(self, x: Tensor) -> Tensor:
        """Return `x @ weight.T`."""
        x = x.to(product_type(x))
        is_one_slice = self._shape[0] <= _count_rows_at_once(x, self._shape)
        if is_one_slice and x.dtype == self.codes.dtype:  # torch.compile can look into this one
            return F.linear(x, self.codes)
        return multiply(x, self.matrix)


class OffloadedLinear(nn.Module):
    """A `QuantizedLinear` whose weight stays in a mapped file, and visits the device for a matmul.

    The matrix is no buffer, so `Module.to` leaves it where it is.
    """

    def __init__(self, matrix: Matrix) -> None:
        super().__init__()
        self.matrix = matrix

    def forward(self, x: Tensor) -> Tensor:
        """Return `x @ weight.T`."""
        return multiply(x, self.matrix)


class FrozenWeight:
    """A stand-in for a matrix or for stacked experts, whose model's own code goes on using it.

    A product with it dequantizes one matrix at a time, and keeps nothing for the backward pass. Any
    other use gets a whole copy in float32.
    """

    dtype = torch.float32

    def __init__(self, layers: Sequence[Any], shape: Sequence[int], anchor: Tensor) -> None:
        """`layers` has a module for each matrix, and `anchor` is on the device that computes."""
        self.shape = torch.Size(shape)
        self.device = anchor.device
        self._layers = layers
        self._anchor = anchor

    def __getitem__(self, index: Any) -> Any:
        is_number = isinstance(index, int) or (isinstance(index, Tensor) and index.ndim == 0)
        if len(self.shape) == 3 and is_number:
            return FrozenWeight([self._layers[int(index)]], self.shape[1:], self._anchor)
        return self._dequantize()[index]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(Tensor, name):
            raise AttributeError(name)
        return getattr(self._dequantize(), name)

    def __matmul__(self, other: Tensor) -> Tensor:
        return self._dequantize() @ other

    @classmethod
    def __torch_function__(
        cls, function: Any, _types: Any, arguments: Sequence[Any] = (), named: Any = None
    ) -> Any:
        named = named or {}
        match arguments:
            case [Tensor() as x, FrozenWeight() as weight, *rest] if function is F.linear:
                bias = rest[0] if rest else named.get("bias")
                return weight._layers[0](x) if bias is None else weight._layers[0](x) + bias
            case [Tensor() as x, FrozenWeight(shape=(_, _)) as weight] if function in _MATMULS:
                return multiply(x, weight._layers[0].matrix, transposes=False)
            case [Tensor() as x, FrozenWeight() as weight] if function is torch.bmm:
                return torch.stack([rows @ weight[at] for at, rows in enumerate(x)])
        dense = [each._dequantize() if isinstance(each, cls) else each for each in arguments]
        return function(*dense, **named)

    def _dequantize(self) -> Tensor:
        matrices = [_join(layer.matrix, self._anchor) for layer in self._layers]
        whole = [dequantize_rows(each, range(each.shape[0]), self._anchor) for each in matrices]
        return torch.stack(whole).view(self.shape)


def multiply(x: Tensor, matrix: Matrix, *, transposes: bool = True) -> Tensor:
    """Return `x @ matrix.T`, or `x @ matrix`, in autocast's dtype; only `x` gets a gradient."""
    x = x.to(product_type(x))
    product: Tensor = _Product.apply(
        x, list(matrix.shape), transposes, matrix.scales, *matrix.codes
    )
    return product


def multiply_gradient(grad: Tensor, matrix: Matrix) -> Tensor:
    """Return `grad @ matrix`, the gradient of `multiply` in its input."""
    return _compute_product(
        grad, list(matrix.codes), matrix.scales, list(matrix.shape), forward=False
    )


def product_type(tensor: Tensor) -> torch.dtype:
    """Return the dtype in which autocast would multiply this tensor."""
    device = tensor.device.type
    if torch.is_autocast_enabled(device):
        return torch.get_autocast_dtype(device)
    return tensor.dtype


class _Product(torch.autograd.Function):
    """A matmul that dequantizes its weight again in the backward pass."""

    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        shape: list[int],
        transposes: bool,
        scales: Tensor | None,
        *codes: Tensor,
    ) -> Tensor:
        ctx.save_for_backward(scales, *codes)
        ctx.shape = shape
        ctx.transposes = transposes
        return _choose_product()(x, list(codes), scales, shape, forward=transposes)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        scales, *codes = ctx.saved_tensors
        grad_x = _choose_product()(grad, codes, scales, ctx.shape, forward=not ctx.transposes)
        return (grad_x, None, None, None, *(None for _ in codes))


def _choose_product() -> Callable[..., Tensor]:
    """Hide dequantization from torch.compile, which would keep its result for the backward pass."""
    return _opaque_product if torch.compiler.is_compiling() else _compute_product


def _compute_product(
    x: Tensor, codes: list[Tensor], scales: Tensor | None, shape: list[int], forward: bool
) -> Tensor:
    """Multiply by a weight or its transpose, a slice of rows at a time.

    The slices depend on the shape and the kind of device alone. So the sums have the same order,
    and the result has the same bits, wherever and in whichever dtype the same values are held.
    """
    outputs, inputs = shape
    rows = _count_rows_at_once(x, shape)
    matrix = _join(Matrix(tuple(codes), scales, tuple(shape)), x)
    if outputs <= rows:
        weight_oi = dequantize_rows(matrix, range(outputs), x)
        return F.linear(x, weight_oi) if forward else x @ weight_oi
    slices = [range(first, min(first + rows, outputs)) for first in range(0, outputs, rows)]
    if forward:
        out = x.new_empty(*x.shape[:-1], outputs)
        for part in slices:
            out[..., part.start : part.stop] = F.linear(x, dequantize_rows(matrix, part, x))
        return out
    total = x.new_zeros(*x.shape[:-1], inputs, dtype=torch.promote_types(x.dtype, torch.float32))
    for part in slices:
        total += x[..., part.start : part.stop] @ dequantize_rows(matrix, part, x)
    return total.to(x.dtype)


def _join(matrix: Matrix, like: Tensor) -> Matrix:
    """Return a matrix in one part. Several are joined on the device of `like`."""
    if len(matrix.codes) == 1:
        return matrix
    return matrix._replace(codes=(torch.cat([part.to(like.device) for part in matrix.codes]),))


_opaque_product = torch.library.custom_op("psyche_p2p::product", _compute_product, mutates_args=())


def _make_fake_product(
    x: Tensor, _codes: list[Tensor], _scales: Tensor | None, shape: list[int], forward: bool
) -> Tensor:
    """Tell torch.compile the shape of `_compute_product`'s result."""
    outputs, inputs = shape
    return x.new_empty(*x.shape[:-1], outputs if forward else inputs)


_opaque_product.register_fake(_make_fake_product)


def _count_rows_at_once(x: Tensor, shape: Sequence[int]) -> int:
    """Return the rows of a slice: a multiple of `NF4_BLOCK`, so that it begins with a group."""
    weights = WEIGHTS_AT_ONCE if x.is_cpu else GPU_WEIGHTS_AT_ONCE
    return max(1, weights // (shape[1] * NF4_BLOCK)) * NF4_BLOCK


def dequantize_rows(matrix: Matrix, rows: range, like: Tensor) -> Tensor:
    """Return some rows of a matrix of one part, with the dtype and on the device of `like`."""
    (codes,) = matrix.codes
    inputs = matrix.shape[1]
    own = slice(rows.start, rows.stop)
    if codes.dtype == torch.uint8:
        own = slice(rows.start * inputs // NF4_BLOCK, math.ceil(rows.stop * inputs / NF4_BLOCK))
    codes = codes[own].to(like.device)
    # A CPU's matmul rounds differently by its operands' alignment, which a file does not keep.
    is_unaligned = codes.is_cpu and codes.data_ptr() % ALIGNMENT != 0
    if codes.is_cpu and (is_unaligned or codes.dtype != like.dtype):  # the result is a copy
        _trimmer.on_temporary(len(rows) * inputs * like.dtype.itemsize)
    if matrix.scales is None:
        return codes.to(like.dtype, copy=is_unaligned)
    scales = matrix.scales[own].to(like.device)
    if codes.dtype == torch.int8:
        return codes.to(like.dtype) * scales.to(like.dtype)
    values = choose_nf4_backend(like.device, like.dtype)(codes, scales, like.dtype).flatten()
    return values[: len(rows) * inputs].view(len(rows), inputs)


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


def _to_nf4(values: Tensor) -> tuple[Tensor, Tensor]:
    """Quantize values to NF4; return the codes, two per byte, and each group's scale."""
    missing = -len(values) % NF4_BLOCK  # to fill the last group
    blocks_bn = F.pad(values.float(), (0, missing)).view(-1, NF4_BLOCK)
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
