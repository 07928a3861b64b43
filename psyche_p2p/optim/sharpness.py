"""How far an update's votes pull a matrix in one direction: its largest singular value, exactly.

A Muon step pulls alike in all directions, and so undoes little in any one. A liar that puts as many
votes into a single direction of two matrices has swamped the model after a few rounds, and no count
of votes tells it from others (docs/experiments.md). All numbers here are integers that float32
holds exactly, so that products have the same bits in whatever order a library adds them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from fractions import Fraction

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.codec import VectorLayout, VoteReader, VoteSource
from psyche_p2p.hashing import draw_bytes
from psyche_p2p.model.adapters import INSIDE_BLOCKS

_STRIP, _MOST_ROWS = 1 << 19, 1 << 12
"""Large matrices are looked at in strips of so many elements, or rows."""
_PROBES, _BITS = 8, 7
_WIDEST = 1 << (24 - _BITS)  # sums of more would be rounded
_SMALL = 256
"""So that a handful of votes in a small matrix is not sharp."""


def measure_sharpness(
    votes: VoteSource, layout: VectorLayout, look: Callable[[int, Tensor], None] | None = None
) -> Fraction:
    """That of the sharpest matrix inside the model's blocks.

    Of votes that lie and point anywhere it is about the share of the elements that have one.
    `look` is shown each strip that has votes, with the place where it begins.
    """
    reader, sharpest = VoteReader(votes), Fraction(0)
    for part, width in _cut_strips(layout):
        said = reader.take(part)
        if len(said):
            matrix = np.zeros(part.stop - part.start, np.int8)
            matrix[said.positions] = said.signs
            matrix_rc = torch.from_numpy(matrix.astype(np.float32)).view(-1, width)
            square = _estimate_square(matrix_rc, _draw_probes(matrix, width))
            sharpest = max(sharpest, square / count_by_chance(*matrix_rc.shape))
            if look is not None:
                look(part.start, matrix_rc)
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


def _draw_probes(votes: NDArray[np.int8], width: int) -> NDArray[np.float32]:
    """Directions to begin with. They follow from the votes, or a liar would keep clear of them."""
    drawn = draw_bytes("probes", votes.tobytes(), _PROBES * width)
    return np.frombuffer(drawn, np.int8).reshape(_PROBES, width).astype(np.float32)


def _estimate_square(matrix_rc: Tensor, probes_pc: NDArray[np.float32]) -> Fraction:
    """Of the largest singular value, from below, by four steps of the power method."""
    after_pn = probes_pc
    for factor in (matrix_rc.T, matrix_rc) * 2:
        excess = max(0, int(np.abs(after_pn).max()).bit_length() - _BITS)
        before_pn = np.trunc(after_pn * np.float32(0.5**excess))
        after_pn = torch.mm(torch.from_numpy(before_pn), factor).numpy()
    after, before = (int(np.square(one.astype(np.int64)).sum()) for one in (after_pn, before_pn))
    return Fraction(after, before or 1)
