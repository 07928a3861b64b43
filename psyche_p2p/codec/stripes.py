"""Decode many peers' sign updates in lockstep, one stripe of the model at a time.

Memory thus stays small for any model size and peer count. A stripe is dense int8, one row per peer:
1 for up, -1 for down, 0 for no sign. It stays in the CPU cache, where it is compared and summed
faster than lists of positions.

With G shards, stripe i belongs to shard i mod G.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.codec.signs import SignSource, SignUpdate
from psyche_p2p.codec.vector import VectorLayout, copy_common
from psyche_p2p.errors import ModelError

_STRIP, _MOST_ROWS = 1 << 19, 1 << 12
"""Maximum elements and rows of a strip of a large tensor (docs/reference/protocol.md)."""
_STRIPES_A_SHARD = 4
"""A small model is cut into about so many, so that all shards get a part."""
_ValueT = TypeVar("_ValueT", bound=np.generic)


@dataclass(frozen=True, slots=True)
class Stripe:
    """A slice of the model at several tiers: one strip of rows from each of some tensors."""

    layouts: Mapping[int, VectorLayout]
    parts: Mapping[int, slice]
    """The stripe's slice of each tier's vector."""
    largest: VectorLayout
    rows: Mapping[str, slice]
    """The rows that it takes from each tensor."""

    def narrow(self, values_n: NDArray[_ValueT], tier: int) -> NDArray[_ValueT]:
        """Restrict values in the largest tier's layout to `tier`."""
        layout = self.layouts[tier]
        if layout.size == self.largest.size:
            return values_n
        held_n = np.empty(layout.size, values_n.dtype)
        copy_common(self.largest.split(values_n), layout.split(held_n))
        return held_n


def read_together(
    layouts: Mapping[int, VectorLayout],
    sources: Sequence[tuple[int, SignSource]],
    stripes: Iterable[Stripe] | None = None,
) -> Iterator[tuple[Stripe, NDArray[np.int8]]]:
    """Yield each stripe with one row of signs per source, in the largest tier's layout.

    `sources` pairs each update with its tier, a key of `layouts`. `stripes` selects some stripes,
    in order. Raises ModelError at the end if an update reaches beyond its tier's vector.
    """
    readers = [(tier, _Reader(signs)) for tier, signs in sources]
    for stripe in cut_stripes(layouts) if stripes is None else stripes:
        signs_pn = np.zeros((len(readers), stripe.largest.size), np.int8)
        for signs_n, (tier, reader) in zip(signs_pn, readers, strict=True):
            layout = stripe.layouts[tier]
            if layout.size == len(signs_n):
                reader.fill(signs_n, stripe.parts[tier])
            else:
                own_n = reader.fill(np.zeros(layout.size, np.int8), stripe.parts[tier])
                copy_common(layout.split(own_n), stripe.largest.split(signs_n))
        yield stripe, signs_pn
    for tier, reader in readers:
        if reader.reaches(layouts[tier].size):
            raise ModelError(
                f"signs on more than the {layouts[tier].size} parameters of tier {tier}"
            )


class _Reader:
    """A sequential reader of a sign update that holds one segment at a time."""

    def __init__(self, source: SignSource) -> None:
        self._segments = source.segments()
        self._segment = SignUpdate(np.zeros(0, np.int64), np.zeros(0, np.bool_))

    def reaches(self, position: int) -> bool:
        """Return whether the current segment has a sign at or beyond `position`."""
        positions = self._segment.positions
        return len(positions) > 0 and int(positions[-1]) >= position

    def fill(self, signs_n: NDArray[np.int8], part: slice) -> NDArray[np.int8]:
        """Write the signs of the vector's next part into `signs_n`."""
        while True:
            signs = self._segment.on(part)
            signs_n[signs.positions] = signs.values
            if self.reaches(part.stop) or (following := next(self._segments, None)) is None:
                return signs_n
            self._segment = following


def cut_stripes(layouts: Mapping[int, VectorLayout], shards: int = 1) -> Iterator[Stripe]:
    """Yield the stripes that cover the model in a round with so many shards."""
    if not layouts:
        return
    ends, largest = dict.fromkeys(layouts, 0), max(layouts, key=lambda tier: layouts[tier].size)
    enough = layouts[largest].size // (_STRIPES_A_SHARD * shards) if shards > 1 else _STRIP
    for rows in _group_strips(layouts[largest].shapes, enough):
        cut, parts = {}, {}
        for tier, layout in layouts.items():
            shapes = {name: _take_rows(layout.shapes[name], part) for name, part in rows.items()}
            cut[tier] = VectorLayout(shapes)
            parts[tier] = slice(ends[tier], ends[tier] + cut[tier].size)
            ends[tier] = parts[tier].stop
        yield Stripe(cut, parts, cut[largest], rows)


def _group_strips(shapes: Mapping[str, tuple[int, ...]], enough: int) -> Iterator[dict[str, slice]]:
    """Yield the rows that each stripe takes from each tensor; it ends at `enough` elements."""
    rows, room = dict[str, slice](), _STRIP
    for name, shape in shapes.items():
        count, width = shape[0] if shape else 1, math.prod(shape[1:])
        at_once = max(1, min(_STRIP // width, _MOST_ROWS))
        for begin in range(0, count, at_once):
            size = min(at_once, count - begin) * width
            if name in rows or (rows and (size > room or _STRIP - room >= enough)):
                yield rows
                rows, room = {}, _STRIP
            rows[name], room = slice(begin, begin + at_once), room - size
    if rows:
        yield rows


def _take_rows(shape: tuple[int, ...], part: slice) -> tuple[int, ...]:
    """Return the shape of these rows of a tensor; a smaller tier may have none of them."""
    return (max(0, min(shape[0], part.stop) - part.start), *shape[1:]) if shape else ()
