"""How far an update's votes pull a matrix in one direction: its largest singular value, exactly.

A Muon step pulls alike in all directions, and so undoes little in any one. A liar that puts as many
votes into a single direction of two matrices has swamped the model after a few rounds, and no count
of votes tells it from others (docs/experiments.md). All numbers here are integers that float32
holds exactly, so that products have the same bits in whatever order a library adds them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from fractions import Fraction

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.hashing import draw_bytes
from psyche_p2p.model.spec.lora import INSIDE_BLOCKS

_PROBES, _BITS = 8, 7
_WIDEST = 1 << (24 - _BITS)  # sums of more would be rounded
_SMALL = 256
"""So that a handful of votes in a small matrix is not sharp."""


class Strip:
    """One peer's votes on some rows of a matrix."""

    def __init__(self, said: NDArray[np.int8]) -> None:
        self._said = said
        self.signs_rc = torch.from_numpy(said.astype(np.float32)).flatten(1)

    def measure_sharpness(self) -> Fraction:
        """Of votes that lie and point anywhere it is about the share of the elements with one."""
        rows, columns = self.signs_rc.shape
        square = _estimate_square(self.signs_rc, _draw_probes(self._said, columns))
        return square / count_by_chance(rows, columns)


def find_strips(said: Mapping[str, NDArray[np.int8]]) -> Iterator[tuple[str, Strip]]:
    """Of the votes on a portion's tensors, those on matrices inside the model's blocks."""
    for name, tensor in said.items():
        is_matrix = INSIDE_BLOCKS in name and tensor.ndim > 1
        if is_matrix and math.prod(tensor.shape[1:]) <= _WIDEST and np.count_nonzero(tensor):
            yield name, Strip(tensor)


def count_by_chance(rows: int, columns: int) -> int:
    """The squared largest singular value of a matrix full of random votes, and a little more."""
    return rows + columns + 2 * math.isqrt(rows * columns) + _SMALL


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
