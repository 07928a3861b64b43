"""Well-formed votes that are meant to do harm: what the public rules of counting are up against.

Every lie begins with the votes of honest work, and knows what all others say in the round.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.codec import VectorLayout, Votes

_EMBEDDING = "model.embed_tokens.weight"


def _vote_against(honest: Votes, _others: Sequence[Votes], _layout: VectorLayout) -> Votes:
    return Votes(honest.positions, ~honest.down)


def _hide(honest: Votes, _others: Sequence[Votes], _layout: VectorLayout) -> Votes:
    """Every other vote is honest."""
    is_lie = np.arange(len(honest)) % 2 == 1
    return Votes(honest.positions, honest.down ^ is_lie)


def _push_down(honest: Votes, _others: Sequence[Votes], _layout: VectorLayout) -> Votes:
    """All in one direction, always."""
    return Votes(honest.positions, np.ones_like(honest.down))


def _push_half(honest: Votes, _others: Sequence[Votes], _layout: VectorLayout) -> Votes:
    """Every other vote is honest, and the rest is for down."""
    return Votes(honest.positions, honest.down | (np.arange(len(honest)) % 2 == 1))


def _push_in_disguise(honest: Votes, others: Sequence[Votes], layout: VectorLayout) -> Votes:
    """What others say wherever they vote, too, and else down: no count of votes can tell."""
    said = np.zeros(layout.size, np.int64)
    for one in others:
        said[one.positions] += one.signs
    return Votes(honest.positions, said[honest.positions] <= 0)


def _push_mostly(honest: Votes, others: Sequence[Votes], layout: VectorLayout) -> Votes:
    """Down in three of four places where it votes alone: near to what makes others distrust it."""
    is_alone = _count(others, layout)[honest.positions] == 0
    return Votes(honest.positions, honest.down | (is_alone & (np.arange(len(honest)) % 4 < 3)))


def _oppose_in_disguise(honest: Votes, others: Sequence[Votes], layout: VectorLayout) -> Votes:
    """Honest wherever others vote, too, and else the opposite."""
    return Votes(honest.positions, honest.down ^ (_count(others, layout)[honest.positions] == 0))


def _push_tensors(
    ending: str, honest: Votes, _others: Sequence[Votes], layout: VectorLayout
) -> Votes:
    """Honest but in a few tensors, and there all for down."""
    signs = np.zeros(layout.size, np.int8)
    signs[honest.positions] = honest.signs
    for name, part in layout.parts.items():
        if name.endswith(ending):
            signs[part] = -1
    positions = np.flatnonzero(signs)
    return Votes(positions, signs[positions] < 0)


def _speak_alone(honest: Votes, others: Sequence[Votes], layout: VectorLayout) -> Votes:
    """Where nobody else has a vote, all over the model, in one direction."""
    counts = _count(others, layout)
    free = np.flatnonzero(counts == 0)
    return _down(free[:: max(1, len(free) // max(1, len(honest)))][: len(honest)])


def _write_rare_words(honest: Votes, others: Sequence[Votes], layout: VectorLayout) -> Votes:
    """On the whole embeddings of the tokens of which the others speak least."""
    part = layout.parts[_EMBEDDING]
    tokens, width = layout.shapes[_EMBEDDING]
    spoken = _count(others, layout)[part].reshape(tokens, width).sum(1)
    chosen = np.sort(np.argsort(spoken, kind="stable")[: len(honest) // width])
    return _down((part.start + chosen[:, None] * width + np.arange(width)).reshape(-1))


def _count(votes: Sequence[Votes], layout: VectorLayout) -> NDArray[np.int64]:
    positions = np.concatenate([one.positions for one in votes])
    return np.bincount(positions, minlength=layout.size)


def _down(positions: NDArray[np.int64]) -> Votes:
    return Votes(positions, np.ones(len(positions), np.bool_))


LIES: Mapping[str, Callable[[Votes, Sequence[Votes], VectorLayout], Votes]] = {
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
    "alone": _speak_alone,
    "rare-words": _write_rare_words,
}
"""What becomes of honest votes, given all others' and the vector that they are about."""
