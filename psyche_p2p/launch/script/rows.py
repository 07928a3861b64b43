"""A step's micro-batches as the units that can be assigned to machines."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.launch.script.exchange.messages import Part

_MAX_UNITS = 128
"""In one micro-batch. Planning with more would cost more time than it saves."""


def list_tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from list_tensors(item)


def rebuild(example: Any, items: Any) -> Any:
    """Put items into a container of the example's class, such as a `BatchEncoding`."""
    if hasattr(example, "_fields"):  # a named tuple
        return type(example)(*items)
    try:
        return type(example)(items)
    except TypeError:  # such as a defaultdict
        return items


def map_tensors(function: Callable[[Tensor], Any], value: Any) -> Any:
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, Mapping):
        return rebuild(value, {key: map_tensors(function, item) for key, item in value.items()})
    if isinstance(value, list | tuple):
        return rebuild(value, [map_tensors(function, item) for item in value])
    return value


def measure_work(batch: Any) -> float:
    """Return a number that a pass's time is roughly proportional to, such as padded tokens."""
    return max(1, sum(tensor.numel() for tensor in list_tensors(batch)))


def count_rows(batch: Any) -> int:
    """Return the first dimension of a batch's tensors, or 0 if they disagree about it."""
    sizes = {len(tensor) for tensor in list_tensors(batch) if tensor.ndim}
    return sizes.pop() if len(sizes) == 1 else 0


def take_rows(batch: Any, count: int, start: int, stop: int) -> Any:
    """Return some of a batch's `count` rows. A tensor with twice as many holds pairs, as DPO's."""
    if isinstance(batch, Tensor) and batch.ndim:
        halves = [half[start:stop] for half in batch.split(count)]  # type: ignore[no-untyped-call]
        return halves[0] if len(halves) == 1 else torch.cat(halves)
    if isinstance(batch, Mapping):
        return rebuild(batch, {k: take_rows(v, count, start, stop) for k, v in batch.items()})
    if not isinstance(batch, list | tuple):
        return batch
    if len(batch) == count and next(list_tensors(batch), None) is None:  # a column of strings
        return batch[start:stop]
    return rebuild(batch, [take_rows(item, count, start, stop) for item in batch])


@dataclass(frozen=True, slots=True)
class Rows:
    """How a micro-batch can be split."""

    weights: Sequence[float]
    """What the loss is a mean over, for each row: its labels, or 1."""
    lengths: Sequence[float]
    take: Callable[[int, int], Any]


@dataclass(frozen=True, slots=True)
class _Unit:
    batch: int
    start: int
    stop: int


class Units:
    """The smallest assignable pieces of some micro-batches: rows, or else whole micro-batches."""

    def __init__(self, batches: Sequence[Any], rows: Sequence[Rows | None] = ()) -> None:
        self._batches = batches
        self._rows = rows or [None] * len(batches)
        self._units: list[_Unit] = []
        self.works: list[float] = []
        for index, (batch, split) in enumerate(zip(batches, self._rows, strict=True)):
            lengths = [1] if split is None else split.lengths
            weights = [1] if split is None else split.weights
            work = measure_work(batch) / sum(lengths)
            # A row without labels stays with a neighbour: its own mean loss would be 0 / 0.
            labelled = [row for row, weight in enumerate(weights) if weight]
            stride = 1 + len(labelled) // _MAX_UNITS
            for start, stop in pairwise([0, *labelled[stride::stride], len(weights)]):
                self._units.append(_Unit(index, start, stop))
                self.works.append(work * sum(lengths[start:stop]))

    def __len__(self) -> int:
        return len(self._units)

    def cut(self, share: slice) -> list[Part]:
        """Return a range of units as the fewest parts."""
        parts = []
        for index, group in groupby(self._units[share], key=lambda unit: unit.batch):
            units = list(group)
            start = units[0].start
            stop = units[-1].stop
            rows = self._rows[index]
            if rows is None or stop - start == len(rows.weights):
                parts.append(Part(self._batches[index]))
            else:
                weight = sum(rows.weights[start:stop]) / sum(rows.weights)
                parts.append(Part(rows.take(start, stop), weight))
        return parts
