"""The codec of updates and sums: integers on a grid that follows each block's RMS, then zstd.

For a block x of up to 256 values and a size of b bits:

    b = 1     step = mean |x|                                        q = sign(x)
    b > 1     step = max(2^(2 - b) * rms(x), max |x| / largest)      q = round(x / step)

The step is rounded to a quarter of an octave, and sent as one byte. No value is clipped, which
would cost local steps much of their gain, and none is dithered. Encoded, some blocks are

    b (1 byte) | the steps' codes (1 byte a block) | one zstd frame of the packed integers

Reducers must produce equal bytes. So `quantize` uses only correctly rounded operations in a fixed
order, and the version of zstd is part of the protocol.

Shape suffixes: b block, k value in a block.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import numpy as np
import zstandard
from numpy.typing import NDArray

from psyche_p2p.codec.compression import decompress_exactly
from psyche_p2p.errors import WireCode, WireError

BLOCK = 256
MAX_BITS = 8
_QUARTER_OCTAVES = (1.0, 1.1892071, 1.4142135, 1.6817929)
STEPS = np.array([math.ldexp(_QUARTER_OCTAVES[i % 4], i // 4 - 44) for i in range(256)], np.float32)
"""The step that each code stands for: finite, positive and far from subnormal, whatever it is."""
_HALF_A_CODE = 0.91700404  # 2^(-1/8)
_FRAME_BYTES = 64
_ZSTD = zstandard.ZstdCompressionParameters.from_level(1, min_match=7, hash_log=6)
"""Little but Huffman coding: matches in noise cost more bits than they save."""


@dataclass(frozen=True, slots=True, eq=False)
class Quantized:
    """Some blocks of an update or a sum."""

    bits: int
    codes_b: NDArray[np.uint8]
    """Indices into `STEPS`."""
    integers_bk: NDArray[np.int8]

    @staticmethod
    def decode(data: bytes | memoryview, blocks: int) -> Quantized:
        """Invert `encode` for so many blocks of untrusted data, or raise WireError."""
        if len(data) <= 1 + blocks or not 1 <= data[0] <= MAX_BITS:
            cause = f"not a bit width of 1 to {MAX_BITS} and the scales of {blocks} blocks"
            raise WireError(WireCode.MALFORMED, cause)
        bits, width = data[0], _choose_width(data[0])
        packed = decompress_exactly(data[1 + blocks :], blocks * BLOCK * width // 8)
        packed_b1k = np.frombuffer(packed, np.int8).reshape(blocks, 1, BLOCK * width // 8)
        if width < 8:  # a product moves each field to the top, and the shift extends its sign
            lifts = np.array([1 << shift for shift in range(0, 8, width)], np.int8)
            packed_b1k = packed_b1k * lifts[:, None]
            packed_b1k >>= 8 - width
        codes_b = np.frombuffer(data, np.uint8, blocks, 1)
        return Quantized(bits, codes_b, packed_b1k.reshape(blocks, BLOCK))

    def encode(self) -> bytes:
        """Serialize. Narrow integers share a byte, since Huffman codes have whole bits."""
        width, blocks = _choose_width(self.bits), len(self.codes_b)
        fields = self.integers_bk.view(np.uint8).reshape(blocks, 8 // width, BLOCK * width // 8)
        packed = fields[:, 0]
        for index in range(1, 8 // width):
            packed = packed * np.uint8(1 << width) | fields[:, index] & np.uint8((1 << width) - 1)
        frame = zstandard.ZstdCompressor(compression_params=_ZSTD).compress(packed.tobytes())
        return b"".join((bytes([self.bits]), self.codes_b.tobytes(), frame))

    def expand(self, factor: float = 1.0) -> NDArray[np.float32]:
        """Return the values, times `factor`."""
        values_bk = self.integers_bk.astype(np.float32)
        values_bk *= (STEPS[self.codes_b] * np.float32(factor))[:, None]
        return values_bk

    def compute_squared_norm(self) -> float:
        """Return the values' sum of squares, which is the same on every machine."""
        integers_bk = self.integers_bk.astype(np.float32)
        squares_b = np.einsum("bk,bk->b", integers_bk, integers_bk)  # exact: below 2^24
        return math.fsum((np.square(STEPS[self.codes_b], dtype=np.float64) * squares_b).tolist())


def quantize(
    values_bk: Any,
    counts_b: NDArray[np.float32],
    bits: int,
    xp: ModuleType = np,
    to_host: Callable[[Any], Any] = np.asarray,
) -> Quantized:
    """Round blocks that have `counts_b` values each, followed by zeros.

    The values are float32, in an array of the library `xp`: numpy, or torch on any device.
    """
    steps, counts = (xp.asarray(array, device=values_bk.device) for array in (STEPS, counts_b))
    largest = (1 << _choose_width(bits) - 1) - 1
    if bits == 1:
        least_b = _sum_rows(abs(values_bk)) / counts * _HALF_A_CODE
    else:
        rms_b = xp.sqrt(_sum_rows(values_bk * values_bk)) / xp.sqrt(counts)
        wanted_b = rms_b * math.ldexp(_HALF_A_CODE, 2 - bits)
        least_b = xp.maximum(wanted_b, xp.amax(abs(values_bk), 1) / largest)
    codes_b = xp.searchsorted(steps[:-1], least_b)
    rounded_bk = xp.sign(values_bk) if bits == 1 else xp.round(values_bk / steps[codes_b][:, None])
    integers_bk = xp.asarray(xp.clip(rounded_bk, -largest, largest), dtype=xp.int8)
    host_b, host_bk = (np.asarray(to_host(array)) for array in (codes_b, integers_bk))
    return Quantized(bits, host_b.astype(np.uint8), host_bk)


def max_encoded_bytes(blocks: int, bits: int) -> int:
    """Return the size of so many blocks that zstd cannot compress."""
    return _FRAME_BYTES + blocks * (2 + BLOCK * _choose_width(bits) // 8)


def _choose_width(bits: int) -> int:
    """Return the bits of one integer before compression."""
    return min(1 << bits, 8)


def _sum_rows(values_bk: Any) -> Any:
    """Sum by halving: a library's own order of additions may depend on the CPU."""
    while (half := values_bk.shape[1] // 2) > 0:
        values_bk = values_bk[:, :half] + values_bk[:, half:]
    return values_bk[:, 0]
