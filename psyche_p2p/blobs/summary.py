"""Per-tensor statistics of a blob, and the overlap of two updates.

For display and for `--json`. All functions expect blobs that passed `validate_blob`.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import astuple, dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs.dense import Tensor, read_dense
from psyche_p2p.blobs.layout import BlobView
from psyche_p2p.blobs.teacher_targets import read_teacher_targets
from psyche_p2p.codec import take_corner

_BITS_PER_BYTE = 8
_STEP_ELEMENTS = 1 << 20
Strips = Iterable[tuple[str, Tensor]]
"""A decoded update, as pairs of a tensor's name and some consecutive rows of that tensor."""


@dataclass(frozen=True, slots=True)
class UpdateSummary:
    """Statistics of an update's values on one tensor, or on all."""

    name: str
    shape: tuple[int, ...]
    nonzero: int
    positive: int
    norm: float


@dataclass(frozen=True, slots=True)
class Overlap:
    """The overlap of two updates."""

    common: int = 0
    """The number of parameters that are nonzero in both updates."""
    same: int = 0
    """The number of those common parameters that have the same sign in both updates."""
    only_first: int = 0
    only_second: int = 0

    def __add__(self, other: Overlap) -> Overlap:
        return Overlap(*map(sum, zip(astuple(self), astuple(other), strict=True)))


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
    """Statistics of teacher targets."""

    samples: int
    positions: int
    top_k: int
    vocab_size: int
    bytes_per_token: float
    bits_per_index: float
    least_mass: float
    mean_mass: float
    """The probability mass of the top-k logits, averaged over tokens."""
    mean_logsumexp: float


def summarise_targets(view: BlobView) -> TargetsSummary:
    """Summarise a blob of teacher targets."""
    top = read_teacher_targets(view)
    codec = view.header.codec
    assert codec is not None, "targets without one are not read"
    samples, positions, top_k = top.indices.shape
    sizes = {section.name: section.size_bytes for section in view.header.sections}
    mass = np.exp(top.logits.astype(np.float64) - top.logsumexp[..., None]).sum(axis=2)
    return TargetsSummary(
        samples=samples,
        positions=positions,
        top_k=top_k,
        # In the codec of teacher targets, `chunk_size` holds the vocabulary's size.
        vocab_size=codec.chunk_size,
        bytes_per_token=sum(sizes.values()) / (samples * positions),
        bits_per_index=_BITS_PER_BYTE * sizes["indices"] / top.indices.size,
        least_mass=float(mass.min()),
        mean_mass=float(mass.mean()),
        mean_logsumexp=float(top.logsumexp.mean()),
    )


def summarise_update(shapes: Mapping[str, tuple[int, ...]], strips: Strips) -> list[UpdateSummary]:
    """Summarise each tensor of an update, and then all of them as `total`."""
    sums = {name: np.zeros(3) for name in shapes}  # nonzero values, positive values, squares
    for name, values in strips:
        counts = np.count_nonzero(values), np.count_nonzero(np.greater(values, 0))
        sums[name] += np.array([*counts, _summarise_dense(name, values).norm ** 2])
    size = sum(map(math.prod, shapes.values()))
    rows = [(name, shapes[name], sums[name]) for name in shapes]
    rows.append(("total", (size,), sum(sums.values(), np.zeros(3))))
    return [
        UpdateSummary(name, shape, int(nonzero), int(positive), math.sqrt(squares))
        for name, shape, (nonzero, positive, squares) in rows
    ]


def summarise_dense(view: BlobView) -> list[DenseSummary]:
    """Summarise each dense tensor, scanning in chunks."""
    return [_summarise_dense(name, array) for name, array in read_dense(view).items()]


def compare_updates(first: Strips, second: Strips) -> dict[str, Overlap]:
    """Return the overlap of two updates of one model, on the parameters that both tiers hold."""
    overlaps: dict[str, Overlap] = {}
    for (name, own), (other_name, other) in zip(first, second, strict=False):
        if (name, own.ndim) == (other_name, other.ndim):
            found = _compare_signs(take_corner(own, other.shape), take_corner(other, own.shape))
            overlaps[name] = overlaps.get(name, Overlap()) + found
    return overlaps


def _compare_signs(first: NDArray[Any], second: NDArray[Any]) -> Overlap:
    products = np.sign(first) * np.sign(second)  # 0 unless both are nonzero; 1 if the signs agree
    common = int(np.count_nonzero(products))
    return Overlap(
        common=common,
        same=int(np.count_nonzero(products > 0)),
        only_first=int(np.count_nonzero(first)) - common,
        only_second=int(np.count_nonzero(second)) - common,
    )


def _summarise_dense(name: str, array: Tensor) -> DenseSummary:
    flat = array.reshape(-1)
    least = np.inf
    greatest = -np.inf
    squares = 0.0
    for begin in range(0, len(flat), _STEP_ELEMENTS):
        step = flat[begin : begin + _STEP_ELEMENTS].astype(np.float64)
        least = min(least, float(step.min()))
        greatest = max(greatest, float(step.max()))
        squares += float(step @ step)
    return DenseSummary(
        name, array.shape, array.dtype.name, array.nbytes, least, greatest, squares**0.5
    )
