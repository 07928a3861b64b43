"""A model's parameters as one vector: its tensors in the order of their names, each row by row.

An update votes on elements of this vector. A smaller tier's vector holds a part of a larger one's
elements, in the same order (`map_positions`).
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
    """Of numpy or of torch."""

    def __getitem__(self, part: slice, /) -> Self: ...
    def reshape(self, shape: tuple[int, ...], /) -> Self: ...


_ArrayT = TypeVar("_ArrayT", bound=_Array)
_ValueT = TypeVar("_ValueT", bound=np.generic)


@dataclass(frozen=True)
class VectorLayout:
    """Where each tensor of a model at one tier lies in the vector."""

    shapes: Mapping[str, tuple[int, ...]]
    """Sorted by name."""

    @staticmethod
    def of(shapes: Mapping[str, tuple[int, ...]]) -> VectorLayout:
        """The layout of these tensors, in whatever order they come."""
        return VectorLayout({name: tuple(shapes[name]) for name in sorted(shapes)})

    @cached_property
    def parts(self) -> dict[str, slice]:
        """Every tensor's elements."""
        found, begin = {}, 0
        for name, shape in self.shapes.items():
            found[name] = slice(begin, begin + math.prod(shape))
            begin = found[name].stop
        return found

    @cached_property
    def size(self) -> int:
        return sum(math.prod(shape) for shape in self.shapes.values())

    def split(self, vector: _ArrayT) -> dict[str, _ArrayT]:
        """The tensors, which share the vector's memory."""
        return {name: vector[part].reshape(self.shapes[name]) for name, part in self.parts.items()}


def take_corner(tensor: NDArray[_ValueT], shape: Iterable[int]) -> NDArray[_ValueT]:
    """Its first rows and columns, which are what a smaller tier has of it; not a copy."""
    corner: tuple[slice | EllipsisType, ...] = (*map(slice, shape), ...)
    return tensor[corner]


def copy_common(
    source: Mapping[str, NDArray[np.int8]], target: Mapping[str, NDArray[np.int8]]
) -> None:
    """What the tensors of two tiers both have."""
    for name, tensor in target.items():
        take_corner(tensor, source[name].shape)[...] = take_corner(source[name], tensor.shape)


def map_positions(
    positions: NDArray[np.int64], source: VectorLayout, target: VectorLayout
) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
    """Rising positions of one tier's vector in another's, and which of them that tier holds.

    A smaller tier's tensors are the first rows and columns of a larger one's.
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
            held[begin:end] = (row < wanted[0]) & (column < wanted[1])
            inside = row * wanted[1] + column
        mapped[begin:end] = inside + first
    return mapped[held], held
