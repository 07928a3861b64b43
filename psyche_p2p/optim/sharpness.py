"""How far an update's votes pull a matrix in one direction: its largest singular value, exactly.

A Muon step pulls alike in all directions, and so undoes little in any one. A liar that puts as many
votes into a single direction of two matrices has swamped the model after a few rounds, and no count
of votes tells it from others (docs/experiments.md). All numbers here are integers that float32
holds exactly, so that products have the same bits in whatever order a library adds them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from fractions import Fraction

import numpy as np
import torch
from numpy.typing import NDArray

from psyche_p2p.codec import VectorLayout, VoteReader, VoteSource
from psyche_p2p.hashing import draw_bytes
from psyche_p2p.model.adapters import INSIDE_BLOCKS

_STRIP, _MOST_ROWS = 1 << 19, 1 << 12
"""Large matrices are looked at in strips of so many elements, or rows."""
_PROBES, _BITS = 8, 7
_WIDEST = 1 << (24 - _BITS)  # sums of more would be rounded
_SMALL = 256
"""So that a handful of votes in a small matrix is not sharp."""


def measure_sharpness(votes: VoteSource, layout: VectorLayout) -> Fraction:
    """That of the sharpest matrix inside the model's blocks.

    Of votes that lie and point anywhere it is about the share of the elements that have one.
    """
    reader, sharpest = VoteReader(votes), Fraction(0)
    for part, width in _cut_strips(layout):
        said = reader.take(part)
        if len(said):
            matrix = np.zeros(part.stop - part.start, np.int8)
            matrix[said.positions] = said.signs
            matrix_rc = matrix.reshape(-1, width)
            sharpest = max(
                sharpest, _estimate_square(matrix_rc) / count_by_chance(*matrix_rc.shape)
            )
    return sharpest


def count_by_chance(rows: int, columns: int) -> int:
    """The squared largest singular value of a matrix full of random votes, and a little more."""
    return rows + columns + 2 * math.isqrt(rows * columns) + _SMALL


def _cut_strips(layout: VectorLayout) -> Iterator[tuple[slice, int]]:
    """Where each lies in the vector, and how wide it is."""
    for name, shape in layout.shapes.items():
        part, width = layout.parts[name], math.prod(shape[1:])
        if INSIDE_BLOCKS in name and len(shape) > 1 and width <= _WIDEST:
            size = width * min(_STRIP // width, _MOST_ROWS)
            for begin in range(part.start, part.stop, size):
                yield slice(begin, min(begin + size, part.stop)), width


def _estimate_square(votes_rc: NDArray[np.int8]) -> Fraction:
    """Of the largest singular value, from below, by four steps of the power method.

    It begins with directions that follow from the votes, or a liar would keep clear of them.
    """
    drawn = draw_bytes("probes", votes_rc.tobytes(), _PROBES * votes_rc.shape[1])
    after_pn = np.frombuffer(drawn, np.int8).reshape(_PROBES, -1).astype(np.float32)
    matrix_rc = torch.from_numpy(votes_rc.astype(np.float32))
    for factor in (matrix_rc.T, matrix_rc) * 2:
        excess = max(0, int(np.abs(after_pn).max()).bit_length() - _BITS)
        before_pn = np.trunc(after_pn * np.float32(0.5**excess))
        after_pn = torch.mm(torch.from_numpy(before_pn), factor).numpy()
    after, before = (int(np.square(one.astype(np.int64)).sum()) for one in (after_pn, before_pn))
    return Fraction(after, before or 1)
