"""A model's parameters as one flat vector: tensors sorted by name, each in row-major order.

Sign updates index this vector. A smaller tier's vector is a subsequence of a larger tier's
(`map_positions`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from types import EllipsisType
from typing import Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray
from typing_extensions import Self

from psyche_p2p.errors import ModelError


class _Array(Protocol):
    """A numpy array or a torch tensor."""

    def __getitem__(self, part: slice, /) -> Self: ...
    def reshape(self, shape: tuple[int, ...], /) -> Self: ...


_ArrayT = TypeVar("_ArrayT", bound=_Array)
_ValueT = TypeVar("_ValueT", bound=np.generic)


@dataclass(frozen=True)
class VectorLayout:
    """The position of each tensor in the parameter vector of one tier."""

    shapes: Mapping[str, tuple[int, ...]]
    """Sorted by name."""

    @staticmethod
    def of(shapes: Mapping[str, tuple[int, ...]]) -> VectorLayout:
        """Build the layout from shapes in any order."""
        return VectorLayout({name: tuple(shapes[name]) for name in sorted(shapes)})

    @cached_property
    def parts(self) -> dict[str, slice]:
        """Each tensor's slice of the vector."""
        parts, begin = {}, 0
        for name, shape in self.shapes.items():
            parts[name] = slice(begin, begin + math.prod(shape))
            begin = parts[name].stop
        return parts

    @cached_property
    def size(self) -> int:
        return sum(math.prod(shape) for shape in self.shapes.values())

    def split(self, vector: _ArrayT) -> dict[str, _ArrayT]:
        """Return each tensor as a view of `vector`."""
        return {name: vector[part].reshape(self.shapes[name]) for name, part in self.parts.items()}


def take_corner(tensor: NDArray[_ValueT], shape: Iterable[int]) -> NDArray[_ValueT]:
    """Return a view of the leading rows and columns: the part that a smaller tier holds."""
    corner: tuple[slice | EllipsisType, ...] = (*map(slice, shape), ...)
    return tensor[corner]


def copy_common(
    source: Mapping[str, NDArray[_ValueT]], target: Mapping[str, NDArray[_ValueT]]
) -> None:
    """Copy the elements that the tensors of two tiers share."""
    for name, tensor in target.items():
        take_corner(tensor, source[name].shape)[...] = take_corner(source[name], tensor.shape)


def map_positions(
    positions: NDArray[np.int64],
    source: VectorLayout,
    target: VectorLayout,
    indices: NDArray[np.int64] | None = None,
) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
    """Map increasing positions to another tier's vector; also return the mask of those it holds.

    A smaller tier's tensors are the leading rows and columns of a larger tier's. Or else `indices`
    has the target's index for each row or column that differs: out of range if it has none.
    """
    if source.shapes == target.shapes:
        return positions, np.ones(len(positions), np.bool_)
    if list(source.shapes) != list(target.shapes):
        raise ModelError("the two vectors have different tensors: not tiers of one model")
    edges = np.searchsorted(positions, [part.start for part in source.parts.values()])
    mapped, held = positions.copy(), np.ones(len(positions), np.bool_)
    for name, begin, end in zip(source.shapes, edges, [*edges[1:], len(positions)], strict=True):
        inside, first = positions[begin:end] - source.parts[name].start, target.parts[name].start
        shape, wanted = source.shapes[name], target.shapes[name]
        if shape != wanted:
            row, column = np.divmod(inside, shape[1])
            if indices is not None:
                row, column = (
                    (row, indices[column]) if shape[0] == wanted[0] else (indices[row], column)
                )
            held[begin:end] = (row < wanted[0]) & (column < wanted[1])
            inside = row * wanted[1] + column
        mapped[begin:end] = inside + first
    return mapped[held], held
