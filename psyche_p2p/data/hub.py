"""`[data.hub]`: llm.c's token files in a dataset on the Hugging Face Hub.

The Hub lists one SHA-256 per file and limits the rate of requests, so files are downloaded whole.
Samples are therefore shuffled only within a window of a few files, and the next window is
prefetched. Files are kept, since audits and rollbacks read earlier samples.
"""

from __future__ import annotations

import hashlib
import json
import os
import struct
import threading
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import accumulate
from pathlib import Path

import numpy as np

from psyche_p2p.common.errors import DataError, PsycheError
from psyche_p2p.common.files import FileStamp, has_changed, map_file, stamp_file
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config.schema import DataConfig, HubConfig
from psyche_p2p.data.http import HUB_PIECE_BYTES, Mirrors
from psyche_p2p.data.manifest import Manifest, ManifestEntry
from psyche_p2p.data.samples import Permutation, Samples, SlotSamples
from psyche_p2p.data.tokens import MAX_MANIFEST_BYTES, require_in_vocabulary

GPT2 = "openai-community/gpt2"
"""The model whose tokenizer the format implies. llm.c has another magic number for Llama's."""
_GPT2_VOCAB_SIZE = 50257
_MAGIC_AND_VERSION = (20240520, 1)
_HEADER_BYTES = 1024  # 256 int32 values: the magic number, the version, the token count, and zeros
_TOKEN = np.dtype("<u2")
_VALIDATION_TOKENS = 10_485_760  # as many as llm.c and modded-nanogpt score
_WINDOW_FILES = 3  # 300M tokens of FineWeb, which outlast two of the longest rounds


def pin_files(config: HubConfig, hub: Mirrors) -> HubConfig:
    """Return the section with the commit and the files' hashes that the Hub's API lists."""
    api = f"api/datasets/{config.dataset}"
    remedy = "check the keys of data.hub; the dataset must be public, and have under 1,000 files"
    try:
        about = json.loads(hub.get_file(f"{api}/revision/{config.revision}", MAX_MANIFEST_BYTES))
        tree = json.loads(hub.get_file(f"{api}/tree/{about['sha']}", MAX_MANIFEST_BYTES))
        large = {item["path"]: item["lfs"] for item in tree if "lfs" in item}
        # The tree is only a first page. Taking the names from it could silently omit files.
        others = {item["rfilename"] for item in about["siblings"]} - {config.validation}
        names = [*sorted(n for n in others if fnmatchcase(n, config.train)), config.validation]
        files = [f"{name} {large[name]['size']} {large[name]['oid']}" for name in names]
        return HubConfig.model_validate(dict(config, revision=about["sha"], files=files))
    except DataError as error:
        raise DataError(error.cause, remedy) from error
    except KeyError as error:
        raise DataError(f"the Hub lists no {error} for {config.dataset}", remedy) from error
    except (ValueError, TypeError) as error:
        raise DataError(f"{config.dataset} has no valid list of .bin files", remedy) from error


class HubFile:
    """A pinned token file, which is downloaded and verified before its first use."""

    def __init__(self, pin: str, folder: Path, hub: Mirrors, vocab_size: int) -> None:
        name, size, digest = pin.split()
        self.entry = ManifestEntry(name, int(size), bytes.fromhex(digest))
        self.tokens = (int(size) - _HEADER_BYTES) // _TOKEN.itemsize
        self._path = folder / name
        self._hub = hub
        self._vocab_size = min(vocab_size, _GPT2_VOCAB_SIZE)
        self._lock = threading.Lock()
        self._verified: FileStamp | None = None

    def read(self, start: int, count: int) -> Samples:
        """Read tokens. On a changed file, this peer would fail audits and accuse honest peers."""
        stamp = self.require()
        with suppress(OSError), self._path.open("rb", buffering=0) as file:
            offset = _HEADER_BYTES + start * _TOKEN.itemsize
            data = os.pread(file.fileno(), count * _TOKEN.itemsize, offset)
            if not has_changed(stamp):
                return np.frombuffer(data, _TOKEN).astype(np.int64)
        cause = f"{stamp.path!r} was changed or became unreadable while in use"
        raise DataError(cause, "restart this peer, so that it downloads the file again")

    def require(self) -> FileStamp:
        """Download and validate the file, once. Any thread may call this."""
        with self._lock:
            if self._verified is None:
                if not (self._path.exists() and self._is_intact(self._path)):
                    size = self.entry.size_bytes
                    self._hub.download(self._path, size, HUB_PIECE_BYTES, self._is_intact)
                stamp = stamp_file(self._path)
                self._validate()
                self._verified = stamp
            return self._verified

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
        if _HEADER_BYTES + count * _TOKEN.itemsize != len(data):
            raise DataError(f"{name} declares {count} tokens, but has {len(data)} bytes", remedy)
        tokens = np.frombuffer(data[_HEADER_BYTES:], _TOKEN)
        require_in_vocabulary(name, tokens, 0, self._vocab_size)


class HubSamples(SlotSamples):
    """The samples of training files, followed by a validation file. No sample spans two files."""

    def __init__(self, files: Sequence[HubFile], config: DataConfig) -> None:
        counts = [(file.tokens - 1) // config.slot_length for file in files]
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
        # The first window is one file, because even a late joiner reads the run's first samples.
        self._window_starts = [0, *self._file_starts[1:-2:_WINDOW_FILES], self.train_count]

    def require_first_files(self) -> None:
        """Download the two files that every trainer reads, before anything is timed."""
        self._files[0].require()
        self._files[-1].require()

    def prefetch(self, batch: BatchInterval) -> None:
        """Download the window in which a batch ends, and the next one, in the background."""
        current = self._find_window((batch.end - 1) % self.train_count)
        following = self._find_window(current.stop % self.train_count)

        def download() -> None:
            with suppress(PsycheError):  # the file's reader tries again, and reports the error
                for file, start in zip(self._files, self._file_starts, strict=False):
                    if start in current or start in following:
                        file.require()

        threading.Thread(target=download, name="prefetch", daemon=True).start()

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
            samples[row] = self._files[number].read(start, self.slot_length + 1)
        return samples
