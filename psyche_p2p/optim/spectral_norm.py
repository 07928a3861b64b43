"""Bit-exact estimate of the spectral norm of a sign update's hidden matrices.

For a strip S of r rows and c columns the measure is

    sigma_max(S)^2 / ((sqrt(r) + sqrt(c))^2 + 256)

A Muon step has a flat spectrum, so it undoes little in any one direction. An attacker that spends
as many signs on a single direction of two matrices swamps the model in a few rounds, and sign
counts do not reveal it. All values here are integers that float32 holds exactly, so products have
the same bits in any order of summation.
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
"""Added to the denominator, so that a few signs in a small matrix do not score high."""


class Strip:
    """One peer's signs on some rows of a matrix."""

    def __init__(self, signs: NDArray[np.int8]) -> None:
        self._signs = signs
        self.signs_rc = torch.from_numpy(signs.astype(np.float32)).flatten(1)

    def measure_spectral_norm(self) -> Fraction:
        """Return the normalized squared spectral norm; for random signs, about their density."""
        rows, columns = self.signs_rc.shape
        square = _estimate_square(self.signs_rc, _draw_probes(self._signs, columns))
        return square / count_by_chance(rows, columns)


def find_strips(signs: Mapping[str, NDArray[np.int8]]) -> Iterator[tuple[str, Strip]]:
    """Yield the non-empty strips of hidden matrices among a stripe's tensors."""
    for name, tensor in signs.items():
        is_matrix = INSIDE_BLOCKS in name and tensor.ndim > 1
        if is_matrix and math.prod(tensor.shape[1:]) <= _WIDEST and np.count_nonzero(tensor):
            yield name, Strip(tensor)


def count_by_chance(rows: int, columns: int) -> int:
    """Return the squared spectral norm of a dense random sign matrix, plus `_SMALL`."""
    return rows + columns + 2 * math.isqrt(rows * columns) + _SMALL


def _draw_probes(signs: NDArray[np.int8], width: int) -> NDArray[np.float32]:
    """Derive start vectors from the signs' hash, so that an attacker cannot avoid them."""
    drawn = draw_bytes("probes", signs.tobytes(), _PROBES * width)
    return np.frombuffer(drawn, np.int8).reshape(_PROBES, width).astype(np.float32)


def _estimate_square(matrix_rc: Tensor, probes_pc: NDArray[np.float32]) -> Fraction:
    """Bound the squared spectral norm from below, by four steps of power iteration."""
    after_pn = probes_pc
    for factor in (matrix_rc.T, matrix_rc) * 2:
        excess = max(0, int(np.abs(after_pn).max()).bit_length() - _BITS)
        before_pn = np.trunc(after_pn * np.float32(0.5**excess))
        after_pn = torch.mm(torch.from_numpy(before_pn), factor).numpy()
    after, before = (
        int(np.square(probes.astype(np.int64)).sum()) for probes in (after_pn, before_pn)
    )
    return Fraction(after, before or 1)
