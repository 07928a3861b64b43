"""Rice codes for increasing integers, split in two streams so that both directions are vectorised.

A sorted set is written as its gaps. Of every gap the lowest r bits go to one stream, and the rest,
in unary, to another (R. F. Rice, "Some practical universal noiseless coding techniques", JPL 79-22,
1979). Bits are packed least significant first. One set has one encoding: padding bits are zero,
lengths are exact, and a decoder accepts nothing else.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.errors import WireCode, WireError

Integers = NDArray[np.int64]


def compute_rice_parameter(universe: int, size: int) -> int:
    """Return the optimal Rice parameter r for a random subset of `size` out of `universe`.

    One more low bit pays while P(gap >= 2**r) exceeds the golden ratio's 0.618, that is while 2**r
    < 0.4812 * universe / size. Integer arithmetic makes all machines agree.
    """
    if size < 1:
        raise ValueError("a set without members is not coded at all")
    parameter = 0
    while (1 << parameter) * size * 10_000 < 4812 * universe:
        parameter += 1
    return parameter


def compute_gaps(values: Integers, counts: Integers) -> Integers:
    """Return the gaps of concatenated sorted sets."""
    gaps, starts = count_between(values), _starts(counts)
    gaps[starts] = values[starts]
    return gaps


def restore_values(gaps: Integers, counts: Integers) -> Integers:
    """Invert `compute_gaps`."""
    steps, starts = gaps + 1, _starts(counts)
    steps[starts[1:]] -= np.add.reduceat(steps, starts)[:-1]
    steps[:1] -= 1
    np.cumsum(steps, out=steps)
    return steps


def count_between(values: Integers) -> Integers:
    """Count the integers skipped before each of these increasing values, starting at 0."""
    gaps: Integers = values.copy()
    gaps[1:] -= values[:-1]
    gaps[1:] -= 1
    return gaps


def encode_low_bits(gaps: NDArray[np.integer], parameter: int) -> bytes:
    """Pack the lowest `parameter` bits of every gap."""
    bits, low = np.empty((len(gaps), parameter), np.uint8), gaps.astype(np.uint16)
    for place in range(parameter):  # a column at a time: ten times as fast as all at once
        bits[:, place] = (low >> place) & 1
    return np.packbits(bits.reshape(-1), bitorder="little").tobytes()


def decode_low_bits(data: memoryview, size: int, parameter: int) -> NDArray[np.uint16]:
    """Invert `encode_low_bits`; the data must have the exact length."""
    bits = unpack_bits("low bits", data, size * parameter).view(np.uint8).reshape(size, parameter)
    gaps = np.zeros(size, np.uint16)
    for column in bits.T[::-1]:
        gaps += gaps
        gaps |= column
    return gaps


def low_bits_bytes(size: int, parameter: int) -> int:
    """Return the length of the output of `encode_low_bits`."""
    return (size * parameter + 7) // 8


def encode_unary(numbers: Integers) -> bytes:
    """Encode each number as that many 0 bits followed by a 1."""
    if not len(numbers):
        return b""
    ends = numbers + 1
    bits = np.zeros(int(np.cumsum(ends, out=ends)[-1]) + 1, np.uint8)
    bits[ends] = 1
    return np.packbits(bits[1:], bitorder="little").tobytes()


def decode_unary(data: memoryview, size: int) -> Integers:
    """Decode exactly `size` unary numbers, rejecting trailing bytes."""
    bits = np.unpackbits(np.frombuffer(data, np.uint8), bitorder="little")
    ends = np.flatnonzero(bits.view(np.bool_))  # ten times as fast as on integers
    if len(ends) != size:
        raise WireError(WireCode.MALFORMED, f"{len(ends)} unary numbers where {size} must be")
    used = (int(ends[-1]) + 8) // 8 if size else 0
    require_length("unary numbers", data, used)
    return count_between(ends)


def unpack_bits(what: str, data: memoryview, size: int) -> NDArray[np.bool_]:
    """Unpack so many bits; the padding must be zero."""
    require_length(what, data, (size + 7) // 8)
    bits = np.unpackbits(np.frombuffer(data, np.uint8), bitorder="little").view(np.bool_)
    if bits[size:].any():
        raise WireError(WireCode.NOT_CANONICAL, f"{what}: padding bits that are not zero")
    return bits[:size]


def require_length(what: str, data: memoryview, expected: int) -> None:
    """Raise WireError unless the data has the expected length."""
    if len(data) != expected:
        raise WireError(WireCode.MALFORMED, f"{what}: {len(data)} bytes where {expected} must be")


def _starts(counts: Integers) -> Integers:
    """Return the start index of each non-empty set."""
    ends = np.cumsum(counts, dtype=np.int64)
    return (ends - counts)[counts > 0]
