"""A Trainer's batches by their step, in the order of one machine, and how they may be divided."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import chain, count, islice, pairwise
from typing import Any

import numpy as np
from blake3 import blake3
from torch.utils.data import IterableDataset
from transformers import Trainer

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.script.parts import (
    Data,
    fingerprint_dataset,
    fingerprint_stream,
    seeded,
    select,
    split_evenly,
)
from psyche_p2p.script.speedup import Reading
from psyche_p2p.script.workers import Row, Workers, read_rows

_ROW_WISE_TRAINERS = ("SFTTrainer", "DPOTrainer", "RewardTrainer", "ORPOTrainer", "CPOTrainer")
"""Trainers whose loss is a sum over rows. Wrappers such as Unsloth's only prefix these names."""
_KEPT_STREAM_STEPS = 8
"""The rows of a machine that failed are dealt again within fewer steps, except with local steps."""
_MARGIN = 16
"""Shares change a little with the machines' speeds, so workers read 1/16 more at either end."""
MicroBatch = Sequence[Any]
"""A `Row` for each of its rows, or for a stream the rows themselves."""


class Part(Enum):
    """The smallest piece of a step that a machine can train without the rest."""

    ROW = auto()
    MICRO_BATCH = auto()
    """The loss may couple the rows of a micro-batch, as KTO and in-batch negatives do."""
    GROUP = auto()
    """The fewest micro-batches that hold all rollouts of their prompts, as in GRPO."""
    STEP = auto()
    """The run deals whole steps, or the trainer carries something between micro-batches."""


class _Indexed:
    """The micro-batches of a dataset with a length, from the loader's own batch sampler."""

    def __init__(self, loader: Any, accumulation: int, seed: int) -> None:
        self.steps_per_epoch: int | None = math.ceil(len(loader) / accumulation)
        self._loader = loader
        self._accumulation = accumulation
        self._seed = seed
        self._epochs: list[tuple[Any, Any]] = []
        """Each epoch's row indices, and the offsets of its micro-batches in them."""

    def read_step(self, step: int) -> list[MicroBatch]:
        assert self.steps_per_epoch is not None
        epoch, index = divmod(step, self.steps_per_epoch)
        while len(self._epochs) <= epoch:  # in sequence, since a sampler may have a state
            self._epochs.append(self._draw(len(self._epochs)))
        rows, offsets = self._epochs[epoch]
        first = index * self._accumulation
        bounds = offsets[first : first + self._accumulation + 1]
        return [
            [Row(epoch, position, int(rows[position])) for position in range(start, stop)]
            for start, stop in pairwise(bounds)
        ]

    def _draw(self, epoch: int) -> tuple[Any, Any]:
        with seeded(self._seed + epoch):
            if hasattr(self._loader, "set_epoch"):
                self._loader.set_epoch(epoch)
            batches = list(self._loader.batch_sampler)
        rows = np.fromiter(chain.from_iterable(batches), np.int64)
        return rows, np.cumsum([0, *map(len, batches)])

    def fetch(self, batch: MicroBatch) -> list[Any]:
        return read_rows(self._loader.dataset, batch)

    def fingerprint(self) -> str:
        """Hash the rows and their order, which a script's own sampler may draw without a seed."""
        rows = fingerprint_dataset(
            self._loader.dataset,
            num_workers=self._loader.num_workers,
            multiprocessing_context=self._loader.multiprocessing_context,
        )
        order = [row.dataset_index for batch in self.read_step(0) for row in batch]
        return blake3(f"{rows} {order}".encode()).hexdigest()


class _Streamed:
    """The micro-batches of a stream, which every machine reads whole."""

    steps_per_epoch: int | None = None

    def __init__(self, loader: Any, accumulation: int, seed: int) -> None:
        base = getattr(loader, "base_dataloader", loader)
        self._dataset = loader.dataset
        self._batch_size: int = base.batch_size
        self._drops_last: bool = base.drop_last
        self._accumulation = accumulation
        self._seed = seed
        self._steps = self._list_steps()
        self._next_step = 0
        self._kept = deque[list[MicroBatch]](maxlen=_KEPT_STREAM_STEPS)
        self._first: list[MicroBatch] | None = None
        """Kept for good, because rehearsals train it."""

    def read_step(self, step: int) -> list[MicroBatch]:
        if step == 0 and self._first is not None:
            return self._first
        if step < self._next_step - len(self._kept):  # a stream cannot go back, only begin again
            self._steps = self._list_steps()
            self._next_step = 0
            self._kept.clear()
        while self._next_step <= step:
            with seeded(self._seed + self._next_step):
                self._kept.append(next(self._steps))
            if self._next_step == 0:
                self._first = self._kept[-1]
            self._next_step += 1
        return self._kept[step - self._next_step]

    def _list_steps(self) -> Iterator[list[MicroBatch]]:
        for epoch in count():
            if hasattr(self._dataset, "set_epoch"):
                self._dataset.set_epoch(epoch)
            batches = _cut(iter(self._dataset), self._batch_size)
            if self._drops_last:
                batches = (batch for batch in batches if len(batch) == self._batch_size)
            steps = _cut(batches, self._accumulation)
            if (first := next(steps, None)) is None:
                raise ConfigError("the training data has too few rows for a batch")
            yield first
            yield from steps

    def fetch(self, batch: MicroBatch) -> list[Any]:
        return list(batch)

    def fingerprint(self) -> str:
        return fingerprint_stream(self._dataset)


def _cut(items: Iterator[Any], size: int) -> Iterator[list[Any]]:
    while piece := list(islice(items, size)):
        yield piece


@dataclass(frozen=True, slots=True)
class Batches:
    """The micro-batches of a share, as the trainer's `training_step` takes them."""

    inputs: list[Any]
    rows: list[int]
    """The number of rows in each."""


class DealtLoader:
    """Reads any share of any step of a Trainer's recipe."""

    def __init__(self, trainer: Any, loader: Any, *, deals_steps: bool) -> None:
        args = trainer.args
        self.part = _choose_part(trainer, loader)
        if deals_steps:
            if args.gradient_accumulation_steps % _count_repeats(loader):
                cause = "peers cannot share rollouts that span several steps"
                raise ConfigError(cause, "let the trainer make them anew for each step")
            self.part = Part.STEP
        self._loader = loader
        self._batch_size: int = args.train_batch_size
        self._accumulation: int = args.gradient_accumulation_steps
        self._part_rows = self._count_part_rows(args)
        is_stream = isinstance(loader.dataset, IterableDataset)
        source = _Streamed if is_stream else _Indexed
        self._source = source(loader, self._accumulation, args.seed)
        self.parts_per_step = self._batch_size * self._accumulation // self._part_rows
        workers = getattr(loader, "base_dataloader", loader).num_workers
        self.ignores_workers = is_stream and workers > 0
        self.reading = Reading(workers, self._accumulation) if workers else None
        """The time of what the script alone would have left to its workers, if it has any."""
        self._workers = None
        if self.reading is not None and not is_stream:
            self._workers = Workers(loader, self.reading)

    def _count_part_rows(self, args: Any) -> int:
        match self.part:
            case Part.ROW:
                return 1
            case Part.MICRO_BATCH:
                return self._batch_size
            case Part.GROUP:
                return math.lcm(self._batch_size, args.num_generations)
            case Part.STEP:
                return self._batch_size * self._accumulation

    def describe_data(self) -> Data:
        return Data(self.parts_per_step, self._source.steps_per_epoch, self._source.fingerprint())

    def explain_indivisible(self) -> str | None:
        """Return why only one machine can train a step, with the remedy; None if several can."""
        if self.parts_per_step > 1:
            return None
        more = "raise gradient_accumulation_steps to 4 or more"
        match self.part:
            case Part.ROW:
                return f"it has a single row; {more}"
            case Part.MICRO_BATCH:
                return f"it is one micro-batch, whose rows this loss may couple; {more}"
            case Part.GROUP:
                return f"it holds the rollouts of too few prompts; {more}"
            case Part.STEP:
                return "this trainer keeps rollouts from one micro-batch to the next"

    def seek(self, parts: range) -> int:
        """Find a share's step, and return the micro-batches that it has on one machine.

        For a late joiner's stream, that means reading all before it.
        """
        return len(self._source.read_step(parts.start // self.parts_per_step))

    def count_passes(self, parts: int) -> int:
        """Return how often so many parts pay the fixed cost of a pass, or of sampling rollouts."""
        if self.part is Part.ROW:
            return math.ceil(parts / self._batch_size)
        return parts if self.part is Part.MICRO_BATCH else 1

    def read(self, parts: range, expected: range | None = None) -> Batches:
        """Collate a share. It has no more micro-batches than a whole step.

        `expected` is the likely next share. With it, the script's workers do the reading.
        """
        batches = self._list_batches(parts)
        if self._workers is None or expected is None:
            inputs = [self._loader.collate_fn(self._source.fetch(batch)) for batch in batches]
        else:
            inputs = self._workers.read(batches, ahead=self._list_ahead(parts, expected))
        if self.part is Part.GROUP and batches:
            # The trainer takes all prompts at once, and cuts their rollouts into micro-batches.
            count = len(batches[0]) // self._batch_size
            return Batches(inputs * count, [self._batch_size] * count)
        return Batches(inputs, list(map(len, batches)))

    def close(self) -> None:
        if self._workers is not None:
            self._workers.close()

    def _list_ahead(self, parts: range, expected: range) -> list[Row]:
        """Return the rows to read ahead. As alone, none is read before its epoch has begun."""
        assert self._source.steps_per_epoch is not None, "a stream has no workers"
        size = self.parts_per_step
        epoch_size = size * self._source.steps_per_epoch
        margin = math.ceil(len(expected) / _MARGIN) if self.part is Part.ROW else 0
        start = max(expected.start - margin, expected.start // size * size)
        step_end = math.ceil(expected.stop / size) * size
        epoch_end = math.ceil(parts.stop / epoch_size) * epoch_size
        stop = min(expected.stop + margin, step_end, epoch_end)
        return [row for batch in self._list_batches(range(start, stop)) for row in batch]

    def _list_batches(self, parts: range) -> list[MicroBatch]:
        selected = select(parts, self.parts_per_step, self._list_parts)
        match self.part:
            case Part.ROW:
                return split_evenly(selected, self._batch_size)
            case Part.MICRO_BATCH:
                return selected
            case Part.GROUP:
                return [[row for group in selected for row in group]] if selected else []
            case Part.STEP:
                return [batch for step in selected for batch in step]

    def _list_parts(self, step: int) -> Sequence[Any]:
        batches = self._source.read_step(step)
        match self.part:
            case Part.ROW:
                return [row for batch in batches for row in batch]
            case Part.MICRO_BATCH:
                return batches
            case Part.GROUP:  # each of the step's batches repeats all of its prompts
                return list(_cut(iter(batches[0]), self._part_rows)) if batches else []
            case Part.STEP:
                return [batches]


def _count_repeats(loader: Any) -> int:
    """Return the micro-batches for which TRL's RepeatSampler repeats its prompts; 1 without it."""
    sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    return int(getattr(sampler, "repeat_count", 1))


def _choose_part(trainer: Any, loader: Any) -> Part:
    """Choose the finest division that is known to leave the trainer's loss as it is."""
    args = trainer.args
    if hasattr(args, "steps_per_generation") and hasattr(args, "num_generations"):
        is_one_generation = args.steps_per_generation == args.gradient_accumulation_steps
        if not is_one_generation or getattr(args, "num_iterations", 1) != 1:
            raise ConfigError(
                "peers cannot share rollouts that are not made anew for each step",
                "set num_iterations=1, and leave out steps_per_generation and "
                "generation_batch_size",
            )
        return Part.GROUP
    if _count_repeats(loader) > 1:
        return Part.STEP
    author = next(kind for kind in type(trainer).__mro__ if "compute_loss" in vars(kind))
    # Trainer takes the model's own loss, which is contrastive if it needs `return_loss`, as CLIP's.
    is_models_loss = author is Trainer and not trainer.can_return_loss
    is_librarys = author.__module__.lower().startswith(("trl.", "unsloth"))
    is_row_wise = is_models_loss or (is_librarys and author.__name__.endswith(_ROW_WISE_TRAINERS))
    is_sorting = "aot" in str(getattr(args, "loss_type", None))  # these DPO losses rank a batch
    if is_row_wise and not is_sorting and trainer.compute_loss_func is None:
        return Part.ROW
    return Part.MICRO_BATCH
