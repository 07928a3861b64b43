"""Conversions for a replicated state in float16 (`optimizer.state_dtype`).

Rounding is IEEE 754's, to nearest and ties to even, but it saturates at ±65,504. No step has a
subnormal float32 as its result, so the bits are the same whether or not a thread flushes those.

numpy's own casts overflow to infinity. They are also many times slower on values below 6e-5, which
are subnormal in float16, and of which a momentum has many.
"""

from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

_IN_CACHE = 1 << 15
"""The values that are converted at a time, so that the temporaries stay in the CPU cache."""
with np.errstate(invalid="ignore"):  # on ARM, the signaling NaNs would cause a warning
    _WIDENED = np.arange(1 << 16, dtype=np.uint16).view(np.float16).astype(np.float32)
    """The value of each of float16's bit patterns."""
# These are bit patterns of float32.
_MAGNITUDE = 0x7FFF_FFFF
_EXPONENT = 0x7F80_0000
_LARGEST = np.float32(65504).view(np.uint32)
_LEAST_NORMAL = np.float32(2.0**-14).view(np.uint32)
_DROPPED_BITS = 13
"""float32 has 23 bits of mantissa, and float16 has 10."""


def widen(values: NDArray[Any]) -> NDArray[np.float32]:
    """Return float16 or float32 values as float32, which is exact. The latter are not copied."""
    if values.dtype == np.float32:
        return values
    bits_n = values.reshape(-1).view(np.uint16)
    wide_n = np.empty(values.size, np.float32)
    for begin in range(0, values.size, _IN_CACHE):
        part = slice(begin, begin + _IN_CACHE)
        _WIDENED.take(bits_n[part], out=wide_n[part], mode="wrap")  # skips the check of bounds
    return wide_n.reshape(values.shape)


def round_to(values: NDArray[np.float32], dtype: DTypeLike) -> NDArray[Any]:
    """Return float32 values as float16 or float32. For the latter they are not copied."""
    if np.dtype(dtype) == np.float32:
        return values
    bits_n = values.reshape(-1).view(np.uint32)
    narrow_n = np.empty(values.size, np.uint16)
    for begin in range(0, values.size, _IN_CACHE):
        part = slice(begin, begin + _IN_CACHE)
        narrow_n[part] = _round_bits(bits_n[part])
    return narrow_n.view(np.float16).reshape(values.shape)


def _round_bits(bits_n: NDArray[np.uint32]) -> NDArray[np.uint32]:
    """Return the bit patterns in float16 of those in float32."""
    magnitudes_n = np.minimum(bits_n & _MAGNITUDE, _LARGEST)
    powers_n = np.maximum(magnitudes_n & _EXPONENT, _LEAST_NORMAL)
    # Adding 2^13 times a value's power of two makes the CPU round away the dropped bits. The sum's
    # mantissa then counts the value in units of float16's last place.
    addends_n = powers_n + (_DROPPED_BITS << 23)
    sums_n = magnitudes_n.view(np.float32) + addends_n.view(np.float32)
    rounded_n = sums_n.view(np.uint32) - addends_n
    # That count includes a normal number's leading one, which carries into the exponent.
    rounded_n += (powers_n - _LEAST_NORMAL) >> _DROPPED_BITS
    rounded_n |= (bits_n >> 16) & 0x8000  # the sign
    return rounded_n
