"""Going through many peers' votes together, some rows of the model at a time.

So a round takes little memory, however large the model is and however many peers there are.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from psyche_p2p.codec.vector import VectorLayout
from psyche_p2p.codec.votes import Votes, VoteSource, join_votes
from psyche_p2p.errors import ModelError

_AT_ONCE = 1 << 19  # parameters; with fewer, going from part to part takes longer than the work


@dataclass(frozen=True, slots=True)
class Portion:
    """The same rows of a model at each of some tiers."""

    layouts: Mapping[int, VectorLayout]
    parts: Mapping[int, slice]
    """Where they are in each tier's vector."""


def read_together(
    layouts: Mapping[int, VectorLayout], sources: Sequence[tuple[int, VoteSource]]
) -> Iterator[tuple[Portion, list[Votes]]]:
    """What everybody says of each portion, as votes on that alone.

    The layouts are a model's at some tiers. Each source says of which it is; ModelError at the end
    if it has votes on more than that.
    """
    readers = [VoteReader(votes) for _, votes in sources]
    tiers = [tier for tier, _ in sources]
    for portion in _cut_rows(layouts):
        parts = (portion.parts[tier] for tier in tiers)
        yield portion, [one.take(part) for one, part in zip(readers, parts, strict=True)]
    for reader, tier in zip(readers, tiers, strict=True):
        if reader.reaches(layouts[tier].size):
            raise ModelError(
                f"votes on more than the {layouts[tier].size} parameters of tier {tier}"
            )


class VoteReader:
    """Gives out votes part after part, and has no more than a segment of them."""

    def __init__(self, source: VoteSource) -> None:
        self._segments = source.segments()
        self._segment = Votes(np.zeros(0, np.int64), np.zeros(0, np.bool_))

    def reaches(self, position: int) -> bool:
        """Whether it has a vote there or behind."""
        positions = self._segment.positions
        return len(positions) > 0 and int(positions[-1]) >= position

    def take(self, part: slice) -> Votes:
        """Those on the next part of the vector, as votes on it alone."""
        found = [self._segment.on(part)]
        while not self.reaches(part.stop):
            following = next(self._segments, None)
            if following is None:
                break
            self._segment = following
            found.append(following.on(part))
        return found[0] if len(found) == 1 else join_votes(found)


def _cut_rows(layouts: Mapping[int, VectorLayout]) -> Iterator[Portion]:
    """All of a model, as much at a time as is to be in memory."""
    ends = dict.fromkeys(layouts, 0)
    largest = max(layouts.values(), key=lambda one: one.size, default=VectorLayout({}))
    for rows in _group_rows(largest.shapes):
        cut, parts = {}, {}
        for tier, one in layouts.items():
            shapes = {name: _take_rows(one.shapes[name], part) for name, part in rows.items()}
            cut[tier] = VectorLayout(shapes)
            parts[tier] = slice(ends[tier], ends[tier] + cut[tier].size)
            ends[tier] = parts[tier].stop
        yield Portion(cut, parts)


def _group_rows(shapes: Mapping[str, tuple[int, ...]]) -> Iterator[dict[str, slice]]:
    """Which rows of which tensors make a portion."""
    rows, room = dict[str, slice](), _AT_ONCE
    for name, shape in shapes.items():
        count, width, begin = shape[0] if shape else 1, math.prod(shape[1:]), 0
        while begin < count:
            end = min(count, begin + max(1, room // width))
            rows[name] = slice(begin, end)
            begin, room = end, room - (end - begin) * width
            if begin < count or room <= 0:
                yield rows
                rows, room = {}, _AT_ONCE
    if rows:
        yield rows


def _take_rows(shape: tuple[int, ...], part: slice) -> tuple[int, ...]:
    """What a tensor has of these rows; a smaller tier's may have none."""
    return (max(0, min(shape[0], part.stop) - part.start), *shape[1:]) if shape else ()
