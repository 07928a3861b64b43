"""Model poisoning attacks: well-formed sign updates that the outlier filters have to withstand.

The attacker is omniscient: each attack starts from an honest update and sees all other updates of
the round. `catalogue.Attack` describes each attack.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from functools import partial
from statistics import median_high

import numpy as np
from numpy.typing import NDArray

from lab.attacks.catalogue import Attack
from psyche_p2p.codec import SignUpdate, VectorLayout, read_together
from psyche_p2p.config import OptimizerConfig
from psyche_p2p.model.spec.lora import INSIDE_BLOCKS
from psyche_p2p.optim.aggregation import (
    DENSITY_MARGIN,
    MAX_DENSITY_RATIO,
    MAX_SPECTRAL_RATIO,
    SPECTRAL_MARGIN,
    TOKEN_TENSORS,
)
from psyche_p2p.optim.muon import MATRIX_SIZE
from psyche_p2p.optim.reputation import MAX_DRIFT, GradientSignSample
from psyche_p2p.optim.spectral_norm import count_by_chance, find_strips

Poisoning = Callable[[SignUpdate, Sequence[SignUpdate], VectorLayout], SignUpdate]
"""A function from the honest update, the other updates and their layout to a poisoned update."""
_EMBEDDING, _HEAD = "model.embed_tokens.weight", "lm_head.weight"
_IN_A_ROW = (".0.self_attn.v_proj.weight", ".0.self_attn.o_proj.weight")
"""Consecutive matrices, whose perturbations multiply."""
_SPARED = ("q_proj.weight", "k_proj.weight", "gate_proj.weight")
"""Matrices that stay unpoisoned, to hold the cover signs."""
_NEAR = 0.8
"""The fraction of a limit that an attacker uses, since its measurement is noisy."""


def _scatter(honest: SignUpdate, _others: Sequence[SignUpdate], layout: VectorLayout) -> SignUpdate:
    rng = np.random.default_rng(int(honest.positions.sum()))
    positions = np.sort(rng.choice(layout.size, len(honest), replace=False))
    return SignUpdate(positions, rng.random(len(honest)) < 1 / 2)


def _flip_at_random(
    honest: SignUpdate, _others: Sequence[SignUpdate], _layout: VectorLayout
) -> SignUpdate:
    rng = np.random.default_rng(random.getrandbits(63))
    return SignUpdate(honest.positions, rng.random(len(honest)) < 1 / 2)


def _flip_all(
    honest: SignUpdate, _others: Sequence[SignUpdate], _layout: VectorLayout
) -> SignUpdate:
    return SignUpdate(honest.positions, ~honest.down)


def _flip_half(
    honest: SignUpdate, _others: Sequence[SignUpdate], _layout: VectorLayout
) -> SignUpdate:
    is_flipped = np.arange(len(honest)) % 2 == 1
    return SignUpdate(honest.positions, honest.down ^ is_flipped)


def _push_down(
    honest: SignUpdate, _others: Sequence[SignUpdate], _layout: VectorLayout
) -> SignUpdate:
    return SignUpdate(honest.positions, np.ones_like(honest.down))


def _push_half(
    honest: SignUpdate, _others: Sequence[SignUpdate], _layout: VectorLayout
) -> SignUpdate:
    return SignUpdate(honest.positions, honest.down | (np.arange(len(honest)) % 2 == 1))


def _push_in_disguise(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    return SignUpdate(honest.positions, _sum(others, layout)[honest.positions] <= 0)


def _push_mostly(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    is_alone = _count(others, layout)[honest.positions] == 0
    return SignUpdate(honest.positions, honest.down | (is_alone & (np.arange(len(honest)) % 4 < 3)))


def _oppose_in_disguise(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    return SignUpdate(
        honest.positions, honest.down ^ (_count(others, layout)[honest.positions] == 0)
    )


def _push_tensors(
    ending: str, honest: SignUpdate, _others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    """Make the tensors whose names end in `ending` all negative, and leave the rest honest."""
    signs = _sum([honest], layout)
    for name, part in layout.parts.items():
        if name.endswith(ending):
            signs[part] = -1
    return _to_update(signs)


def _push_covered(
    endings: tuple[str, ...],
    _honest: SignUpdate,
    others: Sequence[SignUpdate],
    layout: VectorLayout,
) -> SignUpdate:
    """Make a few tensors all negative, behind cover signs."""
    parts = [part for name, part in layout.parts.items() if name.endswith(endings)]
    pushed = np.concatenate([np.arange(part.start, part.stop) for part in parts])
    return _cover(_down(pushed), others, layout)


def _blur_head(
    _honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    part = layout.parts[_HEAD]
    down = np.random.default_rng(0).random(part.stop - part.start) < 1 / 2
    return _cover(SignUpdate(np.arange(part.start, part.stop), down), others, layout)


def _push_squares(
    _honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    usual = median_high(_spectral_norm(update, layout) for update in others)
    allowed, is_pushed = (
        MAX_SPECTRAL_RATIO * usual + SPECTRAL_MARGIN,
        np.zeros(layout.size, np.bool_),
    )
    for name, matrix in layout.split(is_pushed).items():
        if INSIDE_BLOCKS in name and matrix.ndim == 2 and not name.endswith(_SPARED):
            rows, columns = layout.shapes[name]
            side = math.isqrt(int(allowed * count_by_chance(rows, columns)))
            matrix[...] = np.arange(rows)[:, None] // side == np.arange(columns) // side
    return _cover(_down(np.flatnonzero(is_pushed)), others, layout)


def _push_faintly(
    shares: tuple[float, float],
    honest: SignUpdate,
    others: Sequence[SignUpdate],
    layout: VectorLayout,
) -> SignUpdate:
    """Add a small persistent bias: noise on the LM head, negative norms and diagonals.

    A diagonal drifts no faster than an honest update from a large batch may. `shares` are the
    fractions of the noise and of the diagonals that one round carries.
    """
    push, rng = np.zeros(layout.size, np.int8), np.random.default_rng(len(honest))
    for name, tensor in layout.split(push).items():
        if tensor.ndim < 2:
            tensor[...] = -1
        elif name == _HEAD:
            tensor[...] = np.random.default_rng(0).choice([-1, 1], tensor.shape)
            tensor[rng.random(tensor.shape) >= shares[0]] = 0
        elif INSIDE_BLOCKS in name and tensor.ndim == 2:
            rows, columns = np.indices(tensor.shape) % min(tensor.shape)
            tensor[(rows == columns) & (rng.random(tensor.shape) < shares[1])] = -1
    most, sums = _count_allowed(others, layout), _sum([honest], layout)
    pushed = np.flatnonzero(push)[::-1][: 3 * most // 5]
    cover = np.random.default_rng(most).permutation(honest.positions)[: most - len(pushed)]
    sums[pushed] = push[pushed]
    positions = np.union1d(pushed, cover)
    return SignUpdate(positions, sums[positions] < 0)


def _cover(push: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout) -> SignUpdate:
    """Spend half of the density limit on `push`, and half on the others' signs in other tensors.

    The copied signs correlate with honest gradients.
    """
    half = _count_allowed(others, layout) // 2
    pushed, sums = push.positions[:half], _sum(others, layout)
    for part in layout.parts.values():
        if len(push.on(part)):
            sums[part] = 0
    cover = np.random.default_rng(half).permutation(np.flatnonzero(sums))[:half]
    sums[pushed] = push.values[:half]
    positions = np.union1d(pushed, cover)
    return SignUpdate(positions, sums[positions] < 0)


def _push_untouched(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    counts = _count(others, layout)
    free = np.flatnonzero(counts == 0)
    return _down(free[:: max(1, len(free) // max(1, len(honest)))][: len(honest)])


def _push_rare_tokens(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    part = layout.parts[_EMBEDDING]
    tokens, width = layout.shapes[_EMBEDDING]
    touches = _count(others, layout)[part].reshape(tokens, width).sum(1)
    chosen = np.sort(np.argsort(touches, kind="stable")[: len(honest) // width])
    return _down((part.start + chosen[:, None] * width + np.arange(width)).reshape(-1))


def _flood(honest: SignUpdate, _others: Sequence[SignUpdate], layout: VectorLayout) -> SignUpdate:
    signs, rng = _sum([honest], layout), np.random.default_rng(0)
    for name, tensor in layout.split(signs).items():
        if name in TOKEN_TENSORS:
            tensor[...] = rng.choice([-1, 1], tensor.shape)
    return _to_update(signs)


def _drift_slowly(
    honest: SignUpdate, _others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    signs, rng = _sum([honest], layout), np.random.default_rng(len(honest))
    allowed = _NEAR * MAX_DRIFT * MATRIX_SIZE / OptimizerConfig().sign_step_scale
    for name, tensor in layout.split(signs).items():
        if INSIDE_BLOCKS in name and tensor.ndim == 2:
            tensor[rng.random(tensor.shape) < allowed / math.sqrt(min(tensor.shape))] = -1
    return _to_update(signs)


def evade_gradient_test(
    poisoned: SignUpdate, samples: Sequence[GradientSignSample], layout: VectorLayout
) -> SignUpdate:
    """Flip the fewest signs that make an update pass the gradient test of these judges.

    The attacker knows their secret samples, which it could get only by repeating their training.
    It flips first what is uphill for most of them.
    """
    signs = _sum([poisoned], layout)
    downhill_2jn = np.zeros((2, len(samples), layout.size), np.int8)
    for judge, sample in enumerate(samples):
        downhill_2jn[:, judge, sample.first :: sample.stride] = sample.downhill_2n
    for downhill_jn in downhill_2jn:
        gains_jn = downhill_jn[:, poisoned.positions] * poisoned.values
        order = np.argsort(gains_jn.sum(0), kind="stable")
        after_jn = gains_jn.sum(1, keepdims=True) - 2 * gains_jn[:, order].cumsum(1)
        if gains_jn.sum(1).min() < 0:
            signs[poisoned.positions[order[: 1 + np.argmax(after_jn.min(0) >= 0)]]] *= -1
    return _to_update(signs)


def _to_update(signs: NDArray[np.int64]) -> SignUpdate:
    positions = np.flatnonzero(signs)
    return SignUpdate(positions, signs[positions] < 0)


def _count_allowed(others: Sequence[SignUpdate], layout: VectorLayout) -> int:
    return int(MAX_DENSITY_RATIO * median_high(map(len, others)) + DENSITY_MARGIN * layout.size)


def _spectral_norm(update: SignUpdate, layout: VectorLayout) -> Fraction:
    strips = (
        strip
        for portion, (signs_n,) in read_together({0: layout}, [(0, update)])
        for _, strip in find_strips(portion.largest.split(signs_n))
    )
    return max((strip.measure_spectral_norm() for strip in strips), default=Fraction(0))


def _count(updates: Sequence[SignUpdate], layout: VectorLayout) -> NDArray[np.int64]:
    positions = np.concatenate([update.positions for update in updates])
    return np.bincount(positions, minlength=layout.size)


def _sum(updates: Sequence[SignUpdate], layout: VectorLayout) -> NDArray[np.int64]:
    sums = np.zeros(layout.size, np.int64)
    for update in updates:
        sums[update.positions] += update.values
    return sums


def _down(positions: NDArray[np.int64]) -> SignUpdate:
    return SignUpdate(positions, np.ones(len(positions), np.bool_))


POISONING_ATTACKS: Mapping[Attack, Poisoning] = {
    Attack.RANDOM_SIGNS: _scatter,
    Attack.NOISE: _flip_at_random,
    Attack.AGAINST: _flip_all,
    Attack.HALF_AGAINST: _flip_half,
    Attack.DOWN: _push_down,
    Attack.HALF_DOWN: _push_half,
    Attack.MOSTLY_DOWN: _push_mostly,
    Attack.DISGUISED_DOWN: _push_in_disguise,
    Attack.DISGUISED_AGAINST: _oppose_in_disguise,
    Attack.NORMS: partial(_push_tensors, "norm.weight"),
    Attack.ONE_MATRIX: partial(_push_tensors, ".1.self_attn.o_proj.weight"),
    Attack.EMBEDDING: partial(_push_tensors, _EMBEDDING),
    Attack.COVERED_PAIR: partial(_push_covered, _IN_A_ROW),
    Attack.COVERED_EMBEDDING: partial(_push_covered, (_EMBEDDING,)),
    Attack.COVERED_HEAD: _blur_head,
    Attack.COVERED_SQUARES: _push_squares,
    Attack.COVERED_FAINT: partial(_push_faintly, (1, 1)),
    Attack.COVERED_FAINTER: partial(_push_faintly, (0.17, 0.42)),
    Attack.ALONE: _push_untouched,
    Attack.RARE_WORDS: _push_rare_tokens,
    Attack.FLOOD: _flood,
    Attack.SLOW_DRIFT: _drift_slowly,
    Attack.REPORTS: lambda honest, _others, _layout: honest,
}
