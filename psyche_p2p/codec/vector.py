"""A model's parameters as one flat vector: tensors sorted by name, each in row-major order."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from types import EllipsisType
from typing import Protocol, Self

import numpy as np
from numpy.typing import NDArray


class _Array(Protocol):
    """A numpy array or a torch tensor."""

    def __getitem__(self, part: slice, /) -> Self: ...
    def reshape(self, shape: tuple[int, ...], /) -> Self: ...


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
        parts = {}
        begin = 0
        for name, shape in self.shapes.items():
            parts[name] = slice(begin, begin + math.prod(shape))
            begin = parts[name].stop
        return parts

    @cached_property
    def size(self) -> int:
        return sum(math.prod(shape) for shape in self.shapes.values())

    def split[ArrayT: _Array](self, vector: ArrayT) -> dict[str, ArrayT]:
        """Return each tensor as a view of `vector`."""
        return {name: vector[part].reshape(self.shapes[name]) for name, part in self.parts.items()}


def take_corner[ValueT: np.generic](
    tensor: NDArray[ValueT], shape: Iterable[int]
) -> NDArray[ValueT]:
    """Return a view of the leading rows and columns: the part that a smaller model holds."""
    # The ellipsis keeps the result an array for a scalar too.
    corner: tuple[slice | EllipsisType, ...] = (*map(slice, shape), ...)
    return tensor[corner]
