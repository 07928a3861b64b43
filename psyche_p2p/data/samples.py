"""Samples of a corpus, or of several: which tokens a sample index stands for.

A corpus is cut into slots of `sequence_length` tokens; a sample is a slot and the one token after
it, so that every token of the slot has a successor to predict. A seeded permutation of the slots
puts those last that are held out, never trained on. Training indices count on for ever: each pass
over the training slots has an order of its own, and no order is ever stored.

Of a mixture (`data.provider = "mixture"`), of every `sum of weights` samples in a row, exactly
`weight` come from each part, in an order that is shuffled anew each time. So the shares are exact
at any moment, and which sample an index stands for is computed from the index alone.

The built-in text is what every machine already has: the source of Python's standard library. Which
files those are, and their bytes, depends on Python's minor version and on a distribution's patches;
the manifest says whether two peers have the same.
"""

from __future__ import annotations

import sys
import sysconfig
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Protocol

import numpy as np
import numpy.typing as npt

from psyche_p2p.config import DataConfig
from psyche_p2p.data.manifest import Manifest, make_manifest, require_manifest
from psyche_p2p.data.tokens import READ_ONLY
from psyche_p2p.errors import DataError
from psyche_p2p.files import storage_error
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import BatchInterval

Samples = npt.NDArray[np.int64]
"""Token ids; one whose prediction does not count is there as `without_prediction(id)`."""
PADDING = ~0
"""Token 0, not to be predicted: what comes after the end of a short sample."""
# What an installation generates, or distributions are known to patch
_LEFT_OUT = frozenset(
    {"distutils", "encodings", "ensurepip", "idlelib", "lib2to3", "pydoc_data", "site", "sysconfig"}
    | {"test", "tests", "turtledemo", "__pycache__", "this", "antigravity"}
)
_FEISTEL_ROUNDS = 6


def without_prediction(tokens: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Mark tokens as ones that are read but not predicted: below zero, and its own inverse."""
    return ~tokens


class SampleSource(Protocol):
    """Where a trainer gets its samples; arrays are [samples, sequence_length + 1]."""

    @property
    def manifest(self) -> Manifest: ...

    @property
    def heldout_count(self) -> int: ...

    def train_samples(self, batch: BatchInterval) -> Samples: ...

    def heldout_samples(self, start: int, count: int) -> Samples: ...


class NoSamples:
    """What a trainer has that never trains."""

    manifest = Manifest("none", ())
    heldout_count = 0

    def train_samples(self, batch: BatchInterval) -> Samples:
        raise DataError(f"no data was loaded here for batch {batch}")

    def heldout_samples(self, start: int, count: int) -> Samples:
        raise DataError(f"no data was loaded here for samples {start} to {start + count}")


class SlotSamples(ABC):
    """A corpus of slots, seen in the run's order; a subclass says what is in them."""

    def __init__(
        self, manifest: Manifest, slots: int, config: DataConfig, too_few: DataError
    ) -> None:
        """`too_few` is raised if no slot would be left to train on."""
        share = config.heldout_fraction
        self.heldout_count = max(1, int(slots * share)) if share > 0 else 0
        self.train_count = slots - self.heldout_count
        if self.train_count < 1:
            raise too_few
        self.manifest = manifest
        self.sequence_length = config.sequence_length
        self._shuffle_seed = config.shuffle_seed
        self._slots = Permutation(slots, config.shuffle_seed, "slots")
        self._pass_order = lru_cache(maxsize=2)(self._make_pass_order)

    def train_samples(self, batch: BatchInterval) -> Samples:
        """The samples with the indices of a batch."""
        return self._gather([self._train_slot(index) for index in range(batch.start, batch.end)])

    def heldout_samples(self, start: int, count: int) -> Samples:
        """Up to `count` samples that no training index ever reaches."""
        end = min(start + count, self.heldout_count)
        return self._gather([self._slots[self.train_count + index] for index in range(start, end)])

    @abstractmethod
    def _gather(self, slots: Sequence[int]) -> Samples:
        """What is in these slots, a row each."""

    def _train_slot(self, index: int) -> int:
        turn, position = divmod(index, self.train_count)
        return self._slots[self._pass_order(turn)[position]]

    def _make_pass_order(self, turn: int) -> Permutation:
        return Permutation(self.train_count, self._shuffle_seed, f"pass {turn}")


class TokenSequence(Protocol):
    """Tokens in a row: an array, or files that are read as one."""

    def __len__(self) -> int: ...

    def __getitem__(self, span: slice, /) -> npt.NDArray[np.integer]: ...


Fetch = Callable[[Sequence[slice]], None]
"""Told which spans are read next, all at once, so that they can be fetched together."""


class TokenSamples(SlotSamples):
    """Samples of tokens in memory, in mapped files, or on their way."""

    def __init__(
        self,
        manifest: Manifest,
        tokens: TokenSequence,
        config: DataConfig,
        fetch: Fetch = lambda _: None,
    ) -> None:
        length = config.sequence_length
        cause = f"{len(tokens)} tokens are too few for samples of {length}"
        too_few = DataError(cause, "use more text or a shorter data.sequence_length")
        super().__init__(manifest, (len(tokens) - 1) // length, config, too_few)
        self._tokens = tokens
        self._fetch = fetch
        self._bos_token_id = config.bos_token_id

    def _gather(self, slots: Sequence[int]) -> Samples:
        length = self.sequence_length
        spans = [slice(slot * length, slot * length + length + 1) for slot in slots]
        if not spans:
            return np.empty((0, length + 1), dtype=np.int64)
        self._fetch(spans)
        tokens = np.stack([self._tokens[span] for span in spans]).astype(np.int64)
        if self._bos_token_id:
            tokens[:, 0] = self._bos_token_id  # only read: nothing is there to predict it from
        return np.where(tokens < READ_ONLY, tokens, without_prediction(tokens - READ_ONLY))


class NumberedSamples(SlotSamples):
    """Samples that only a program of somebody's own can read: of each there is its number.

    It stands there twice, as a sample of one token and the one after it.
    """

    def __init__(self, count: int, config: DataConfig) -> None:
        manifest = Manifest(f"{count} samples of a program's own", ())
        cause = f"{count} samples are too few"
        super().__init__(manifest, count, config, DataError(cause, "raise sample_count"))

    def _gather(self, slots: Sequence[int]) -> Samples:
        return np.repeat(np.array(slots, dtype=np.int64)[:, None], 2, axis=1)


@dataclass(frozen=True, slots=True)
class Part:
    """A corpus of a mixture."""

    name: str
    weight: int
    samples: SampleSource


class MixedSamples:
    """Samples of several corpora; held-out ones come in the same shares."""

    def __init__(self, parts: Sequence[Part], shuffle_seed: int) -> None:
        self.parts = parts
        self._mixing = Mixing([part.weight for part in parts], shuffle_seed)
        self._manifest = _join([(part.name, part.samples.manifest) for part in parts])
        counts = [part.samples.heldout_count for part in parts]
        self._heldout_count = self._mixing.longest_prefix(counts)

    @property
    def manifest(self) -> Manifest:
        return self._manifest

    @property
    def heldout_count(self) -> int:
        return self._heldout_count

    def train_samples(self, batch: BatchInterval) -> Samples:
        """The samples with the indices of a batch."""
        return self._gather(range(batch.start, batch.end), is_heldout=False)

    def heldout_samples(self, start: int, count: int) -> Samples:
        """Up to `count` samples that no training index ever reaches."""
        end = min(start + count, self.heldout_count)
        return self._gather(range(start, max(start, end)), is_heldout=True)

    def _gather(self, indices: range, *, is_heldout: bool) -> Samples:
        places = [self._mixing.place(index) for index in indices]
        rows: dict[int, np.ndarray] = {}
        for number, part in enumerate(self.parts):
            wanted = [(row, within) for row, (one, within) in enumerate(places) if one == number]
            rows |= _read(part.samples, wanted, is_heldout=is_heldout)
        if not rows:
            return self.parts[0].samples.heldout_samples(0, 0)
        return np.stack([rows[row] for row in range(len(places))])


class Mixing:
    """Which part an index falls to, and which of the part's own samples it is."""

    def __init__(self, weights: Sequence[int], shuffle_seed: int) -> None:
        self._ends = list(accumulate(weights))
        self._weights = weights
        self._shuffle_seed = shuffle_seed
        self._cycle_order = lru_cache(maxsize=4)(self._make_cycle_order)

    @property
    def cycle(self) -> int:
        """After so many samples every part has had its weight of them."""
        return self._ends[-1]

    def place(self, index: int) -> tuple[int, int]:
        """(part, index in the part): each part's indices are used in some order, none twice."""
        turn, position = divmod(index, self.cycle)
        drawn = self._cycle_order(turn)[position]
        part = bisect_right(self._ends, drawn)
        offset = drawn - (self._ends[part] - self._weights[part])
        return part, turn * self._weights[part] + offset

    def longest_prefix(self, counts: Sequence[int]) -> int:
        """How many leading indices there are until one is beyond what its part has."""
        turns = min(count // weight for count, weight in zip(counts, self._weights, strict=True))
        index = turns * self.cycle
        while True:
            part, within = self.place(index)
            if within >= counts[part]:
                return index
            index += 1

    def _make_cycle_order(self, turn: int) -> Permutation:
        return Permutation(self.cycle, self._shuffle_seed, f"mixture {turn}")


class Permutation:
    """A seeded bijection of `range(size)` that needs no memory, chosen by a seed and a label.

    A Feistel network over the next even number of bits, walked until it lands below the size (cycle
    walking; Black and Rogaway, "Ciphers with Arbitrary Finite Domains"). Round functions are BLAKE3
    under the seed, so every machine and language gets the same order.
    """

    __slots__ = ("_half_bits", "_key", "_mask", "size")

    def __init__(self, size: int, seed: int, label: str) -> None:
        if size < 1:
            raise ValueError(f"a permutation needs at least one index, not {size}")
        self.size = size
        self._half_bits = max(1, ((size - 1).bit_length() + 1) // 2)
        self._mask = (1 << self._half_bits) - 1
        self._key = hash_parts("permutation key", str(seed).encode(), label.encode())

    def __getitem__(self, index: int) -> int:
        """Where `index` goes. The domain is at most four times the size: few steps on average."""
        if not 0 <= index < self.size:
            raise IndexError(f"index {index} is not below {self.size}")
        value = self._encipher(index)
        while value >= self.size:
            value = self._encipher(value)
        return value

    def _encipher(self, value: int) -> int:
        left, right = value >> self._half_bits, value & self._mask
        for turn in range(_FEISTEL_ROUNDS):
            left, right = right, left ^ (self._mix(turn, right) & self._mask)
        return (left << self._half_bits) | right

    def _mix(self, turn: int, value: int) -> int:
        digest = hash_parts(
            "permutation round", self._key, bytes([turn]), value.to_bytes(8, "little")
        )
        return int.from_bytes(digest[:8], "little")


def load_builtin_samples(config: DataConfig) -> TokenSamples:
    """The samples of `data.provider = "builtin"`, checked against the run's manifest."""
    manifest, text = load_stdlib()
    require_manifest(
        manifest, config.manifest, "use the same Python version and distribution as the run"
    )
    return TokenSamples(manifest, np.frombuffer(text, dtype=np.uint8), config)


def load_stdlib() -> tuple[Manifest, bytes]:
    """The manifest and the text of the standard library, each file followed by a zero byte."""
    folder = Path(sysconfig.get_paths()["stdlib"])
    try:
        files = [(name, (folder / name).read_bytes()) for name in sorted(_source_names(folder))]
    except OSError as error:
        raise storage_error("cannot read Python's standard library in", folder, error) from error
    if not files:
        raise DataError(
            f"there is no source of Python's standard library in {str(folder)!r}",
            "install a full Python, or train on files of your own with data.provider = tokens",
        )
    return make_manifest("bytes", files), b"".join(data + b"\0" for _, data in files)


def _read(
    samples: SampleSource, wanted: list[tuple[int, int]], *, is_heldout: bool
) -> dict[int, np.ndarray]:
    """The samples of one part by the rows they go to, read in as few runs as they form."""
    rows: dict[int, np.ndarray] = {}
    by_index = sorted(wanted, key=lambda one: one[1])
    start = 0
    while start < len(by_index):
        end, first = start + 1, by_index[start][1]
        while end < len(by_index) and by_index[end][1] == first + end - start:
            end += 1
        count = end - start
        run = (
            samples.heldout_samples(first, count)
            if is_heldout
            else samples.train_samples(BatchInterval(first, first + count))
        )
        rows |= {row: tokens for (row, _), tokens in zip(by_index[start:end], run, strict=True)}
        start = end
    return rows


def _join(manifests: Sequence[tuple[str, Manifest]]) -> Manifest:
    """One manifest over all parts: every file under its part's name."""
    encodings = ", ".join(f"{name} {manifest.encoding}" for name, manifest in manifests)
    entries = tuple(
        replace(entry, name=f"{name}/{entry.name}")
        for name, manifest in manifests
        for entry in manifest.entries
    )
    return Manifest(f"mixture ({encodings})", entries)


def _source_names(folder: Path) -> Iterator[str]:
    for name in sorted(sys.stdlib_module_names - _LEFT_OUT):
        if name.startswith("_sysconfigdata"):
            continue
        if (folder / f"{name}.py").is_file():
            yield f"{name}.py"
        for path in (folder / name).rglob("*.py"):
            relative = path.relative_to(folder)
            if _LEFT_OUT.isdisjoint(relative.parts):
                yield relative.as_posix()
