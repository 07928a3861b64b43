"""The codec of updates and sums: integers on a grid that follows each block's RMS, then zstd.

For a block x of up to 256 values and a nominal size of b bits per value:

    b = 1     step = mean |x|                                        q = sign(x)
    b = 1.2   step = max(min(2 * rms(x), max |x|), max |x| / 7)      q = round(x / step)
    b >= 2    step = max(2^(2 - b) * rms(x), max |x| / largest)      q = round(x / step)

Here `largest` is the largest integer that can be sent. The step is rounded to a quarter of an
octave (a power of 2^(1/4)), and sent as a one-byte *code*. No value is clipped, because clipping
would cost local steps much of their gain, and none is dithered. A sequence of blocks is encoded as

    b's index (1 byte) | the steps' codes (1 byte a block) | one zstd frame of the packed integers

Reducers must produce equal bytes. So by default `quantize` uses only correctly rounded operations
in a fixed order, and the version of zstd is part of the protocol.

Shape suffixes, which are unrelated to the b above: b block, k value in a block.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from types import ModuleType
from typing import Any

import numpy as np
import zstandard
from numpy.typing import NDArray

from psyche_p2p.codec.compression import decompress_exactly
from psyche_p2p.common.errors import WireCode, WireError
from psyche_p2p.config.optimizers import BIT_WIDTHS, COARSE_BITS

BLOCK = 256
"""The number of values in a block, which share one step."""
_QUARTER_OCTAVES = (1.0, 1.1892071, 1.4142135, 1.6817929)
STEPS = np.array([math.ldexp(_QUARTER_OCTAVES[i % 4], i // 4 - 44) for i in range(256)], np.float32)
"""The step that each one-byte code stands for, from 2^-44 up in quarters of an octave.

All are finite, positive and normal floats, so no byte is an invalid code.
"""
_HALF_A_CODE = 0.91700404
"""2^(-1/8), which is half the distance between two steps on a logarithmic scale.

`quantize` takes the first step at or above a value. Scaling the value by this factor beforehand
turns that rounding up into rounding to the nearest step.
"""
_FRAME_BYTES = 64
"""The bytes that an encoding may spend on its bit width and on zstd's frame header."""
_ZSTD = zstandard.ZstdCompressionParameters.from_level(1, min_match=7, hash_log=6)
"""Settings under which zstd does little more than Huffman coding.

The integers are noise, in which encoding a repeated sequence costs more than it saves.
"""


@dataclass(frozen=True, eq=False)
class Quantized:
    """Quantized blocks of an update or a sum. A value is its integer times its block's step."""

    bits: float
    codes_b: NDArray[np.uint8]
    """Indices into `STEPS`."""
    integers_bk: NDArray[np.int8]

    @staticmethod
    def decode(data: bytes | memoryview, blocks: int) -> Quantized:
        """Invert `encode` for untrusted data that must hold `blocks` blocks, or raise WireError."""
        # Byte 0 names the bit width, then comes one code for each block, and the rest is zstd's.
        if len(data) <= 1 + blocks or data[0] >= len(BIT_WIDTHS):
            cause = f"not a known bit width and the scales of {blocks} blocks"
            raise WireError(WireCode.MALFORMED, cause)
        bits = BIT_WIDTHS[data[0]]
        width = _choose_width(bits)
        packed = decompress_exactly(data[1 + blocks :], blocks * BLOCK * width // 8)
        packed_b1k = np.frombuffer(packed, np.int8).reshape(blocks, 1, BLOCK * width // 8)
        if width < 8:
            # Each byte holds several integers. Multiplying an int8 by a power of two moves one of
            # them to the top bits, and the arithmetic shift brings it down with its sign extended.
            lifts = np.array([1 << shift for shift in range(0, 8, width)], np.int8)
            packed_b1k = packed_b1k * lifts[:, None]
            packed_b1k >>= 8 - width
        codes_b = np.frombuffer(data, np.uint8, blocks, 1)
        return Quantized(bits, codes_b, packed_b1k.reshape(blocks, BLOCK))

    def encode(self) -> bytes:
        """Return the encoded blocks.

        Narrow integers are packed several to a byte before they are compressed: Huffman coding
        spends at least one whole bit on each byte.
        """
        width = _choose_width(self.bits)
        per_byte = 8 // width
        blocks = len(self.codes_b)
        # A block is cut into `per_byte` parts. Byte j gets the j-th integer of each part, and the
        # first part ends up in the highest bits.
        fields = self.integers_bk.view(np.uint8).reshape(blocks, per_byte, BLOCK // per_byte)
        low_bits = np.uint8((1 << width) - 1)
        packed = fields[:, 0]
        for index in range(1, per_byte):
            packed = (packed * np.uint8(1 << width)) | (fields[:, index] & low_bits)
        frame = zstandard.ZstdCompressor(compression_params=_ZSTD).compress(packed.ravel().data)
        return b"".join((bytes([BIT_WIDTHS.index(self.bits)]), self.codes_b.tobytes(), frame))

    def expand(self, factor: float | NDArray[np.float64] = 1.0) -> NDArray[np.float32]:
        """Return the values, times one factor or one for each block."""
        values_bk = self.integers_bk.astype(np.float32)
        values_bk *= (STEPS[self.codes_b] * np.asarray(factor, np.float32))[:, None]
        return values_bk

    def has_values_of(self, other: Quantized) -> bool:
        """Return True if both have the same integers on the same grids."""
        has_grids = np.array_equal(self.codes_b, other.codes_b)
        return has_grids and np.array_equal(self.integers_bk, other.integers_bk)

    def compute_squared_norm(self) -> float:
        """Return the values' sum of squares, which is the same on every machine."""
        return self._squared_norm

    def compute_block_squares(self) -> NDArray[np.float64]:
        """Return each block's sum of squared values, which is the same on every machine."""
        return np.square(STEPS[self.codes_b].astype(np.float64)) * self.squares_b

    @cached_property
    def _squared_norm(self) -> float:
        return math.fsum(self.compute_block_squares().tolist())

    @cached_property
    def squares_b(self) -> NDArray[np.float32]:
        """The sum of each block's squared integers."""
        integers_bk = self.integers_bk.astype(np.float32)
        # A block's sum is at most 256 * 128^2 = 2^22, which float32 adds exactly in any order.
        squares_b: NDArray[np.float32] = np.vecdot(integers_bk, integers_bk)
        return squares_b


def quantize(
    values_bk: Any,
    counts_b: NDArray[np.float32],
    bits: float,
    xp: ModuleType = np,
    to_host: Callable[[Any], Any] = np.asarray,
    *,
    is_portable: bool = True,
) -> Quantized:
    """Quantize blocks. Block b holds `counts_b[b]` values, and is padded with zeros after them.

    The values are float32, in an array of the library `xp`: numpy, or torch on any device.
    Unless `is_portable`, squares are added in the library's own order. That is several times as
    fast, but another machine may round a step the other way.
    """
    steps = xp.asarray(STEPS, device=values_bk.device)
    counts = xp.asarray(counts_b, device=values_bk.device)
    largest = 2 ** (_choose_width(bits) - 1) - 1  # of a signed integer of that width
    if bits == 1:
        least_b = _sum_rows(abs(values_bk)) / counts * _HALF_A_CODE
    else:
        if is_portable:
            squares_b = _sum_rows(values_bk * values_bk)
        else:
            squares_b = xp.linalg.vecdot(values_bk, values_bk)
        step_per_rms = math.ldexp(_HALF_A_CODE, 2 - math.floor(bits))
        least_b = xp.sqrt(squares_b) / xp.sqrt(counts) * step_per_rms
        # A block with an outlier gets a coarser step, so that the outlier is not clipped. No value
        # exceeds sqrt(BLOCK) times the RMS, so with 3 or 4 bits there is no need to look for one.
        if largest * step_per_rms <= math.sqrt(BLOCK):
            peak_b = xp.amax(abs(values_bk), 1)
            if bits == COARSE_BITS:
                # Values of one magnitude would lie at half a step, and all vanish or all double.
                least_b = xp.minimum(least_b, peak_b * _HALF_A_CODE)
            least_b = xp.maximum(least_b, peak_b / largest)
    # The first step that is at least `least_b`. Leaving out the last one caps the code at 255.
    codes_b = xp.searchsorted(steps[:-1], least_b)
    if bits == 1:
        rounded_bk = xp.sign(values_bk)
    else:
        rounded_bk = values_bk / steps[codes_b][:, None]
        xp.round(rounded_bk, out=rounded_bk)
    host_b = np.asarray(to_host(codes_b)).astype(np.uint8)
    if (host_b == len(STEPS) - 1).any():  # only a capped step can be too fine for its block
        rounded_bk = xp.clip(rounded_bk, -largest, largest)
    integers_bk = xp.asarray(rounded_bk, dtype=xp.int8)
    return Quantized(bits, host_b, np.asarray(to_host(integers_bk)))


def max_encoded_bytes(blocks: int, bits: float) -> int:
    """Return the size limit of an encoding of `blocks` blocks, if zstd saves nothing."""
    # Each block gets 2 bytes beyond its integers: its code, and one to spare.
    return _FRAME_BYTES + blocks * (2 + BLOCK * _choose_width(bits) // 8)


def _choose_width(bits: float) -> int:
    """Return the bits that one integer takes before compression.

    That is 2 if `bits` is 1, 4 if `bits` is 1.2 or 2, and otherwise 8.
    """
    return min(1 << math.ceil(bits), 8)


def _sum_rows(values_bk: Any) -> Any:
    """Sum by halving: a library's own order of additions may depend on the CPU."""
    while (half := values_bk.shape[1] // 2) > 0:
        values_bk = values_bk[:, :half] + values_bk[:, half:]
    return values_bk[:, 0]
