"""Stripes: the slices of a model that are quantized, sent and summed one at a time.

Memory thus stays small for any model size and peer count. A *strip* is a range of rows of one
tensor, and a *stripe* is one or more consecutive strips, each of another tensor. With G shards,
stripe i belongs to shard i mod G.

For the codec a stripe is cut into blocks, none of which spans two tensors or a tier's boundary.
A higher tier is a smaller model, nested in the lower ones; tier 0 is the full model. The blocks of
the smallest model come first, so each model's blocks are a prefix of the next larger model's.

Shape suffixes: b block, k value in a block, n parameter.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.codec.grid import BLOCK
from psyche_p2p.codec.vector import VectorLayout

_STRIP = 1 << 19
"""The most elements in a strip or a stripe (docs/reference/protocol.md).

A single row that is longer than this still forms one strip.
"""
_MOST_ROWS = 1 << 12
"""The most rows of a strip."""
_STRIPES_A_SHARD = 4
"""A small model is cut into about this many stripes for each shard, so that no shard is empty."""


@dataclass(frozen=True, slots=True)
class _Segment:
    """The rows and columns that a tier adds to a strip of the next smaller model.

    `begin` and `end` count values in the stripe's flattened blocks. A segment begins at the start
    of a block, and its last block is padded with zeros.
    """

    name: str
    rows: range
    columns: range
    begin: int

    @property
    def end(self) -> int:
        return self.begin + len(self.rows) * len(self.columns)

    @property
    def padding(self) -> int:
        """The number of zeros that fill up the segment's last block."""
        return -self.end % BLOCK

    def pair(self, strip: Any, blocks_bk: Any) -> tuple[Any, Any]:
        """Return views of the segment in its strip and in the blocks, of numpy or torch."""
        matrix = strip.reshape(_as_matrix(strip.shape))
        rows, columns = self.rows, self.columns
        packed = blocks_bk.reshape(-1)[self.begin : self.end].reshape(len(rows), len(columns))
        return matrix[rows.start : rows.stop, columns.start : columns.stop], packed


@dataclass(frozen=True, eq=False)
class Stripe:
    """A slice of the model at every tier: one strip of rows from each of some tensors."""

    index: int
    layouts: Mapping[int, VectorLayout]
    """For each tier, the shapes of this stripe's strips."""
    parts: Mapping[int, slice]
    """The stripe's slice of each tier's vector."""
    rows: Mapping[str, slice]
    """The rows that it takes from each tensor."""

    def count_blocks(self, tier: int) -> int:
        """Return the number of a tier's blocks; 0 if the tier holds none of the stripe's rows."""
        segments = self._segments[tier]
        if not segments:
            return 0
        return (segments[-1].end + segments[-1].padding) // BLOCK

    def count_values(self, tier: int) -> NDArray[np.float32]:
        """Return the number of parameters in each of a tier's blocks; the rest is padding."""
        counts_b = np.full(self.count_blocks(tier), BLOCK, np.float32)
        for segment in self._segments[tier]:
            last_block = (segment.end - 1) // BLOCK
            counts_b[last_block] -= segment.padding
        return counts_b

    def find_strips(self, tier: int) -> NDArray[np.intp]:
        """Return, for each of a tier's blocks, the position of its tensor in `rows`."""
        places = {name: place for place, name in enumerate(self.rows)}
        places_b = np.empty(self.count_blocks(tier), np.intp)
        for segment in self._segments[tier]:
            places_b[segment.begin // BLOCK :] = places[segment.name]  # up to the next segment
        return places_b

    def take_strips(self, tensors: Mapping[str, Any]) -> dict[str, Any]:
        """Return a view of this stripe's rows in each tensor, skipping names not in `tensors`."""
        strips = {}
        for name, rows in self.rows.items():
            if name in tensors:
                tensor = tensors[name]
                strips[name] = tensor[rows] if tensor.ndim else tensor[...]  # a scalar has no rows
        return strips

    def pack(self, strips: Mapping[str, Any], tier: int, blocks_bk: Any) -> None:
        """Copy a tier's strips into zeroed blocks. The blocks of a missing strip stay zero."""
        for segment in self._segments[tier]:
            if segment.name in strips:
                source, target = segment.pair(strips[segment.name], blocks_bk)
                target[...] = source

    def unpack(self, blocks_bk: NDArray[np.float32], tier: int) -> NDArray[np.float32]:
        """Return a tier's slice of the vector, from the blocks of that tier or a larger model.

        The result may share the blocks' memory.
        """
        if self._is_in_vector_order[tier]:
            return blocks_bk.reshape(-1)[: self.layouts[tier].size]
        values_n = np.empty(self.layouts[tier].size, np.float32)
        strips = self.layouts[tier].split(values_n)
        for segment in self._segments[tier]:
            target, source = segment.pair(strips[segment.name], blocks_bk)
            target[...] = source
        return values_n

    @cached_property
    def _is_in_vector_order(self) -> dict[int, bool]:
        """For each tier, whether its blocks hold each strip whole, at its place in the vector."""
        by_tier = {}
        for tier, segments in self._segments.items():
            places = {segment.name: slice(segment.begin, segment.end) for segment in segments}
            by_tier[tier] = places == self.layouts[tier].parts
        return by_tier

    @cached_property
    def _segments(self) -> dict[int, list[_Segment]]:
        """Each tier's segments: first the next smaller model's, then the ones that it adds."""
        by_tier = {}
        segments: list[_Segment] = []
        begin = 0
        smaller = dict.fromkeys(self.rows, (0, 0))  # strip shapes in the next smaller model
        for tier in sorted(self.layouts, reverse=True):  # the highest tier is the smallest model
            for name, shape in self.layouts[tier].shapes.items():
                rows, columns = _as_matrix(shape)
                had_rows, had_columns = smaller[name]
                # From one tier to the next, a tensor gains either rows or columns.
                if rows == had_rows:
                    segment = _Segment(name, range(rows), range(had_columns, columns), begin)
                else:
                    segment = _Segment(name, range(had_rows, rows), range(columns), begin)
                if segment.end > begin:
                    segments.append(segment)
                    begin = segment.end + segment.padding
                smaller[name] = rows, columns
            by_tier[tier] = segments.copy()
        return by_tier


def cut_stripes(layouts: Mapping[int, VectorLayout], shards: int = 1) -> Iterator[Stripe]:
    """Yield the stripes of a round with `shards` shards; `layouts` has every tier from 0 on."""
    full = layouts[0]  # the cuts follow tier 0, so that all tiers agree on them
    ends = dict.fromkeys(layouts, 0)
    enough = full.size // (_STRIPES_A_SHARD * shards) if shards > 1 else _STRIP
    for index, rows in enumerate(_group_strips(full.shapes, enough)):
        cut = {}
        parts = {}
        for tier, layout in layouts.items():
            shapes = {name: _take_rows(layout.shapes[name], part) for name, part in rows.items()}
            cut[tier] = VectorLayout(shapes)
            parts[tier] = slice(ends[tier], ends[tier] + cut[tier].size)
            ends[tier] = parts[tier].stop
        yield Stripe(index, cut, parts, rows)


def _as_matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    """Return a tensor's rows and columns. A vector is one column, and a scalar one element."""
    rows = shape[0] if shape else 1
    return rows, math.prod(shape[1:])


def _group_strips(shapes: Mapping[str, tuple[int, ...]], enough: int) -> Iterator[dict[str, slice]]:
    """Yield, for each stripe, the rows that it takes from each tensor.

    A stripe ends once it has `enough` elements, before it would exceed `_STRIP` elements, and
    before it would get a second strip of the same tensor.
    """
    rows: dict[str, slice] = {}
    elements = 0
    for name, shape in shapes.items():
        count, width = _as_matrix(shape)
        at_once = max(1, min(_STRIP // width, _MOST_ROWS))
        for begin in range(0, count, at_once):
            size = min(at_once, count - begin) * width
            is_full = elements + size > _STRIP or elements >= enough
            if name in rows or (rows and is_full):
                yield rows
                rows = {}
                elements = 0
            rows[name] = slice(begin, begin + at_once)
            elements += size
    if rows:
        yield rows


def _take_rows(shape: tuple[int, ...], part: slice) -> tuple[int, ...]:
    """Return the shape of these rows of a tensor; a smaller model may have none of them."""
    if not shape:
        return ()
    rows = max(0, min(shape[0], part.stop) - part.start)
    return (rows, *shape[1:])
