"""Going through many peers' votes together, some rows of the model at a time.

So a round takes little memory, however large the model is and however many peers there are. A
portion's votes are a byte for each peer and parameter: 1 for up, -1 for down, 0 for none. That
stays in a core's cache, where it is compared and summed faster than lists of positions are.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.codec.signs import SignSource, SignUpdate
from psyche_p2p.codec.vector import VectorLayout, copy_common
from psyche_p2p.errors import ModelError

_STRIP, _MOST_ROWS = 1 << 19, 1 << 12
"""Large tensors are cut into strips of so many elements, or rows (docs/protocol.md)."""
_WORD_BYTES = 8


@dataclass(frozen=True, slots=True)
class Stripe:
    """The same rows of a model at each of some tiers: one strip each of some tensors."""

    layouts: Mapping[int, VectorLayout]
    parts: Mapping[int, slice]
    """Where they are in each tier's vector."""
    largest: VectorLayout

    def narrow(self, values_n: NDArray[np.int8], tier: int) -> NDArray[np.int8]:
        """Of values for the largest tier, those of this one."""
        layout = self.layouts[tier]
        if layout.size == self.largest.size:
            return values_n
        held_n = np.empty(layout.size, values_n.dtype)
        copy_common(self.largest.split(values_n), layout.split(held_n))
        return held_n


def read_together(
    layouts: Mapping[int, VectorLayout], sources: Sequence[tuple[int, SignSource]]
) -> Iterator[tuple[Stripe, NDArray[np.int8]]]:
    """What everybody says of each portion: a row each, laid out as the largest tier has it.

    The layouts are a model's at some tiers. Each source says of which it is; ModelError at the end
    if it has votes on more than that.
    """
    readers = [(tier, _Reader(votes)) for tier, votes in sources]
    for portion in _cut_portions(layouts):
        said_pn = np.zeros((len(readers), portion.largest.size), np.int8)
        for said_n, (tier, reader) in zip(said_pn, readers, strict=True):
            layout = portion.layouts[tier]
            if layout.size == len(said_n):
                reader.fill(said_n, portion.parts[tier])
            else:
                own_n = reader.fill(np.zeros(layout.size, np.int8), portion.parts[tier])
                copy_common(layout.split(own_n), portion.largest.split(said_n))
        yield portion, said_pn
    for tier, reader in readers:
        if reader.reaches(layouts[tier].size):
            raise ModelError(
                f"votes on more than the {layouts[tier].size} parameters of tier {tier}"
            )


def pack_signs(said_pn: NDArray[np.int8]) -> NDArray[np.uint64]:
    """For each row two of bits: where it has votes, and where these are for down."""
    peers, size = said_pn.shape
    used = -(-size // 8)
    bytes_p2b = np.zeros((peers, 2, used + -used % _WORD_BYTES), np.uint8)
    bytes_p2b[:, 0, :used] = np.packbits(said_pn, axis=1)
    bytes_p2b[:, 1, :used] = np.packbits(said_pn < 0, axis=1)
    return bytes_p2b.view(np.uint64)


def count_common(one_2w: NDArray[np.uint64], others_p2w: NDArray[np.uint64]) -> NDArray[np.int64]:
    """Of packed votes, with each of the others: on how many parameters both vote, and alike."""
    both_pw = others_p2w[:, 0] & one_2w[0]
    alike_pw = both_pw & (others_p2w[:, 1] ^ ~one_2w[1])
    counts = [np.bitwise_count(bits).sum(1, np.uint32) for bits in (both_pw, alike_pw)]
    return np.stack(counts, axis=1, dtype=np.int64)


class _Reader:
    """Gives out votes part after part, and has no more than a segment of them."""

    def __init__(self, source: SignSource) -> None:
        self._segments = source.segments()
        self._segment = SignUpdate(np.zeros(0, np.int64), np.zeros(0, np.bool_))

    def reaches(self, position: int) -> bool:
        """Whether it has a vote there or behind."""
        positions = self._segment.positions
        return len(positions) > 0 and int(positions[-1]) >= position

    def fill(self, said_n: NDArray[np.int8], part: slice) -> NDArray[np.int8]:
        """Write the votes on the next part of the vector."""
        while True:
            votes = self._segment.on(part)
            said_n[votes.positions] = votes.signs
            if self.reaches(part.stop) or (following := next(self._segments, None)) is None:
                return said_n
            self._segment = following


def _cut_portions(layouts: Mapping[int, VectorLayout]) -> Iterator[Stripe]:
    """All of a model, as much at a time as is to be in memory."""
    if not layouts:
        return
    ends, largest = dict.fromkeys(layouts, 0), max(layouts, key=lambda tier: layouts[tier].size)
    for rows in _group_strips(layouts[largest].shapes):
        cut, parts = {}, {}
        for tier, one in layouts.items():
            shapes = {name: _take_rows(one.shapes[name], part) for name, part in rows.items()}
            cut[tier] = VectorLayout(shapes)
            parts[tier] = slice(ends[tier], ends[tier] + cut[tier].size)
            ends[tier] = parts[tier].stop
        yield Stripe(cut, parts, cut[largest])


def _group_strips(shapes: Mapping[str, tuple[int, ...]]) -> Iterator[dict[str, slice]]:
    """Which rows of which tensors make a portion."""
    rows, room = dict[str, slice](), _STRIP
    for name, shape in shapes.items():
        count, width = shape[0] if shape else 1, math.prod(shape[1:])
        at_once = max(1, min(_STRIP // width, _MOST_ROWS))
        for begin in range(0, count, at_once):
            size = min(at_once, count - begin) * width
            if name in rows or (rows and size > room):
                yield rows
                rows, room = {}, _STRIP
            rows[name], room = slice(begin, begin + at_once), room - size
    if rows:
        yield rows


def _take_rows(shape: tuple[int, ...], part: slice) -> tuple[int, ...]:
    """What a tensor has of these rows; a smaller tier's may have none."""
    return (max(0, min(shape[0], part.stop) - part.start), *shape[1:]) if shape else ()
