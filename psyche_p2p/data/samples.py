"""Sample sources: the deterministic mapping from a sample index to tokens.

A corpus is cut into slots of `data.slot_length` tokens. A sample is a slot plus the next token, so
that every position has a target. The held-out slots are a seeded random choice, or the last ones.
Training indices are unbounded: each pass over the training slots has its own order, which is
computed and never stored.

In a data mixture (`data.provider = "mixture"`), each cycle of `sum of weights` samples takes
exactly `weight` from each part, in an order reshuffled per cycle. So the proportions are exact
after every cycle, and a sample follows from its index alone.
"""

import heapq
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate, islice
from typing import Protocol

import numpy as np
import numpy.typing as npt

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.tokens import READ_ONLY

Samples = npt.NDArray[np.int64]
"""Token ids; a token that is masked from the loss is stored as `without_prediction(id)`."""
PADDING = ~0
"""Token 0, masked from the loss: fills the rest of a short sample."""
_FEISTEL_ROUNDS = 6


def without_prediction(tokens: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Mask tokens from the loss by mapping them to `~token`; this is its own inverse."""
    return ~tokens


def decode_masks(stored: npt.NDArray[np.integer]) -> npt.NDArray[np.int64]:
    """Convert a file's masked tokens, which have their top bit set (READ_ONLY), to `~token`."""
    tokens = stored.astype(np.int64, copy=False)
    return np.where(tokens < READ_ONLY, tokens, without_prediction(tokens - READ_ONLY))


def count_heldout(count: int, fraction: float) -> int:
    """Return how many of `count` samples or rows are held out."""
    return max(1, int(count * fraction)) if fraction > 0 else 0


class SampleSource(Protocol):
    """A trainer's source of samples; arrays have shape [samples, slot_length + 1]."""

    @property
    def manifest(self) -> Manifest: ...

    @property
    def heldout_count(self) -> int: ...

    def train_samples(self, batch: BatchInterval) -> Samples: ...

    def heldout_samples(self, start: int, count: int) -> Samples: ...

    def prefetch(self, batch: BatchInterval) -> None:
        """Begin to download the missing training samples of a batch, and return at once."""


class SlotSamples(ABC):
    """A corpus of slots in the run's shuffled order; subclasses supply their content."""

    def __init__(
        self, manifest: Manifest, slots: int, config: DataConfig, too_few: DataError
    ) -> None:
        """`too_few` is raised if no slot would be left to train on."""
        self.heldout_count = config.heldout_tail or count_heldout(slots, config.heldout_fraction)
        self.train_count = slots - self.heldout_count
        if self.train_count < 1:
            raise too_few
        self.manifest = manifest
        self.slot_length = config.slot_length
        self._shuffle_seed = config.shuffle_seed
        # The first `train_count` places of this order are trained on, and the rest is held out.
        shuffled = Permutation(slots, config.shuffle_seed, "slots")
        self._slots = range(slots) if config.heldout_tail else shuffled
        self._pass_order = lru_cache(maxsize=2)(self._make_pass_order)

    def train_samples(self, batch: BatchInterval) -> Samples:
        """Return the training samples of a batch."""
        return self._gather([self._train_slot(index) for index in batch.indices])

    def heldout_samples(self, start: int, count: int) -> Samples:
        """Return up to `count` held-out samples, which are never trained on."""
        end = min(start + count, self.heldout_count)
        return self._gather([self._slots[self.train_count + index] for index in range(start, end)])

    def prefetch(self, batch: BatchInterval) -> None:  # noqa: B027 - most corpora are local
        """Begin to download the missing training samples of a batch, and return at once."""

    def list_heldout_slots(self) -> list[int]:
        """Return the places of the held-out samples in the corpus."""
        return [self._slots[self.train_count + index] for index in range(self.heldout_count)]

    @abstractmethod
    def _gather(self, slots: Sequence[int]) -> Samples:
        """Return the content of these slots, one row each."""

    def _train_slot(self, index: int) -> int:
        pass_number, position = divmod(index, self.train_count)
        return self._slots[self._pass_order(pass_number)[position]]

    def _make_pass_order(self, pass_number: int) -> Permutation:
        return Permutation(self.train_count, self._shuffle_seed, f"pass {pass_number}")


class TokenSequence(Protocol):
    """A sliceable sequence of tokens: an array, or several files read as one."""

    def __len__(self) -> int: ...

    def __getitem__(self, span: slice, /) -> npt.NDArray[np.integer]: ...


class Downloader(Protocol):
    """The downloads of a remote token sequence."""

    def fetch(self, spans: Sequence[slice]) -> None:
        """Download spans that are about to be read, and wait for them."""

    def prefetch(self, spans: Sequence[slice]) -> None:
        """Download spans in the background."""


class TokenSamples(SlotSamples):
    """Fixed-length samples of a token sequence, which may be in memory, mapped or remote."""

    def __init__(
        self,
        manifest: Manifest,
        tokens: TokenSequence,
        config: DataConfig,
        downloader: Downloader | None = None,
    ) -> None:
        length = config.slot_length
        cause = f"{len(tokens)} tokens are too few for samples of {length}"
        too_few = DataError(cause, "use more text or a shorter data.sequence_length")
        super().__init__(manifest, (len(tokens) - 1) // length, config, too_few)
        self._tokens = tokens
        self._downloader = downloader
        self._bos_token_id = config.bos_token_id

    def prefetch(self, batch: BatchInterval) -> None:
        if self._downloader is not None:
            slots = map(self._train_slot, batch.indices)
            self._downloader.prefetch([self._find_span(slot) for slot in slots])

    def _find_span(self, slot: int) -> slice:
        return slice(slot * self.slot_length, (slot + 1) * self.slot_length + 1)

    def _gather(self, slots: Sequence[int]) -> Samples:
        spans = [self._find_span(slot) for slot in slots]
        if not spans:
            return np.empty((0, self.slot_length + 1), dtype=np.int64)
        if self._downloader is not None:
            self._downloader.fetch(spans)
        tokens = np.stack([self._tokens[span] for span in spans]).astype(np.int64)
        if self._bos_token_id:
            tokens[:, 0] = self._bos_token_id  # the first position is never a target
        return decode_masks(tokens)


@dataclass(frozen=True, slots=True)
class Part:
    """One weighted corpus of a data mixture."""

    name: str
    weight: int
    samples: SampleSource
    heldout: bool = True


class MixedSamples:
    """A weighted mixture of corpora. Its held-out set has all held-out samples of its parts."""

    def __init__(self, parts: Sequence[Part], shuffle_seed: int) -> None:
        self.parts = parts
        self._mixing = Mixing([part.weight for part in parts], shuffle_seed)
        self.manifest = _join([(part.name, part.samples.manifest) for part in parts])
        self._heldout_counts = [part.samples.heldout_count if part.heldout else 0 for part in parts]
        self.heldout_count = sum(self._heldout_counts)

    def train_samples(self, batch: BatchInterval) -> Samples:
        """Return the training samples of a batch."""
        places = [self._mixing.place(index) for index in batch.indices]
        return self._gather(places, is_heldout=False)

    def heldout_samples(self, start: int, count: int) -> Samples:
        """Return up to `count` held-out samples, which are never trained on."""
        places = list(islice(self._order_heldout(), start, start + count))
        return self._gather(places, is_heldout=True)

    def prefetch(self, batch: BatchInterval) -> None:
        *_, newest = batch.parts  # the returned ones were offered before, far from these
        places = [self._mixing.place(index) for index in newest]
        for number, part in enumerate(self.parts):
            # A part's indices are shuffled only within a cycle, so few lie between the wanted ones.
            if wanted := [within for owner, within in places if owner == number]:
                part.samples.prefetch(BatchInterval(min(wanted), max(wanted) + 1))

    def _order_heldout(self) -> Iterator[tuple[int, int]]:
        """Yield (part, index within the part) of every held-out sample, by rising index / weight.

        An evaluation takes the first samples. It so gets one of every part, the heaviest first,
        and then the mixture's proportions. Once a part has run out, the others go on.
        """

        def list_keys(number: int) -> Iterator[tuple[float, int, int, int]]:
            weight = self.parts[number].weight
            for within in range(self._heldout_counts[number]):
                yield within / weight, -weight, number, within

        for _, _, number, within in heapq.merge(*map(list_keys, range(len(self.parts)))):
            yield number, within

    def _gather(self, places: Sequence[tuple[int, int]], *, is_heldout: bool) -> Samples:
        rows: dict[int, np.ndarray] = {}
        for number, part in enumerate(self.parts):
            wanted = [
                (row, within) for row, (owner, within) in enumerate(places) if owner == number
            ]
            rows |= _read(part.samples, wanted, is_heldout=is_heldout)
        if not rows:
            return self.parts[0].samples.heldout_samples(0, 0)  # no rows, but of the right width
        return np.stack([rows[row] for row in range(len(places))])


class Mixing:
    """The mapping from a mixture's sample index to a part and an index within that part."""

    def __init__(self, weights: Sequence[int], shuffle_seed: int) -> None:
        self._ends = list(accumulate(weights))
        self._weights = weights
        self._shuffle_seed = shuffle_seed
        self._cycle_order = lru_cache(maxsize=4)(self._make_cycle_order)

    @property
    def cycle(self) -> int:
        """The cycle length: the sum of the weights."""
        return self._ends[-1]

    def place(self, index: int) -> tuple[int, int]:
        """Return (part, index within the part); no index of a part is used twice."""
        # A cycle is a shuffled deck of cards, in which each part has `weight` consecutive numbers.
        cycle_number, position = divmod(index, self.cycle)
        drawn = self._cycle_order(cycle_number)[position]
        part = bisect_right(self._ends, drawn)
        offset = drawn - (self._ends[part] - self._weights[part])
        return part, cycle_number * self._weights[part] + offset

    def _make_cycle_order(self, cycle_number: int) -> Permutation:
        return Permutation(self.cycle, self._shuffle_seed, f"mixture {cycle_number}")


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
        """Map an index. The domain is at most four times the size, so the walk is short."""
        if not 0 <= index < self.size:
            raise IndexError(f"index {index} is not below {self.size}")
        value = self._encipher(index)
        while value >= self.size:
            value = self._encipher(value)
        return value

    def _encipher(self, value: int) -> int:
        left, right = value >> self._half_bits, value & self._mask
        for feistel_round in range(_FEISTEL_ROUNDS):
            left, right = right, left ^ (self._mix(feistel_round, right) & self._mask)
        return (left << self._half_bits) | right

    def _mix(self, feistel_round: int, value: int) -> int:
        digest = hash_parts(
            "permutation round", self._key, bytes([feistel_round]), value.to_bytes(8, "little")
        )
        return int.from_bytes(digest[:8], "little")


def _read(
    samples: SampleSource, wanted: list[tuple[int, int]], *, is_heldout: bool
) -> dict[int, np.ndarray]:
    """Read one part's samples, keyed by output row, batching consecutive indices.

    Each entry of `wanted` is an output row, and the index of its sample within the part.
    """
    rows: dict[int, np.ndarray] = {}
    by_index = sorted(wanted, key=lambda entry: entry[1])
    start = 0
    while start < len(by_index):
        _, first = by_index[start]
        end = start + 1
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
    """Merge the parts' manifests, prefixing each file name with its part's name."""
    encodings = ", ".join(f"{name} {manifest.encoding}" for name, manifest in manifests)
    entries = tuple(
        replace(entry, name=f"{name}/{entry.name}")
        for name, manifest in manifests
        for entry in manifest.entries
    )
    return Manifest(f"mixture ({encodings})", entries)
