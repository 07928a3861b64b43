"""Per-tensor statistics of a blob, and the overlap of two updates.

For display and for `--json`. All functions expect blobs that passed `validate_blob`.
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
    """Statistics of the signs on one tensor, or on all."""

    name: str
    shape: tuple[int, ...]
    signs: int
    up: int
    share: float
    """The fraction of parameters with a sign."""
    bits_each: float
    """Bits per sign when the tensor is encoded on its own."""
    bound_ratio: float
    """The encoded size over the entropy bound for uniformly spread signs."""


@dataclass(frozen=True, slots=True)
class Overlap:
    """The overlap of two sign updates."""

    common: int
    """Parameters that both update."""
    same: int
    """Common parameters with equal signs."""
    only_first: int
    only_second: int


@dataclass(frozen=True, slots=True)
class DenseSummary:
    """Statistics of one dense tensor."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    size_bytes: int
    least: float
    greatest: float
    norm: float


@dataclass(frozen=True, slots=True)
class TargetsSummary:
    """Statistics of teacher targets, plain or compact."""

    form: str
    samples: int
    positions: int
    top_k: int
    vocab_size: int | None
    """None for a plain blob, which does not record it."""
    bytes_per_token: float
    bits_per_index: float
    bound_bits_per_index: float | None
    """The entropy bound for uniformly spread indices."""
    least_mass: float
    mean_mass: float
    """The probability mass of the top-k logits, averaged over tokens."""
    mean_logsumexp: float


def summarise_targets(view: BlobView) -> TargetsSummary:
    """Summarise a blob of teacher targets."""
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
    """Summarise each tensor of an update, sorted by name."""
    return [
        _summarise_signs(name, update.layout.shapes[name], signs)
        for name, signs in split_signs(update).items()
    ]


def summarise_whole(update: Update) -> SignSummary:
    """Summarise all tensors of an update together."""
    return _summarise_signs("total", (update.layout.size,), update.signs)


def summarise_dense(view: BlobView) -> list[DenseSummary]:
    """Summarise each dense tensor, scanning in chunks."""
    return [_summarise_dense(name, array) for name, array in read_dense(view).items()]


def split_signs(update: Update) -> dict[str, SignUpdate]:
    """Split an update by tensor, with positions relative to each tensor."""
    positions, down, by_tensor = update.signs.positions, update.signs.down, {}
    for name, part in update.layout.parts.items():
        chosen = slice(*np.searchsorted(positions, (part.start, part.stop)))
        by_tensor[name] = SignUpdate(positions[chosen] - part.start, down[chosen])
    return by_tensor


def compare_updates(first: Update, second: Update) -> dict[str, Overlap]:
    """Return the overlap for each shared tensor, on the parameters that both tiers hold."""
    shapes, others = first.layout.shapes, second.layout.shapes
    left, right = split_signs(first), split_signs(second)
    return {
        name: _compare_signs(
            *(
                _keep_common(signs[name], own[name], theirs[name])
                for signs, own, theirs in ((left, shapes, others), (right, others, shapes))
            )
        )
        for name in shapes
        if name in others and len(shapes[name]) == len(others[name])
    }


def _summarise_signs(name: str, shape: tuple[int, ...], signs: SignUpdate) -> SignSummary:
    size, count = math.prod(shape), len(signs)
    bits = _BITS_PER_BYTE * sum(map(len, encode_signs(signs, size).values()))
    bound = compute_bound_bits(signs, size)
    return SignSummary(
        name=name,
        shape=shape,
        signs=count,
        up=count - int(np.count_nonzero(signs.down)),
        share=count / size,
        bits_each=bits / count if count else 0.0,
        bound_ratio=bits / bound if bound else 0.0,
    )


def _keep_common(signs: SignUpdate, own: tuple[int, ...], theirs: tuple[int, ...]) -> SignUpdate:
    """Restrict signs to the corner that both shapes hold, with positions in that corner."""
    common = VectorLayout({"": tuple(map(min, own, theirs))})
    positions, held = map_positions(signs.positions, VectorLayout({"": own}), common)
    return SignUpdate(positions, signs.down[held])


def _compare_signs(first: SignUpdate, second: SignUpdate) -> Overlap:
    """Compute the overlap of two updates in the same layout."""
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
