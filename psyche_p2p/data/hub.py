"""`[data.hub]`: llm.c's token files in a dataset on the Hugging Face Hub.

The Hub lists one SHA-256 per file and limits the rate of requests, so files are downloaded whole.
Samples are therefore shuffled only within a window of a few files, and the next windows are
prefetched. Only a few windows stay on the disk, and the least recently used file makes room for the
next. An audit or a rewind that reads a deleted file downloads it again.
"""

import hashlib
import json
import math
import os
import struct
import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import accumulate
from pathlib import Path
from statistics import fmean

import numpy as np

from psyche_p2p.common.errors import DataError, PsycheError
from psyche_p2p.common.files import (
    FileStamp,
    has_changed,
    make_folder,
    map_file,
    stamp_file,
    translate_os_errors,
)
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config.fields import HUB_HEADER_BYTES, MAX_HUB_FILES
from psyche_p2p.config.schema import HubConfig, RunConfig
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.sizes import find_max_growth
from psyche_p2p.data.http import HUB_PIECE_BYTES, Mirrors, locate_partial
from psyche_p2p.data.manifest import Manifest, ManifestEntry
from psyche_p2p.data.samples import Permutation, Samples, SlotSamples
from psyche_p2p.data.tokens import MAX_MANIFEST_BYTES, require_in_vocabulary

GPT2 = "openai-community/gpt2"
"""The model whose tokenizer the format implies. llm.c has another magic number for Llama's."""
_GPT2_VOCAB_SIZE = 50257
_MAGIC_AND_VERSION = (20240520, 1)
_TOKEN = np.dtype("<u2")
_VALIDATION_TOKENS = 10_485_760  # as many as llm.c and modded-nanogpt score
_MAX_PAGE_BYTES = 4 << 20  # ten times a page of 1,000 files
_WINDOW_FILES = 3  # 300M tokens of FineWeb
_PREFETCHED_ROUNDS = 2  # the rest of a trainer's round, and all of its next
REREAD_SHARE = 0.25
"""The most that routine audits download again, as a share of the tokens that a run trains on.

An audit draws work since the audit before it. If that was n windows ago, it downloads one window
with a probability of at most 1 - 1/n. The share (1 - 1/n) / n is largest for n = 2.
"""
_PIN_MARGIN = 1.1
"""The pinned tokens, as a multiple of the budget. A run skips some samples, such as those of
trainers that never deliver, and its owner may raise the budget a little.
"""


def pin_files(config: HubConfig, hub: Mirrors) -> HubConfig:
    """Return the section with the commit, and all matching files' hashes from the Hub's API."""
    api = f"api/datasets/{config.dataset}"
    remedy = (
        "check the keys of data.hub; the dataset must be public, and under "
        f"{MAX_HUB_FILES:,} of its files may match"
    )
    try:
        about = json.loads(hub.get_file(f"{api}/revision/{config.revision}", MAX_MANIFEST_BYTES))
        pins = dict(_read_tree(config, hub, f"{api}/tree/{about['sha']}"))
        if about["sha"] == config.revision:  # a copy of an earlier run keeps that run's hashes
            pins |= {pin.split()[0]: pin for pin in config.files}
        # The Hub names the files twice. A name from either list must have a hash, so that a list
        # that ends early cannot shorten the corpus.
        named = {item["rfilename"] for item in about["siblings"]} | pins.keys()
        train = sorted(name for name in named - {config.validation} if _is_wanted(config, name))
        files = [pins[name] for name in (*train, config.validation)]
        return HubConfig.model_validate(dict(config, revision=about["sha"], files=files))
    except DataError as error:
        raise DataError(error.cause, remedy) from error
    except KeyError as error:
        cause = f"the Hub lists no {error} for {config.dataset}"
        raise DataError(cause, f"try again if the listing was cut off, or {remedy}") from error
    except (ValueError, TypeError) as error:
        raise DataError(f"{config.dataset} has no valid list of .bin files", remedy) from error


def _read_tree(config: HubConfig, hub: Mirrors, tree: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the pin of each wanted file, from all pages of the listing."""
    for page in hub.get_pages(tree, _MAX_PAGE_BYTES):
        for item in json.loads(page):
            name = item["path"]
            if "lfs" in item and _is_wanted(config, name):
                yield name, f"{name} {item['lfs']['size']} {item['lfs']['oid']}"


def _is_wanted(config: HubConfig, name: str) -> bool:
    return name == config.validation or fnmatchcase(name, config.train)


def limit_files(config: RunConfig, budget_tokens: int) -> RunConfig:
    """Return the run with only the first training files, which hold the budget and a margin."""
    data = config.data
    *train, validation = data.hub.files
    ends = list(accumulate(data.hub.count_samples(data.slot_length)))
    count = 1 + bisect_right(ends, _PIN_MARGIN * budget_tokens / data.sequence_length)
    hub = data.hub.model_copy(update={"files": (*train[:count], validation)})
    return config.model_copy(update={"data": data.model_copy(update={"hub": hub})})


def count_kept_files(config: RunConfig) -> int:
    """Return the most token files that a peer keeps on its disk, with unfinished downloads."""
    data = config.data
    window_samples = _WINDOW_FILES * fmean(data.hub.count_samples(data.slot_length)[:-1])
    round_windows = _count_round_samples(config) / max(1, window_samples)
    ahead = math.ceil(_PREFETCHED_ROUNDS * round_windows)
    behind = 2 * math.ceil(round_windows)  # the round in training, and one that is audited
    windows = behind + 1 + ahead
    return windows * _WINDOW_FILES + 2  # with the first file and the validation file


def _count_round_samples(config: RunConfig) -> int:
    """Return the samples of the largest round to which the run may grow."""
    return config.rounds.global_batch_size * find_max_growth(rules_of(config))


class HubFile:
    """A pinned token file, which is downloaded and verified on demand. It is thread-safe."""

    def __init__(self, pin: str, folder: Path, hub: Mirrors, vocab_size: int) -> None:
        name, size, digest = pin.split()
        self.entry = ManifestEntry(name, int(size), bytes.fromhex(digest))
        self._path = folder / name
        self._partial = locate_partial(self._path)
        self._hub = hub
        self._vocab_size = min(vocab_size, _GPT2_VOCAB_SIZE)
        self._lock = threading.RLock()
        self._verified: FileStamp | None = None
        self._used_ns = 0

    def find_use_ns(self) -> int | None:
        """Return when the file was last needed or written; None if the disk has no part of it."""
        for path in (self._partial, self._path):  # in the order in which a download renames it
            with suppress(OSError):
                return max(self._used_ns, path.stat().st_mtime_ns)
        return None

    def mark_used(self) -> None:
        """Make this file the last one to be deleted."""
        self._used_ns = time.time_ns()

    def reserve(self) -> None:
        """Create an empty download, so that other threads count this file as stored."""
        make_folder(self._path.parent)
        with translate_os_errors("cannot store the download in", self._partial):
            self._partial.touch()

    def read(self, start: int, count: int, make_room: Callable[[HubFile], None]) -> Samples:
        """Read tokens. On a changed file, this peer would fail audits and accuse honest peers."""
        with self._lock:  # so that no thread deletes the file meanwhile
            stamp = self.require(make_room)
            with suppress(OSError), self._path.open("rb", buffering=0) as file:
                offset = HUB_HEADER_BYTES + start * _TOKEN.itemsize
                data = os.pread(file.fileno(), count * _TOKEN.itemsize, offset)
                if not has_changed(stamp):
                    return np.frombuffer(data, _TOKEN).astype(np.int64)
        cause = f"{stamp.path!r} was changed or became unreadable while in use"
        raise DataError(cause, "restart this peer, so that it downloads the file again")

    def require(self, make_room: Callable[[HubFile], None]) -> FileStamp:
        """Download and validate the file, unless that has been done and it is still there.

        `make_room` is called before a download.
        """
        with self._lock:
            self.mark_used()
            if not self._path.exists():
                self._verified = None
            if self._verified is None:
                if self._path.exists() and not self._is_intact(self._path):
                    self.delete()
                if not self._path.exists():
                    make_room(self)
                    size = self.entry.size_bytes
                    self._hub.download(self._path, size, HUB_PIECE_BYTES, self._is_intact)
                stamp = stamp_file(self._path)
                self._validate()
                self._verified = stamp
            return self._verified

    def delete(self) -> bool:
        """Remove the file and any unfinished download; return False if another thread uses it."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            with translate_os_errors("cannot delete", self._path):
                self._verified = None
                self._path.unlink(missing_ok=True)
                self._partial.unlink(missing_ok=True)
        finally:
            self._lock.release()
        return True

    def _is_intact(self, path: Path) -> bool:
        return hashlib.sha256(map_file(path)).digest() == self.entry.digest

    def _validate(self) -> None:
        """Check the content. The right hash only shows that the founder pinned this file."""
        name = self.entry.name
        data = map_file(self._path)
        magic, version, count = struct.unpack_from("<3i", data)
        remedy = "the run's founder must choose other files in data.hub"
        if (magic, version) != _MAGIC_AND_VERSION:
            raise DataError(f"{name} lacks the header of llm.c's GPT-2 token files", remedy)
        if HUB_HEADER_BYTES + count * _TOKEN.itemsize != len(data):
            raise DataError(f"{name} declares {count} tokens, but has {len(data)} bytes", remedy)
        tokens = np.frombuffer(data[HUB_HEADER_BYTES:], _TOKEN)
        require_in_vocabulary(name, tokens, 0, self._vocab_size)


class HubSamples(SlotSamples):
    """The samples of training files, followed by a validation file. No sample spans two files."""

    def __init__(self, files: Sequence[HubFile], run: RunConfig) -> None:
        config = run.data
        counts = config.hub.count_samples(config.slot_length)
        if min(counts) < 1:
            name = files[counts.index(min(counts))].entry.name
            raise DataError(f"{name} is too short for a sample", "choose other files in data.hub")
        counts[-1] = min(counts[-1], _VALIDATION_TOKENS // config.slot_length)
        manifest = Manifest("llm.c sha-256", tuple(file.entry for file in files))
        too_few = DataError(f"no file matches {config.hub.train!r}", "correct data.hub.train")
        config = config.model_copy(update={"heldout_tail": counts[-1]})
        super().__init__(manifest, sum(counts), config, too_few)
        self._files = files
        self._file_starts = [0, *accumulate(counts)]
        # The first window is one file, because even a mid-run joiner reads the run's first samples.
        self._window_starts = [0, *self._file_starts[1:-2:_WINDOW_FILES], self.train_count]
        self._prefetched_samples = _PREFETCHED_ROUNDS * _count_round_samples(run)
        self._kept_files = count_kept_files(run)
        self._room_lock = threading.Lock()
        self._prefetch_lock = threading.Lock()
        """Prefetches take turns, because a file that is being downloaded cannot be deleted."""

    def require_first_files(self) -> None:
        """Download the two files that every trainer reads, before anything is timed."""
        self._files[0].require(self._make_room)
        self._files[-1].require(self._make_room)

    def prefetch(self, batch: BatchInterval) -> None:
        """Download the window in which a batch ends, and the next ones, in the background."""
        window = self._find_window((batch.end - 1) % self.train_count)
        numbers = list(self._list_files(window))
        ahead_samples = 0
        while ahead_samples < min(self._prefetched_samples, self.train_count):
            window = self._find_window(window.stop % self.train_count)
            numbers += self._list_files(window)
            ahead_samples += len(window)
        for number in numbers:  # so that none of them is deleted to make room for another
            self._files[number].mark_used()

        def download() -> None:
            # After an error, the file's reader tries again and reports it.
            with self._prefetch_lock, suppress(PsycheError):
                for number in numbers:
                    self._files[number].require(self._make_room)

        threading.Thread(target=download, name="prefetch", daemon=True).start()

    def _make_room(self, wanted: HubFile) -> None:
        """Reserve a file's place within the limit, and delete the least recently used for it.

        After a restart, the times of the downloads stand for those of the last use.
        """
        with self._room_lock:
            stored = {}
            for file in self._files[1:-1]:  # every start reads the first and the validation file
                if file is not wanted and (time_ns := file.find_use_ns()) is not None:
                    stored[file] = time_ns
            surplus = len(stored) + 3 - self._kept_files  # with those two, and the wanted file
            for file in sorted(stored, key=stored.__getitem__):
                if surplus > 0 and file.delete():
                    surplus -= 1
            wanted.reserve()

    def _list_files(self, window: range) -> range:
        """Return the numbers of a window's files."""
        return range(self._file_starts.index(window.start), self._file_starts.index(window.stop))

    def _find_window(self, slot: int) -> range:
        after = bisect_right(self._window_starts, slot)
        return range(self._window_starts[after - 1], self._window_starts[after])

    def _train_slot(self, index: int) -> int:
        pass_number, position = divmod(index, self.train_count)
        window = self._find_window(position)
        label = f"pass {pass_number} from {window.start}"
        return window[Permutation(len(window), self._shuffle_seed, label)[position - window.start]]

    def _gather(self, slots: Sequence[int]) -> Samples:
        samples = np.empty((len(slots), self.slot_length + 1), dtype=np.int64)
        for row, slot in enumerate(slots):
            number = bisect_right(self._file_starts, slot) - 1
            start = (slot - self._file_starts[number]) * self.slot_length
            samples[row] = self._files[number].read(start, self.slot_length + 1, self._make_room)
        return samples
