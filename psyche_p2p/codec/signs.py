"""A peer's votes on the parameters as the sections of a blob, and back: tight and canonical.

The parameters are one vector (`vector.py`), cut into blocks of 4,096 elements. 256 blocks are a
segment, whose part of each section is padded to a byte, so that a reader never holds more than one.

    counts  how many votes each block has: uint16, little-endian
    low     the low bits of every gap between votes, as many as suit the block's count (`rice.py`):
            the gaps with 1 low bit first, each group padded to a byte
    unary   the rest of every gap
    down    one bit a vote, 1 for down

How many parameters there are comes from what the reader itself knows of the run.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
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

Buffer = bytes | bytearray | memoryview

_LOW_BITS = np.array([0, *(compute_rice_parameter(BLOCK, count) for count in range(1, BLOCK + 1))])
"""Of a gap, by its block's count of votes."""


@dataclass(frozen=True, slots=True, eq=False)
class SignUpdate:
    """Which parameters a peer wants to move by a step, and which of these down."""

    positions: NDArray[np.int64]
    """In the vector, strictly rising."""
    down: NDArray[np.bool_]

    def __len__(self) -> int:
        return len(self.positions)

    @property
    def signs(self) -> NDArray[np.int8]:
        """1 for up and -1 for down; `np.where` would take ten times as long."""
        return 1 - 2 * self.down.view(np.int8)

    def on(self, part: slice) -> SignUpdate:
        """Those on a part of the vector, as votes on it alone."""
        begin, end = np.searchsorted(self.positions, (part.start, part.stop))
        return SignUpdate(self.positions[begin:end] - part.start, self.down[begin:end])

    def segments(self) -> Iterator[SignUpdate]:
        """All at once."""
        yield self


class SignSource(Protocol):
    """Votes that may be more than memory has room for."""

    def segments(self) -> Iterator[SignUpdate]:
        """All of them, in parts that follow each other."""


SignsT_co = TypeVar("SignsT_co", bound=SignSource, default=SignUpdate, covariant=True)


def encode_signs(votes: SignUpdate, size: int) -> dict[str, bytes]:
    """The sections of votes on so many parameters, by name and in order."""
    edges = np.searchsorted(votes.positions, [*range(0, size, _SEGMENT), size])
    segments = [
        _encode_segment(
            SignUpdate(votes.positions[begin:end] - first, votes.down[begin:end]),
            min(_SEGMENT, size - first),
        )
        for first, begin, end in zip(range(0, size, _SEGMENT), edges, edges[1:], strict=False)
    ]
    return {
        name: b"".join(parts)
        for name, parts in zip(SECTIONS, zip(*segments, strict=True), strict=True)
    }


def decode_signs(sections: Mapping[str, Buffer], size: int) -> SignUpdate:
    """The inverse; WireError for anything `encode_signs` cannot write."""
    return join_votes(list(iterate_votes(sections, size)))


def join_votes(segments: Sequence[SignUpdate]) -> SignUpdate:
    """Votes on parts that follow each other."""
    return SignUpdate(
        np.concatenate([segment.positions for segment in segments]),
        np.concatenate([segment.down for segment in segments]),
    )


def iterate_votes(sections: Mapping[str, Buffer], size: int) -> Iterator[SignUpdate]:
    """The votes segment after segment, for whoever only checks them."""
    if tuple(sections) != SECTIONS:
        cause = f"sections {', '.join(sections)} where {', '.join(SECTIONS)} must be"
        raise WireError(WireCode.MALFORMED, cause)
    rest = {name: memoryview(data) for name, data in sections.items()}
    require_length("counts", rest["counts"], 2 * -(-size // BLOCK))
    for first in range(0, size, _SEGMENT):
        segment = _decode_segment(rest, min(_SEGMENT, size - first))
        yield SignUpdate(segment.positions + first, segment.down)
    for name, data in rest.items():
        require_length(f"{name} after the last vote", data, 0)


def compute_bound_bits(votes: SignUpdate, size: int) -> float:
    """The bits that no code can do without, for votes spread evenly over their blocks."""
    counts = np.bincount(votes.positions // BLOCK, minlength=-(-size // BLOCK))
    kinds, blocks = np.unique(counts, return_counts=True)
    return len(votes) + sum(
        int(number) * math.log2(math.comb(BLOCK, int(count)))
        for count, number in zip(kinds, blocks, strict=True)
    )


def _encode_segment(votes: SignUpdate, size: int) -> tuple[bytes, bytes, bytes, bytes]:
    counts = np.diff(np.searchsorted(votes.positions, range(0, size + BLOCK, BLOCK)))
    gaps, widths = compute_gaps(votes.positions, counts, BLOCK), _LOW_BITS[counts]
    grouped = _reorder(gaps.astype(np.uint16), counts, np.argsort(widths, kind="stable"))
    low = b"".join(encode_low_bits(grouped[part], width) for width, part in _find_groups(counts))
    return (
        counts.astype("<u2").tobytes(),
        low,
        encode_unary(gaps >> np.repeat(widths, counts)),
        pack_bits(votes.down),
    )


def _decode_segment(rest: dict[str, memoryview], size: int) -> SignUpdate:
    """The next segment; what it took is gone from the rest of every section."""
    blocks = -(-size // BLOCK)
    counts = np.frombuffer(_take(rest, "counts", 2 * blocks), "<u2").astype(np.int64)
    sizes = np.minimum(size - BLOCK * np.arange(blocks), BLOCK)
    if (counts > sizes).any():
        cause = f"{counts.max()} votes in one block, at most {BLOCK} are possible"
        raise WireError(WireCode.OUT_OF_RANGE, cause)
    entries = int(counts.sum())
    gaps = _take_unary(rest, counts)
    gaps <<= np.repeat(_LOW_BITS[counts], counts)
    gaps |= _take_low_bits(rest, counts)
    positions = restore_values(gaps, counts, BLOCK)
    last = np.cumsum(counts)[counts > 0] - 1
    if (positions[last] >= (BLOCK * np.arange(blocks) + sizes)[counts > 0]).any():
        raise WireError(WireCode.OUT_OF_RANGE, "a vote behind the end of its block")
    down = unpack_bits("down", _take(rest, "down", (entries + 7) // 8), entries)
    return SignUpdate(positions, down)


def _take(rest: dict[str, memoryview], name: str, size: int) -> memoryview:
    taken, rest[name] = rest[name][:size], rest[name][size:]
    return taken


def _take_unary(rest: dict[str, memoryview], counts: Integers) -> Integers:
    """As many numbers as there are votes, from no more bytes than these can need."""
    entries = int(counts.sum())
    most = entries + int((BLOCK >> _LOW_BITS[counts[counts > 0]]).sum())
    data = np.frombuffer(rest["unary"][: (most + 7) // 8], np.uint8)
    ends = np.flatnonzero(np.unpackbits(data, bitorder="little").view(np.bool_))
    if len(ends) < entries:
        raise WireError(WireCode.MALFORMED, f"gaps of {len(ends)} votes where {entries} must be")
    used = (int(ends[entries - 1]) + 8) // 8 if entries else 0
    if len(ends) > entries and ends[entries] < 8 * used:
        raise WireError(WireCode.NOT_CANONICAL, "gaps: padding bits that are not zero")
    rest["unary"] = rest["unary"][used:]
    return count_between(ends[:entries])


def _take_low_bits(rest: dict[str, memoryview], counts: Integers) -> NDArray[np.uint16]:
    """Those of every gap, in the order of the votes."""
    grouped = np.zeros(counts.sum(), np.uint16)
    for width, part in _find_groups(counts):
        number = part.stop - part.start
        data = _take(rest, "low", low_bits_bytes(number, width))
        grouped[part] = decode_low_bits(data, number, width)
    order = np.argsort(_LOW_BITS[counts], kind="stable")
    return _reorder(grouped, counts[order], np.argsort(order))


def _find_groups(counts: Integers) -> list[tuple[int, slice]]:
    """Where the gaps with each number of low bits lie, if they are sorted by it; but for none."""
    ends = np.cumsum(np.bincount(_LOW_BITS[counts], counts), dtype=np.int64).tolist()
    return [(width, slice(*one)) for width, one in enumerate(pairwise(ends), 1) if one[0] < one[1]]


def _reorder(values: NDArray[np.uint16], counts: Integers, order: Integers) -> NDArray[np.uint16]:
    """Runs of so many values each, in another order."""
    edges = [0, *np.cumsum(counts).tolist()]
    return np.concatenate([values[edges[one] : edges[one + 1]] for one in order.tolist()])
