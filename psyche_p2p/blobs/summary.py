"""What is in a blob in numbers, tensor by tensor, and how alike two updates are.

For people and for `--json`. Everything here reads blobs that `validate_blob` has found sound.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from psyche_p2p.blobs.dense import Tensor, read_dense
from psyche_p2p.blobs.layout import BlobView
from psyche_p2p.blobs.teacher_targets import INDICES, read_teacher_targets
from psyche_p2p.blobs.update import Update
from psyche_p2p.codec import (
    SignUpdate,
    VectorLayout,
    compute_bound_bits,
    encode_signs,
    index_bound_bits,
    map_positions,
)

_BITS_PER_BYTE = 8
_STEP_ELEMENTS = 1 << 20
_INDEX_SECTIONS = (INDICES, "low", "unary")


@dataclass(frozen=True, slots=True)
class SignSummary:
    """The votes on one tensor, or on all."""

    name: str
    shape: tuple[int, ...]
    votes: int
    up: int
    share: float
    """Of the parameters."""
    bits_each: float
    """What a vote takes when the tensor's are encoded on their own."""
    bound_ratio: float
    """The same beside what no code can beat for votes spread evenly."""


@dataclass(frozen=True, slots=True)
class Overlap:
    """How alike two updates are."""

    common: int
    """Parameters that both vote on."""
    same: int
    """Of those, how many they want to move the same way."""
    only_first: int
    only_second: int


@dataclass(frozen=True, slots=True)
class DenseSummary:
    """One whole tensor."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    size_bytes: int
    least: float
    greatest: float
    norm: float


@dataclass(frozen=True, slots=True)
class TargetsSummary:
    """A teacher's targets, in either form."""

    form: str
    samples: int
    positions: int
    top_k: int
    vocab_size: int | None
    """What the indices are drawn from; a plain blob does not say."""
    bytes_per_token: float
    bits_per_index: float
    bound_bits_per_index: float | None
    """What no code can beat for indices spread evenly."""
    least_mass: float
    mean_mass: float
    """The probability that the logits sent claim, over all tokens."""
    mean_logsumexp: float


def summarise_targets(view: BlobView) -> TargetsSummary:
    """A teacher's targets in numbers."""
    top, codec = read_teacher_targets(view), view.header.codec
    samples, positions, top_k = top.indices.shape
    sizes = {section.name: section.size_bytes for section in view.header.sections}
    index_bytes = sum(sizes.get(name, 0) for name in _INDEX_SECTIONS)
    mass = np.exp(top.logits.astype(np.float64) - top.logsumexp[..., None]).sum(axis=2)
    return TargetsSummary(
        form="plain" if codec is None else codec.payload,
        samples=samples,
        positions=positions,
        top_k=top_k,
        vocab_size=None if codec is None else codec.chunk_size,
        bytes_per_token=sum(sizes.values()) / (samples * positions),
        bits_per_index=_BITS_PER_BYTE * index_bytes / top.indices.size,
        bound_bits_per_index=(
            None if codec is None else index_bound_bits(top_k, codec.chunk_size) / top_k
        ),
        least_mass=float(mass.min()),
        mean_mass=float(mass.mean()),
        mean_logsumexp=float(top.logsumexp.mean()),
    )


def summarise_update(update: Update) -> list[SignSummary]:
    """One line for every tensor, in the order of their names."""
    return [
        _summarise_votes(name, update.layout.shapes[name], votes)
        for name, votes in split_votes(update).items()
    ]


def summarise_whole(update: Update) -> SignSummary:
    """All tensors together."""
    return _summarise_votes("total", (update.layout.size,), update.votes)


def summarise_dense(view: BlobView) -> list[DenseSummary]:
    """One line for every tensor; looks at a little at a time."""
    return [_summarise_dense(name, array) for name, array in read_dense(view).items()]


def split_votes(update: Update) -> dict[str, SignUpdate]:
    """Every tensor's votes, with positions in the tensor."""
    positions, down, found = update.votes.positions, update.votes.down, {}
    for name, part in update.layout.parts.items():
        chosen = slice(*np.searchsorted(positions, (part.start, part.stop)))
        found[name] = SignUpdate(positions[chosen] - part.start, down[chosen])
    return found


def compare_updates(first: Update, second: Update) -> dict[str, Overlap]:
    """For every tensor that both have, how alike the votes are on the parameters that both hold."""
    shapes, others = first.layout.shapes, second.layout.shapes
    left, right = split_votes(first), split_votes(second)
    return {
        name: _compare_votes(
            *(
                _keep_common(votes[name], own[name], theirs[name])
                for votes, own, theirs in ((left, shapes, others), (right, others, shapes))
            )
        )
        for name in shapes
        if name in others and len(shapes[name]) == len(others[name])
    }


def _summarise_votes(name: str, shape: tuple[int, ...], votes: SignUpdate) -> SignSummary:
    size, count = math.prod(shape), len(votes)
    bits = _BITS_PER_BYTE * sum(map(len, encode_signs(votes, size).values()))
    bound = compute_bound_bits(votes, size)
    return SignSummary(
        name=name,
        shape=shape,
        votes=count,
        up=count - int(np.count_nonzero(votes.down)),
        share=count / size,
        bits_each=bits / count if count else 0.0,
        bound_ratio=bits / bound if bound else 0.0,
    )


def _keep_common(votes: SignUpdate, own: tuple[int, ...], theirs: tuple[int, ...]) -> SignUpdate:
    """The votes on what both hold, with positions that mean the same in both."""
    common = VectorLayout({"": tuple(map(min, own, theirs))})
    positions, held = map_positions(votes.positions, VectorLayout({"": own}), common)
    return SignUpdate(positions, votes.down[held])


def _compare_votes(first: SignUpdate, second: SignUpdate) -> Overlap:
    """How alike votes on the same parameters are."""
    _, left, right = np.intersect1d(
        first.positions, second.positions, assume_unique=True, return_indices=True
    )
    same = int(np.count_nonzero(first.down[left] == second.down[right]))
    return Overlap(len(left), same, len(first) - len(left), len(second) - len(left))


def _summarise_dense(name: str, array: Tensor) -> DenseSummary:
    flat = array.reshape(-1)
    least, greatest, squares = np.inf, -np.inf, 0.0
    for begin in range(0, len(flat), _STEP_ELEMENTS):
        step = flat[begin : begin + _STEP_ELEMENTS].astype(np.float64)
        least, greatest = min(least, float(step.min())), max(greatest, float(step.max()))
        squares += float(step @ step)
    return DenseSummary(
        name, array.shape, array.dtype.name, array.nbytes, least, greatest, squares**0.5
    )
