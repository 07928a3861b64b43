"""A Trainer's `dataloader_num_workers`, which read this machine's likely rows of the next step.

A share is known only when its step begins. So the workers read single rows, those that were not
foreseen are read then, and the training process collates them.
"""

from __future__ import annotations

import io
import math
import pickle
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from psyche_p2p.script.child_node import say
from psyche_p2p.script.parts import split_evenly
from psyche_p2p.script.speedup import Reading

_SLOW_SHARE = 0.25
"""The part of the training's time from which a collator is worth a warning."""
_JUDGED_AFTER_S = 5.0


class Row(NamedTuple):
    """One use of a dataset's row. A sampler may repeat an index, each time with other noise."""

    epoch: int
    position: int
    dataset_index: int


def read_rows(dataset: Any, rows: Sequence[Row]) -> list[Any]:
    """Read rows in this process, as a DataLoader would."""
    indices = [row.dataset_index for row in rows]
    if hasattr(dataset, "__getitems__"):
        return list(dataset.__getitems__(indices))
    return [dataset[index] for index in indices]


class Workers:
    """The workers of a DataLoader as a pool: each of its passes is one task for each worker."""

    def __init__(self, loader: Any, reading: Reading) -> None:
        self._own_loader = loader
        self._reading = reading
        self._pool: Any = None
        self._epoch = 0
        self._tasks: list[Sequence[Row]] = []
        self._indices: list[list[int]] = []
        """The pool's batch sampler, which is changed in place."""
        self._results: Iterator[tuple[Tensor | None, float]] = iter(())
        self._requested_s = 0.0
        self._began_s: float | None = None
        self._has_warned = False

    def read(self, batches: Sequence[Sequence[Row]], ahead: Sequence[Row]) -> list[Any]:
        """Return collated micro-batches, and have the rows `ahead` read during their passes."""
        began_s = time.monotonic()
        found = self._collect()
        self._request([row for batch in batches for row in batch if row not in found])
        found |= self._collect()
        self._request(ahead)
        collected_s = time.monotonic()
        inputs = []
        for batch in batches:
            if unsent := [row for row in batch if row not in found]:
                found.update(zip(unsent, read_rows(self._own_loader.dataset, unsent), strict=True))
            inputs.append(self._own_loader.collate_fn([found[row] for row in batch]))
        ended_s = time.monotonic()
        self._reading.on_share(sum(map(len, batches)), ended_s - began_s, ended_s - collected_s)
        self._judge_collator(began_s, ended_s)
        return inputs

    def close(self) -> None:
        """End the workers, which a DataLoader does when it is dropped."""
        self._tasks = []
        self._results = iter(())
        self._pool = None

    def _request(self, rows: Sequence[Row]) -> None:
        if not rows:
            return
        own = self._own_loader
        # As alone, new workers see what a callback has done to the dataset between two epochs.
        if self._pool is None or (rows[-1].epoch > self._epoch and not own.persistent_workers):
            self.close()
            self._epoch = rows[-1].epoch
            # Their seeds come from torch's generator, which now has this share's own noise.
            self._pool = DataLoader(
                own.dataset,
                batch_sampler=self._indices,
                collate_fn=_pack,
                num_workers=own.num_workers,
                worker_init_fn=own.worker_init_fn,
                multiprocessing_context=own.multiprocessing_context,
                persistent_workers=True,
            )
        self._tasks = split_evenly(rows, math.ceil(len(rows) / own.num_workers))
        self._indices[:] = [[row.dataset_index for row in task] for task in self._tasks]
        self._results = iter(self._pool)
        self._requested_s = time.monotonic()

    def _collect(self) -> dict[Row, Any]:
        found: dict[Row, Any] = {}
        for task, (packed, ended_s) in zip(self._tasks, self._results, strict=False):
            if packed is not None:
                found.update(zip(task, pickle.loads(packed.numpy().data), strict=True))
                self._reading.on_task(len(task), max(0.0, ended_s - self._requested_s))
        self._tasks = []
        return found

    def _judge_collator(self, began_s: float, ended_s: float) -> None:
        if self._began_s is None:
            self._began_s = began_s
        elapsed_s = ended_s - self._began_s
        share = self._reading.collating_s / elapsed_s
        if elapsed_s > _JUDGED_AFTER_S and share > _SLOW_SHARE and not self._has_warned:
            self._has_warned = True
            say(
                f"warning: the collator runs outside the loader's workers, and takes {share:.0%} "
                "of this script's time; move its work on single rows into the dataset"
            )


class _RowPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if type(value) is Tensor and value._base is not None:
            # A row may be a view of the whole dataset, and torch would pickle all of that.
            return Tensor.clone(value).__reduce_ex__(pickle.HIGHEST_PROTOCOL)  # type: ignore[no-untyped-call]
        return NotImplemented


def _pack(rows: list[Any]) -> tuple[Tensor | None, float]:
    """Return a worker's rows as one tensor, and the time. A tensor takes a file descriptor."""
    buffer = io.BytesIO()
    try:
        _RowPickler(buffer, pickle.HIGHEST_PROTOCOL).dump(rows)
    except (pickle.PicklingError, TypeError, AttributeError):  # such as a file, for the collator
        return None, time.monotonic()
    return torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8).clone(), time.monotonic()
