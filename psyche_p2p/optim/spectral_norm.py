"""Bit-exact estimate of the spectral norm of a sign update's hidden matrices.

For a strip S of r rows and c columns the measure is

    sigma_max(S)^2 / ((sqrt(r) + sqrt(c))^2 + 256)

A Muon step has a flat spectrum, so it undoes little in any one direction. An attacker that spends
as many signs on a single direction of two matrices swamps the model in a few rounds, and sign
counts do not reveal it. All values here are integers that the floats hold exactly, so products have
the same bits in any order of summation.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.hashing import draw_bytes
from psyche_p2p.model.spec.lora import INSIDE_BLOCKS

_PROBES, _BITS = 8, 7
_WIDEST = 1 << (24 - _BITS)  # sums of more would be rounded
_SMALL = 256
"""Added to the denominator, so that a few signs in a small matrix do not score high."""
_AT_ONCE = 1 << 15
"""Matrix elements in one product. For more, OpenBLAS wakes threads, which spin for 20 ms."""


class Strip:
    """Some rows of a matrix: one peer's signs, or with `np.float64` any integers of int8."""

    def __init__(self, signs: NDArray[np.int8], dtype: type[np.floating] = np.float32) -> None:
        self._signs = signs
        self.signs_rc = signs.astype(dtype).reshape(len(signs), -1)

    def measure_spectral_norm(self, held: Sequence[int] = ()) -> Fraction:
        """Return the normalized squared spectral norm; for random signs, about their density.

        `held` counts the rows and the columns that can have signs, if not all can.
        """
        square = _estimate_square(self.signs_rc, _draw_probes(self._signs, self.signs_rc.shape[1]))
        return square / count_by_chance(*held or self.signs_rc.shape)


def find_strips(
    signs: Mapping[str, NDArray[np.int8]], dtype: type[np.floating] = np.float32
) -> Iterator[tuple[str, Strip]]:
    """Yield the non-empty strips of hidden matrices among a stripe's tensors."""
    for name, tensor in signs.items():
        is_matrix = INSIDE_BLOCKS in name and tensor.ndim > 1
        if is_matrix and math.prod(tensor.shape[1:]) <= _WIDEST and np.count_nonzero(tensor):
            yield name, Strip(tensor, dtype)


def count_by_chance(rows: int, columns: int) -> int:
    """Return the squared spectral norm of a dense random sign matrix, plus `_SMALL`."""
    return rows + columns + 2 * math.isqrt(rows * columns) + _SMALL


def _draw_probes(signs: NDArray[np.int8], width: int) -> NDArray[np.float32]:
    """Derive start vectors from the signs' hash, so that an attacker cannot avoid them."""
    drawn = draw_bytes("probes", signs.tobytes(), _PROBES * width)
    return np.frombuffer(drawn, np.int8).reshape(_PROBES, width).astype(np.float32)


def _estimate_square(matrix_rc: NDArray[np.floating], probes_pc: NDArray[np.float32]) -> Fraction:
    """Bound the squared spectral norm from below, by four steps of power iteration."""
    after_np = probes_pc.T.astype(matrix_rc.dtype, order="C")
    for factor in (matrix_rc, matrix_rc.T) * 2:
        excess = max(0, int(np.abs(after_np).max()).bit_length() - _BITS)
        before_np, rows = np.trunc(after_np * 0.5**excess), max(1, _AT_ONCE // len(after_np))
        after_np = np.concatenate(
            [factor[first : first + rows] @ before_np for first in range(0, len(factor), rows)]
        )
    after, before = (
        int(np.square(probes.astype(np.int64)).sum()) for probes in (after_np, before_np)
    )
    return Fraction(after, before or 1)
