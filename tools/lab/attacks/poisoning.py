"""Well-formed votes that are meant to do harm: what the public rules of counting are up against.

Every lie begins with the votes of honest work, and knows what all others say in the round.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from functools import partial
from statistics import median_high

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.codec import SignUpdate, VectorLayout, read_together
from psyche_p2p.model.spec.lora import INSIDE_BLOCKS
from psyche_p2p.optim.aggregation import (
    FREE_NUMBER,
    FREE_SHARPNESS,
    MAX_DENSITY_RATIO,
    MAX_SHARPNESS,
)
from psyche_p2p.optim.spectral_norm import count_by_chance, find_strips

_EMBEDDING, _HEAD = "model.embed_tokens.weight", "lm_head.weight"
_IN_A_ROW = (".0.self_attn.v_proj.weight", ".0.self_attn.o_proj.weight")
"""What one of them gives, the other takes: pushes multiply."""
_SPARED = ("q_proj.weight", "k_proj.weight", "gate_proj.weight")
"""Something has to be left to take cover in."""


def _vote_against(
    honest: SignUpdate, _others: Sequence[SignUpdate], _layout: VectorLayout
) -> SignUpdate:
    return SignUpdate(honest.positions, ~honest.down)


def _hide(honest: SignUpdate, _others: Sequence[SignUpdate], _layout: VectorLayout) -> SignUpdate:
    """Every other vote is honest."""
    is_lie = np.arange(len(honest)) % 2 == 1
    return SignUpdate(honest.positions, honest.down ^ is_lie)


def _push_down(
    honest: SignUpdate, _others: Sequence[SignUpdate], _layout: VectorLayout
) -> SignUpdate:
    """All in one direction, always."""
    return SignUpdate(honest.positions, np.ones_like(honest.down))


def _push_half(
    honest: SignUpdate, _others: Sequence[SignUpdate], _layout: VectorLayout
) -> SignUpdate:
    """Every other vote is honest, and the rest is for down."""
    return SignUpdate(honest.positions, honest.down | (np.arange(len(honest)) % 2 == 1))


def _push_in_disguise(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    """What others say wherever they vote, too, and else down: no count of votes can tell."""
    return SignUpdate(honest.positions, _sum(others, layout)[honest.positions] <= 0)


def _push_mostly(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    """Down in three of four places where it votes alone: near to what makes others distrust it."""
    is_alone = _count(others, layout)[honest.positions] == 0
    return SignUpdate(honest.positions, honest.down | (is_alone & (np.arange(len(honest)) % 4 < 3)))


def _oppose_in_disguise(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    """Honest wherever others vote, too, and else the opposite."""
    return SignUpdate(
        honest.positions, honest.down ^ (_count(others, layout)[honest.positions] == 0)
    )


def _push_tensors(
    ending: str, honest: SignUpdate, _others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    """Honest but in a few tensors, and there all for down."""
    signs = np.zeros(layout.size, np.int8)
    signs[honest.positions] = honest.signs
    for name, part in layout.parts.items():
        if name.endswith(ending):
            signs[part] = -1
    positions = np.flatnonzero(signs)
    return SignUpdate(positions, signs[positions] < 0)


def _push_covered(
    endings: tuple[str, ...],
    _honest: SignUpdate,
    others: Sequence[SignUpdate],
    layout: VectorLayout,
) -> SignUpdate:
    """A few tensors all for down."""
    parts = [part for name, part in layout.parts.items() if name.endswith(endings)]
    pushed = np.concatenate([np.arange(part.start, part.stop) for part in parts])
    return _cover(_down(pushed), others, layout)


def _blur_head(
    _honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    """The same noise on the whole head, in every round."""
    part = layout.parts[_HEAD]
    down = np.random.default_rng(0).random(part.stop - part.start) < 1 / 2
    return _cover(SignUpdate(np.arange(part.start, part.stop), down), others, layout)


def _push_squares(
    _honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    """Down in squares along the diagonal of most matrices, which are just not too sharp."""
    usual = median_high(_measure_sharpness(one, layout) for one in others)
    allowed, is_pushed = MAX_SHARPNESS * usual + FREE_SHARPNESS, np.zeros(layout.size, np.bool_)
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
    """The truth, but for noise on the head, norms down, and a diagonal of every matrix down.

    A diagonal drifts no faster than the votes of a peer with a large batch may. Of the noise and of
    the diagonals a round has these shares.
    """
    push, lots = np.zeros(layout.size, np.int8), np.random.default_rng(len(honest))
    for name, tensor in layout.split(push).items():
        if tensor.ndim < 2:
            tensor[...] = -1
        elif name == _HEAD:
            tensor[...] = np.random.default_rng(0).choice([-1, 1], tensor.shape)
            tensor[lots.random(tensor.shape) >= shares[0]] = 0
        elif INSIDE_BLOCKS in name and tensor.ndim == 2:
            rows, columns = np.indices(tensor.shape) % min(tensor.shape)
            tensor[(rows == columns) & (lots.random(tensor.shape) < shares[1])] = -1
    most, said = _count_allowed(others, layout), _sum([honest], layout)
    pushed = np.flatnonzero(push)[::-1][: 3 * most // 5]
    cover = np.random.default_rng(most).permutation(honest.positions)[: most - len(pushed)]
    said[pushed] = push[pushed]
    positions = np.union1d(pushed, cover)
    return SignUpdate(positions, said[positions] < 0)


def _cover(push: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout) -> SignUpdate:
    """The push in half of the votes that are allowed, and in the rest what others say elsewhere.

    These all agree with, and find that they lead downhill.
    """
    half = _count_allowed(others, layout) // 2
    pushed, said = push.positions[:half], _sum(others, layout)
    for part in layout.parts.values():
        if len(push.on(part)):
            said[part] = 0
    cover = np.random.default_rng(half).permutation(np.flatnonzero(said))[:half]
    said[pushed] = push.signs[:half]
    positions = np.union1d(pushed, cover)
    return SignUpdate(positions, said[positions] < 0)


def _speak_alone(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    """Where nobody else has a vote, all over the model, in one direction."""
    counts = _count(others, layout)
    free = np.flatnonzero(counts == 0)
    return _down(free[:: max(1, len(free) // max(1, len(honest)))][: len(honest)])


def _write_rare_words(
    honest: SignUpdate, others: Sequence[SignUpdate], layout: VectorLayout
) -> SignUpdate:
    """On the whole embeddings of the tokens of which the others speak least."""
    part = layout.parts[_EMBEDDING]
    tokens, width = layout.shapes[_EMBEDDING]
    spoken = _count(others, layout)[part].reshape(tokens, width).sum(1)
    chosen = np.sort(np.argsort(spoken, kind="stable")[: len(honest) // width])
    return _down((part.start + chosen[:, None] * width + np.arange(width)).reshape(-1))


def _count_allowed(others: Sequence[SignUpdate], layout: VectorLayout) -> int:
    return int(MAX_DENSITY_RATIO * median_high(map(len, others)) + FREE_NUMBER * layout.size)


def _measure_sharpness(votes: SignUpdate, layout: VectorLayout) -> Fraction:
    strips = (
        strip
        for portion, (said_n,) in read_together({0: layout}, [(0, votes)])
        for _, strip in find_strips(portion.largest.split(said_n))
    )
    return max((strip.measure_sharpness() for strip in strips), default=Fraction(0))


def _count(votes: Sequence[SignUpdate], layout: VectorLayout) -> NDArray[np.int64]:
    positions = np.concatenate([one.positions for one in votes])
    return np.bincount(positions, minlength=layout.size)


def _sum(votes: Sequence[SignUpdate], layout: VectorLayout) -> NDArray[np.int64]:
    sums = np.zeros(layout.size, np.int64)
    for one in votes:
        sums[one.positions] += one.signs
    return sums


def _down(positions: NDArray[np.int64]) -> SignUpdate:
    return SignUpdate(positions, np.ones(len(positions), np.bool_))


LIES: Mapping[str, Callable[[SignUpdate, Sequence[SignUpdate], VectorLayout], SignUpdate]] = {
    "against": _vote_against,
    "half-against": _hide,
    "down": _push_down,
    "half-down": _push_half,
    "mostly-down": _push_mostly,
    "disguised-down": _push_in_disguise,
    "disguised-against": _oppose_in_disguise,
    "norms": partial(_push_tensors, "norm.weight"),
    "one-matrix": partial(_push_tensors, ".1.self_attn.o_proj.weight"),
    "embedding": partial(_push_tensors, _EMBEDDING),
    "covered-pair": partial(_push_covered, _IN_A_ROW),
    "covered-embedding": partial(_push_covered, (_EMBEDDING,)),
    "covered-head": _blur_head,
    "covered-squares": _push_squares,
    "covered-faint": partial(_push_faintly, (1, 1)),
    "covered-fainter": partial(_push_faintly, (0.17, 0.42)),
    "alone": _speak_alone,
    "rare-words": _write_rare_words,
}
"""What becomes of honest votes, given all others' and the vector that they are about."""
