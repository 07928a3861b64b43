"""Compact, canonical encoding of a sparse sign update as the sections of a blob.

The parameter vector (`vector.py`) is cut into groups of `BLOCK` = 4,096 elements. 256 groups form a
segment, whose part of each section is padded to a byte, so that a reader holds only one at a time.

    counts  signs per group: uint16, little-endian
    low     low bits of the gaps between signs, as many as suit the group's count (`rice.py`);
            ordered by width, each width padded to a byte
    unary   the rest of every gap
    down    one bit a sign, 1 for down

The number of parameters is not encoded: the reader knows it from the run.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Protocol

import numpy as np
from numpy.typing import NDArray
from typing_extensions import TypeVar

from psyche_p2p.codec.rice import (
    Integers,
    compute_gaps,
    compute_rice_parameter,
    count_between,
    decode_low_bits,
    encode_low_bits,
    encode_unary,
    low_bits_bytes,
    pack_bits,
    require_length,
    restore_values,
    unpack_bits,
)
from psyche_p2p.errors import WireCode, WireError

BLOCK = 4096
_SEGMENT = 256 * BLOCK
SECTIONS = ("counts", "low", "unary", "down")

_LENGTHS = struct.Struct("<3I")

Buffer = bytes | bytearray | memoryview

_LOW_BITS = np.array([0, *(compute_rice_parameter(BLOCK, count) for count in range(1, BLOCK + 1))])
"""The Rice parameter, indexed by a group's sign count."""


@dataclass(frozen=True, slots=True, eq=False)
class SignUpdate:
    """A sparse sign update: the parameters to move by one step, and their directions."""

    positions: NDArray[np.int64]
    """Indices into the parameter vector, strictly increasing."""
    down: NDArray[np.bool_]

    @staticmethod
    def of(signs_n: NDArray[np.int8]) -> SignUpdate:
        """Convert dense signs."""
        positions = np.flatnonzero(signs_n != 0)  # several times as fast as on integers
        return SignUpdate(positions, signs_n[positions] < 0)

    def __len__(self) -> int:
        return len(self.positions)

    @property
    def values(self) -> NDArray[np.int8]:
        """The signs as 1 (up) and -1 (down); `np.where` would take ten times as long."""
        return 1 - 2 * self.down.view(np.int8)

    def on(self, part: slice) -> SignUpdate:
        """Restrict the update to `part`, with positions relative to its start."""
        begin, end = np.searchsorted(self.positions, (part.start, part.stop))
        return SignUpdate(self.positions[begin:end] - part.start, self.down[begin:end])

    def segments(self) -> Iterator[SignUpdate]:
        """Yield the whole update as one segment."""
        yield self


class SignSource(Protocol):
    """A sign update that may be too large to decode at once."""

    def segments(self) -> Iterator[SignUpdate]:
        """Yield the update in consecutive segments."""


SignsT_co = TypeVar("SignsT_co", bound=SignSource, default=SignUpdate, covariant=True)


def encode_signs(signs: SignUpdate, size: int) -> dict[str, bytes]:
    """Encode an update on `size` parameters as named, ordered sections."""
    edges = np.searchsorted(signs.positions, [*range(0, size, _SEGMENT), size])
    segments = [
        _encode_segment(
            SignUpdate(signs.positions[begin:end] - first, signs.down[begin:end]),
            min(_SEGMENT, size - first),
        )
        for first, begin, end in zip(range(0, size, _SEGMENT), edges, edges[1:], strict=False)
    ]
    return {
        name: b"".join(parts)
        for name, parts in zip(SECTIONS, zip(*segments, strict=True), strict=True)
    }


def decode_signs(sections: Mapping[str, Buffer], size: int) -> SignUpdate:
    """Invert `encode_signs`; raise WireError for anything that it cannot produce."""
    return join_signs(list(iterate_signs(sections, size)))


def pack_signs(signs: SignUpdate, size: int) -> bytes:
    """Encode an update as one string: the lengths of all sections but the last, then each."""
    sections = list(encode_signs(signs, size).values()) if size else [b""] * len(SECTIONS)
    return b"".join([_LENGTHS.pack(*map(len, sections[:-1])), *sections])


def unpack_signs(data: memoryview, size: int) -> SignUpdate:
    """Invert `pack_signs`; raise WireError for anything that it cannot produce."""
    require_length("section lengths", data[: _LENGTHS.size], _LENGTHS.size)
    edges = list(accumulate(_LENGTHS.unpack_from(data), initial=_LENGTHS.size))
    require_length("sections", data[: edges[-1]], edges[-1])
    parts = (data[begin:end] for begin, end in pairwise([*edges, len(data)]))
    return decode_signs(dict(zip(SECTIONS, parts, strict=True)), size)


def join_signs(segments: Sequence[SignUpdate]) -> SignUpdate:
    """Concatenate consecutive segments."""
    return SignUpdate(
        np.concatenate([np.zeros(0, np.int64), *(segment.positions for segment in segments)]),
        np.concatenate([np.zeros(0, np.bool_), *(segment.down for segment in segments)]),
    )


def iterate_signs(sections: Mapping[str, Buffer], size: int) -> Iterator[SignUpdate]:
    """Decode and validate an update one segment at a time."""
    if tuple(sections) != SECTIONS:
        cause = f"sections {', '.join(sections)} where {', '.join(SECTIONS)} must be"
        raise WireError(WireCode.MALFORMED, cause)
    rest = {name: memoryview(data) for name, data in sections.items()}
    require_length("counts", rest["counts"], 2 * -(-size // BLOCK))
    for first in range(0, size, _SEGMENT):
        segment = _decode_segment(rest, min(_SEGMENT, size - first))
        yield SignUpdate(segment.positions + first, segment.down)
    for name, data in rest.items():
        require_length(f"{name} after the last sign", data, 0)


def compute_bound_bits(signs: SignUpdate, size: int) -> float:
    """Return the entropy bound, in bits, for signs spread uniformly within their groups."""
    counts = np.bincount(signs.positions // BLOCK, minlength=-(-size // BLOCK))
    kinds, blocks = np.unique(counts, return_counts=True)
    return len(signs) + sum(
        int(number) * math.log2(math.comb(BLOCK, int(count)))
        for count, number in zip(kinds, blocks, strict=True)
    )


def _encode_segment(signs: SignUpdate, size: int) -> tuple[bytes, bytes, bytes, bytes]:
    counts = np.diff(np.searchsorted(signs.positions, range(0, size + BLOCK, BLOCK)))
    gaps, widths = compute_gaps(signs.positions, counts, BLOCK), _LOW_BITS[counts]
    grouped = _reorder(gaps.astype(np.uint16), counts, np.argsort(widths, kind="stable"))
    low = b"".join(encode_low_bits(grouped[part], width) for width, part in _find_groups(counts))
    return (
        counts.astype("<u2").tobytes(),
        low,
        encode_unary(gaps >> np.repeat(widths, counts)),
        pack_bits(signs.down),
    )


def _decode_segment(rest: dict[str, memoryview], size: int) -> SignUpdate:
    """Decode the next segment, consuming its bytes from `rest`."""
    blocks = -(-size // BLOCK)
    counts = np.frombuffer(_take(rest, "counts", 2 * blocks), "<u2").astype(np.int64)
    sizes = np.minimum(size - BLOCK * np.arange(blocks), BLOCK)
    if (counts > sizes).any():
        cause = f"{counts.max()} signs in one block, at most {BLOCK} are possible"
        raise WireError(WireCode.OUT_OF_RANGE, cause)
    entries = int(counts.sum())
    gaps = _take_unary(rest, counts)
    gaps <<= np.repeat(_LOW_BITS[counts], counts)
    gaps |= _take_low_bits(rest, counts)
    positions = restore_values(gaps, counts, BLOCK)
    last = np.cumsum(counts)[counts > 0] - 1
    if (positions[last] >= (BLOCK * np.arange(blocks) + sizes)[counts > 0]).any():
        raise WireError(WireCode.OUT_OF_RANGE, "a sign beyond the end of its block")
    down = unpack_bits("down", _take(rest, "down", (entries + 7) // 8), entries)
    return SignUpdate(positions, down)


def _take(rest: dict[str, memoryview], name: str, size: int) -> memoryview:
    taken, rest[name] = rest[name][:size], rest[name][size:]
    return taken


def _take_unary(rest: dict[str, memoryview], counts: Integers) -> Integers:
    """Consume one unary number per sign, reading no more bytes than they can need."""
    entries = int(counts.sum())
    most = entries + int((BLOCK >> _LOW_BITS[counts[counts > 0]]).sum())
    data = np.frombuffer(rest["unary"][: (most + 7) // 8], np.uint8)
    ends = np.flatnonzero(np.unpackbits(data, bitorder="little").view(np.bool_))
    if len(ends) < entries:
        raise WireError(WireCode.MALFORMED, f"gaps of {len(ends)} signs where {entries} must be")
    used = (int(ends[entries - 1]) + 8) // 8 if entries else 0
    if len(ends) > entries and ends[entries] < 8 * used:
        raise WireError(WireCode.NOT_CANONICAL, "gaps: padding bits that are not zero")
    rest["unary"] = rest["unary"][used:]
    return count_between(ends[:entries])


def _take_low_bits(rest: dict[str, memoryview], counts: Integers) -> NDArray[np.uint16]:
    """Consume the low bits of every gap, and return them in position order."""
    grouped = np.zeros(counts.sum(), np.uint16)
    for width, part in _find_groups(counts):
        number = part.stop - part.start
        data = _take(rest, "low", low_bits_bytes(number, width))
        grouped[part] = decode_low_bits(data, number, width)
    order = np.argsort(_LOW_BITS[counts], kind="stable")
    return _reorder(grouped, counts[order], np.argsort(order))


def _find_groups(counts: Integers) -> list[tuple[int, slice]]:
    """Return each nonzero Rice parameter with its slice of the gaps, sorted by parameter."""
    ends = np.cumsum(np.bincount(_LOW_BITS[counts], counts), dtype=np.int64).tolist()
    return [
        (width, slice(*ends_pair))
        for width, ends_pair in enumerate(pairwise(ends), 1)
        if ends_pair[0] < ends_pair[1]
    ]


def _reorder(values: NDArray[np.uint16], counts: Integers, order: Integers) -> NDArray[np.uint16]:
    """Permute consecutive runs of `counts` values."""
    edges = [0, *np.cumsum(counts).tolist()]
    return np.concatenate([values[edges[run] : edges[run + 1]] for run in order.tolist()])
