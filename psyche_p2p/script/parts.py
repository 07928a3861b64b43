"""A recipe's batches, cut into the parts that the run deals.

A *part* is the smallest piece of a batch that a machine can train without the rest: a row, a
micro-batch, or a group of rollouts. Parts are the run's samples. Every step has the same number,
so part i belongs to step `i // parts_per_step` of the recipe as one machine would run it.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Any, TypeVar

import numpy as np
import pyarrow as pa
import torch
from blake3 import blake3
from torch.utils.data import DataLoader

from psyche_p2p.coordinator.state.integers import ceil_div

_HASHED_ROWS = 256
"""Enough to tell two datasets apart, and quick even if each row decodes an image."""
_MAX_ARROW_ROWS = 200_000
"""The largest table that is hashed whole, which takes seconds."""
_MOST_SINGLE_FLOATS = 256
"""Of more floats than this, some would round to other digits on another processor."""
_COMPUTED_COLUMN = re.compile(r"ref_\w*logps")
"""TRL's `precompute_ref_log_probs` adds these, which differ between devices."""
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Data:
    """What a run needs to know of a script's data."""

    parts_per_step: int
    steps_per_epoch: int | None
    """None for a stream."""
    fingerprint: str
    """Equal on machines that have the same rows."""


def select(parts: range, parts_per_step: int, read_step: Callable[[int], Sequence[T]]) -> list[T]:
    """Return what these parts stand for, given a function that lists the items of a step.

    The last step of an epoch may have fewer items than parts. They are then spread evenly, and
    some parts stand for nothing. A step's first part always stands for its first item.
    """
    selected: list[T] = []
    for step in range(parts.start // parts_per_step, ceil_div(parts.stop, parts_per_step)):
        items = read_step(step)
        first_part = step * parts_per_step
        start = max(0, parts.start - first_part)
        stop = min(parts_per_step, parts.stop - first_part)
        first = ceil_div(start * len(items), parts_per_step)
        last = ceil_div(stop * len(items), parts_per_step)
        selected.extend(items[first:last])
    return selected


def split_evenly(rows: Sequence[T], most: int) -> list[Sequence[T]]:
    """Cut rows into the fewest micro-batches of at most `most`, whose sizes differ by one."""
    count = ceil_div(len(rows), most)
    return [rows[i * len(rows) // count : (i + 1) * len(rows) // count] for i in range(count)]


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the host's global generators for a block, and restore them afterwards.

    Some samplers and most augmentations draw from these, and their state differs between machines.
    """
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[]):
            random.seed(seed)
            np.random.seed(seed % 2**32)
            torch.default_generator.manual_seed(seed)
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


@contextmanager
def seeded_by(*keys: object) -> Iterator[None]:
    """Give a block noise of its own, such as dropout's or a rollout's, on the host and on GPUs."""
    seed = int.from_bytes(blake3(repr(keys).encode()).digest(7), "little")
    with seeded(seed):
        # `torch.manual_seed` takes milliseconds, for a traceback for each unused kind of device.
        for kind in (torch.cuda, torch.xpu):
            if kind.is_initialized():
                kind.manual_seed_all(seed)
        if torch.backends.mps.is_available():
            torch.mps.manual_seed(seed)
        yield


class _RowHashes:
    """The hash of each row of a dataset, which is the same whichever process reads it."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __getitem__(self, index: int) -> str:
        with seeded(index):
            return blake3(b"".join(_encode(self._dataset[index]))).hexdigest()


def fingerprint_dataset(dataset: Any, **workers: Any) -> str:
    """Hash a dataset's length, evenly spaced rows, and if it is cheap all its text and integers.

    `workers` are arguments of the DataLoader that reads those rows.
    """
    size = len(dataset)
    count = min(size, _HASHED_ROWS)
    hasher = blake3(f"{size} rows".encode())
    is_arrow = hasattr(dataset, "with_format") and hasattr(dataset, "iter")  # of `datasets`
    if is_arrow and size <= _MAX_ARROW_ROWS:
        for table in dataset.with_format("arrow").iter(batch_size=1000):
            for name in sorted(table.column_names):
                for piece in _encode_column(table[name].combine_chunks()):
                    hasher.update(piece)
    indices = [i * size // count for i in range(count)]
    hashes = DataLoader(_RowHashes(dataset), batch_size=None, sampler=indices, **workers)
    return _hash_rows(hasher, hashes)


def _encode_column(array: Any) -> Iterator[bytes]:
    if pa.types.is_list(array.type) or pa.types.is_large_list(array.type):
        yield from _encode_column(array.value_lengths())
        yield from _encode_column(array.flatten())
    elif pa.types.is_struct(array.type):
        for field, values in zip(array.type, array.flatten(), strict=True):
            if field.name != "path":  # of an image or a sound, in this machine's cache
                yield from _encode_column(values)
    elif pa.types.is_integer(array.type) or pa.types.is_boolean(array.type):
        yield array.cast(pa.int64()).fill_null(-1).to_numpy().tobytes()
    elif pa.types.is_string(array.type) or pa.types.is_large_string(array.type):
        yield repr(array.to_pylist()).encode()


def fingerprint_stream(stream: Iterable[Any]) -> str:
    """Hash the first rows of a stream."""
    return _hash_rows(blake3(b"a stream"), islice(stream, _HASHED_ROWS))


def _hash_rows(hasher: blake3, rows: Iterable[Any]) -> str:
    with seeded(0):
        for row in rows:
            for piece in _encode(row):
                hasher.update(piece)
    return hasher.hexdigest()


def _encode(value: Any) -> Iterator[bytes]:
    """Yield bytes that are equal for equal content, on whatever machine it was prepared."""
    if isinstance(value, Mapping):
        for key in sorted(value, key=str):
            if not _COMPUTED_COLUMN.fullmatch(str(key)):
                yield str(key).encode()
                yield from _encode(value[key])
    elif isinstance(value, torch.Tensor):
        tensor = value.detach().cpu()
        yield from _encode((tensor.float() if tensor.is_floating_point() else tensor).numpy())
    elif isinstance(value, np.ndarray) and value.dtype.kind == "f":
        # Computed features differ between processors in their last bits.
        yield f"{value.shape} {np.abs(value).sum(dtype=np.float64):.3g}".encode()
    elif isinstance(value, np.ndarray | np.generic):
        yield from _encode(value.tolist())
    elif isinstance(value, float):
        yield f"{value:.3g}".encode()
    elif isinstance(value, list | tuple):
        yield from _encode_sequence(value)
    elif isinstance(value, str | bytes | int | None):
        yield repr(value).encode()
    elif hasattr(value, "tobytes"):  # an image
        yield value.tobytes()
    else:  # its repr may hold an address
        yield type(value).__name__.encode()


def _encode_sequence(values: Sequence[Any]) -> Iterator[bytes]:
    if all(type(value) is int for value in values):  # token ids, at the speed of C
        yield repr(list(values)).encode()
    elif (features := _as_features(values)) is not None:
        yield from _encode(features)
    else:
        for value in values:
            yield from _encode(value)


def _as_features(values: Sequence[Any]) -> Any:
    """Return nested lists of many floats, such as a spectrogram, as an array; else None."""
    first: Any = values
    while isinstance(first, list) and first:
        first = first[0]
    if not isinstance(first, float):
        return None
    try:
        array = np.asarray(values, np.float64)
    except (TypeError, ValueError):  # ragged or mixed
        return None
    return array if array.size > _MOST_SINGLE_FLOATS else None
