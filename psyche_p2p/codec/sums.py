"""Requantize the sum of many sign updates on one stripe: signs again, and one level for each row.

An exact sum takes half a bit more for each doubling of the peers. Instead, a row of sums x becomes

    s = sign(x) where |x| > 0.61 * rms(x), else 0        level = sum x^2 / sum |x * s|

which is the best ternary quantizer of a normal distribution (J. Max, 1960), with the level at which
the projection of `level * s` on x keeps its length. There is no error feedback. The sums are
rounded to fixed point first, so every reducer gets the same bytes.

Tiers hold leading columns of some matrices, and more peers add to those. A row is therefore cut
into `Band`s, each with its own level.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.codec.rice import pack_bits, require_length, unpack_bits
from psyche_p2p.codec.signs import SignUpdate, pack_signs, unpack_signs
from psyche_p2p.codec.stripes import Stripe

THRESHOLD_PERCENT = 61
LEVEL_BITS = 16
"""The fractional bits of `LEVELS`."""
LEVELS = np.array([0, *((16 + code % 16) << (code // 16) for code in range(1, 256))], np.int64)
"""The step that a level's byte stands for, in step sizes: sixteen levels an octave, up to 15.5."""
_MIDPOINTS = LEVELS[:-1] + LEVELS[1:]
_STEP_BITS = 10
_ValueT = TypeVar("_ValueT", bound=np.generic)


@dataclass(frozen=True, slots=True)
class Band:
    """The columns of a stripe's tensor that the same tiers hold. A vector is one row."""

    name: str
    part: slice
    """The tensor's slice of the stripe."""
    rows: int
    columns: slice
    levels: slice
    """The band's slice of the stripe's levels."""

    def view(self, values_n: NDArray[_ValueT]) -> NDArray[_ValueT]:
        """Return the band's rows and columns of a stripe's values."""
        return values_n[self.part].reshape(self.rows, -1)[:, self.columns]


@dataclass(frozen=True, slots=True, eq=False)
class StripeSum:
    """A round's requantized step on one stripe of the full model."""

    stripe: Stripe
    signs: SignUpdate
    """Relative to the stripe's start."""
    levels: NDArray[np.uint8]
    """An index into `LEVELS` for each row of each band; 0 where a row does not move."""
    included: tuple[bool, ...]
    """For each update that was offered, False if the filters excluded it from this stripe."""

    @staticmethod
    def decode(data: memoryview, stripe: Stripe, updates: int) -> StripeSum:
        """Invert `encode` for a sum of so many updates, or raise WireError."""
        begin, count = (updates + 7) // 8, list_bands(stripe)[-1].levels.stop
        included = unpack_bits("included updates", data[:begin], updates)
        require_length("levels", data[begin : begin + count], count)
        signs = unpack_signs(data[begin + count :], stripe.largest.size)
        levels = np.frombuffer(data, np.uint8, count, begin)
        return StripeSum(stripe, signs, levels, tuple(included.tolist()))

    def encode(self) -> bytes:
        """Concatenate a bitmap of the included updates, the levels and the signs."""
        signs = pack_signs(self.signs, self.stripe.largest.size)
        return pack_bits(np.array(self.included, np.bool_)) + self.levels.tobytes() + signs

    def expand(self, values_l: NDArray[_ValueT]) -> NDArray[_ValueT]:
        """Return the dense stripe in which each sign is multiplied by its row's value."""
        dense_n = np.zeros(self.stripe.largest.size, values_l.dtype)
        dense_n[self.signs.positions] = self.signs.values
        for band in list_bands(self.stripe):
            dense_rc = band.view(dense_n)
            np.multiply(dense_rc, values_l[band.levels, None], out=dense_rc)
        return dense_n


def list_bands(stripe: Stripe) -> list[Band]:
    """Cut a stripe's tensors at the width of every tier."""
    bands, first = list[Band](), 0
    for name, part in stripe.largest.parts.items():
        rows, begin = _as_matrix(stripe.largest.shapes[name])[0], 0
        widths = {_as_matrix(layout.shapes[name])[1] for layout in stripe.layouts.values()}
        for end in sorted(widths - {0}):
            bands.append(Band(name, part, rows, slice(begin, end), slice(first, first + rows)))
            begin, first = end, first + rows
    return bands


def requantize(
    stripe: Stripe, steps_n: NDArray[np.float32]
) -> tuple[NDArray[np.int8], NDArray[np.uint8]]:
    """Return the dense signs and the levels that stand for these steps, given in step sizes."""
    sums_n = np.rint(steps_n * np.float32(1 << _STEP_BITS)).astype(np.int32)
    signs_n, levels = np.zeros(len(sums_n), np.int8), []
    for band in list_bands(stripe):
        sums_rc = band.view(sums_n)
        sizes_rc = np.abs(sums_rc)
        squares_r = np.einsum("rc,rc->r", sums_rc, sums_rc, dtype=np.int64)
        means_r = squares_r * THRESHOLD_PERCENT**2 // (100**2 * sums_rc.shape[1])
        limits_r = np.sqrt(means_r).astype(sums_n.dtype)  # the exact integer root, below 2^52
        is_sent_rc = sizes_rc > limits_r[:, None]
        sent_r = np.einsum("rc,rc->r", sizes_rc, is_sent_rc, dtype=np.int64)
        doubled_r = (squares_r << (LEVEL_BITS + 1 - _STEP_BITS)) // np.maximum(sent_r, 1)
        levels_r = np.searchsorted(_MIDPOINTS, doubled_r).astype(np.uint8)
        is_sent_rc[levels_r == 0] = False
        band.view(signs_n)[...] = np.sign(sums_rc) * is_sent_rc
        levels.append(levels_r)
    return signs_n, np.concatenate(levels)


def _as_matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    return (shape[0], math.prod(shape[1:])) if len(shape) > 1 else (1, math.prod(shape))
