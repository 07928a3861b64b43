"""`data.provider = "http"`: token files that are downloaded lazily, chunk by chunk.

The download directory has the layout that `data prepare` writes, with sparse files of the full
size. There is no record of what has been downloaded: a chunk is read from disk, and fetched if its
hash does not match. So the directory survives crashes, can be shared between processes, and can be
filled by copying.
"""

import os
import threading
import time
import unicodedata
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePosixPath

import numpy as np

from psyche_p2p.common.errors import DataError, PsycheError
from psyche_p2p.common.files import (
    make_folder,
    map_file,
    storage_error,
    translate_os_errors,
    write_atomically,
)
from psyche_p2p.config.fields import MAX_INTEGER
from psyche_p2p.config.schema import DataPlace
from psyche_p2p.crypto.hashing import DIGEST_BYTES
from psyche_p2p.data.http import Mirrors
from psyche_p2p.data.manifest import (
    BLOCK_BYTES,
    BLOCKS_SUFFIX,
    Manifest,
    ManifestEntry,
    count_blocks,
    decode_manifest,
    encode_manifest,
    is_block,
    require_manifest,
)
from psyche_p2p.data.tokens import (
    BIN_TYPES,
    MANIFEST,
    MAX_MANIFEST_BYTES,
    JoinedTokens,
    Tokens,
    are_hashes_of,
    encoding_of,
    ids_of,
    require_in_vocabulary,
)

_PARALLEL_DOWNLOADS = 8
_PARALLEL_PREFETCHES = 4
_RETRY_DELAY_S = 30.0
_MAX_NAME_BYTES = 512  # also bounds the depth of directories, which mkdir and rmtree recurse over
_FREE_PATHS = 4096
"""The number of files and directories that any download may create. One more is allowed for every
`_BYTES_PER_PATH` of its size.
"""
_BYTES_PER_PATH = 1 << 20


class RemoteFile:
    """A token file whose chunks are downloaded on demand into a sparse local copy."""

    def __init__(
        self, path: Path, entry: ManifestEntry, mirrors: Mirrors, token_bytes: int, vocab_size: int
    ) -> None:
        self._path = path
        self._entry = entry
        self._mirrors = mirrors
        self._vocab_size = vocab_size
        self._mapped = _map(path, entry)
        self._hashes: bytes | None = None
        self._lock = threading.Lock()
        self._is_verified = bytearray(count_blocks(entry.size_bytes))
        self.tokens: Tokens = np.frombuffer(self._mapped, dtype=BIN_TYPES[token_bytes])

    def missing(self, start: int, stop: int) -> Iterator[int]:
        """Yield the chunks of tokens `start` to `stop` that this process has not yet verified."""
        width = self.tokens.itemsize
        for number in range(start * width // BLOCK_BYTES, count_blocks(stop * width)):
            if not self._is_verified[number]:
                yield number

    def require(self, number: int) -> None:
        """Verify a chunk's hash and token range, downloading it first if needed."""
        hashes = self._require_hashes()
        start = number * BLOCK_BYTES
        size = min(BLOCK_BYTES, self._entry.size_bytes - start)
        if not is_block(hashes, number, self._mapped[start : start + size]):

            def check(data: bytes) -> str | None:
                return None if is_block(hashes, number, data) else "the chunk's hash does not match"

            name = self._entry.name
            data = self._mirrors.get_range(name, start, size, self._entry.size_bytes, check)
            self._write(start, data)
        # The right hash only shows that the founder pinned these tokens, not that they are valid.
        first = start // self.tokens.itemsize
        tokens = self.tokens[first : first + size // self.tokens.itemsize]
        require_in_vocabulary(self._entry.name, ids_of(tokens), first, self._vocab_size)
        self._is_verified[number] = 1

    def _require_hashes(self) -> bytes:
        with self._lock:
            if self._hashes is None:
                self._hashes = self._stored_hashes() or self._fetch_hashes()
            return self._hashes

    def _stored_hashes(self) -> bytes | None:
        path = self._path.with_name(self._path.name + BLOCKS_SUFFIX)
        try:
            hashes = path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise storage_error("cannot read", path, error) from error
        return hashes if are_hashes_of(hashes, self._entry) else None

    def _fetch_hashes(self) -> bytes:
        def check(data: bytes) -> str | None:
            return (
                None if are_hashes_of(data, self._entry) else "the hashes do not match the manifest"
            )

        size = count_blocks(self._entry.size_bytes) * DIGEST_BYTES
        name = self._entry.name + BLOCKS_SUFFIX
        hashes = self._mirrors.get_file(name, size, check)
        write_atomically(self._path.with_name(self._path.name + BLOCKS_SUFFIX), hashes)
        return hashes

    def _write(self, start: int, data: bytes) -> None:
        with (
            translate_os_errors("cannot store downloaded data in", self._path),
            self._path.open("r+b") as file,
        ):
            os.pwrite(file.fileno(), data, start)


class RemoteTokens:
    """All files' tokens as one sequence; missing chunks are downloaded when read."""

    def __init__(self, files: Sequence[RemoteFile]) -> None:
        self._files = files
        self._joined = JoinedTokens([file.tokens for file in files])
        self._pool = ThreadPoolExecutor(_PARALLEL_DOWNLOADS, thread_name_prefix="fetch")
        self._ahead: deque[tuple[int, int]] = deque()
        """The chunks of the last `prefetch` whose download has not begun."""

    def __len__(self) -> int:
        return len(self._joined)

    def __getitem__(self, span: slice) -> Tokens:
        self.fetch([span])
        return self._joined[span]

    def fetch(self, spans: Sequence[slice]) -> None:
        """Download and verify all chunks of these spans, several in parallel."""

        def require(chunk: tuple[int, int]) -> None:
            part, number = chunk
            self._files[part].require(number)

        wanted = {chunk for span in spans for chunk in self._missing(span)}
        list(self._pool.map(require, sorted(wanted)))  # waits, and raises the first error

    def prefetch(self, spans: Sequence[slice]) -> None:
        """Download these spans in the background, in place of those of the last call.

        Those are no longer ahead, and on a slow link they would pile up.
        """
        self._ahead.clear()
        self._ahead = deque(dict.fromkeys(chunk for span in spans for chunk in self._missing(span)))
        # Not in the pool: a read must not queue behind these, and the process must not wait for
        # them to exit.
        for _ in range(min(_PARALLEL_PREFETCHES, len(self._ahead))):
            work = partial(self._fetch_ahead, self._ahead)
            threading.Thread(target=work, name="prefetch", daemon=True).start()

    def _fetch_ahead(self, wanted: deque[tuple[int, int]]) -> None:
        # IndexError: no chunk is left. After a failure, the chunk's reader tries again and reports.
        with suppress(IndexError, PsycheError):
            while True:
                part, number = wanted.popleft()
                self._files[part].require(number)

    def fetch_rest(self) -> None:
        """Download all remaining chunks in the background, pausing three quarters of the time."""
        threading.Thread(target=self._fetch_rest, name="rest of the data", daemon=True).start()

    def _fetch_rest(self) -> None:
        wanted = deque(self._missing(slice(None)))
        while wanted:
            part, number = wanted[0]
            began_s = time.monotonic()
            try:
                self._files[part].require(number)
                wanted.popleft()
                pause_s = 3 * (time.monotonic() - began_s)  # so it downloads a quarter of the time
            except PsycheError:  # another chunk may be available
                wanted.rotate(-1)
                pause_s = _RETRY_DELAY_S
            time.sleep(pause_s)

    def _missing(self, span: slice) -> Iterator[tuple[int, int]]:
        """Yield the file's index and the number of each unverified chunk of a span."""
        start, stop, _ = span.indices(len(self))
        for part, begin, end in self._joined.places(start, stop):
            for number in self._files[part].missing(begin, end):
                yield part, number


def open_remote_tokens(
    folder: Path, mirrors: Mirrors, place: DataPlace, vocab_size: int
) -> tuple[Manifest, RemoteTokens]:
    """Return the pinned manifest and its tokens, which are downloaded into `folder` when read.

    Nothing is written until the manifest has passed every check. Without a pin, as in `run create`,
    the first mirror's manifest is taken.
    """
    stored = _read_manifest(folder)
    if stored is not None and stored.digest.hex() == place.manifest:
        manifest = stored
    else:
        manifest = _fetch_manifest(mirrors, place.manifest)
    if stored not in (None, manifest):
        raise DataError(f"{str(folder)!r} contains a different dataset", "move or delete it")
    _require_within_bounds(manifest, place.size_bytes or manifest.size_bytes)
    _require_token_files(manifest, place.token_bytes)
    _require_no_links(manifest, folder)
    if stored is None:
        make_folder(folder)
        write_atomically(folder / MANIFEST, encode_manifest(manifest))
    files = [
        RemoteFile(folder / entry.name, entry, mirrors, place.token_bytes, vocab_size)
        for entry in manifest.entries
    ]
    return manifest, RemoteTokens(files)


def _read_manifest(folder: Path) -> Manifest | None:
    try:
        return decode_manifest((folder / MANIFEST).read_bytes(), MANIFEST)
    except OSError, DataError:  # missing or damaged: download it
        return None


def _fetch_manifest(mirrors: Mirrors, pinned: str) -> Manifest:
    def check(data: bytes) -> str | None:
        try:
            require_manifest(decode_manifest(data, MANIFEST), pinned, "")
        except DataError as error:
            return error.cause
        return None

    return decode_manifest(mirrors.get_file(MANIFEST, MAX_MANIFEST_BYTES, check), MANIFEST)


def _require_within_bounds(manifest: Manifest, size_bytes: int) -> None:
    """Refuse a manifest that would take more disk than the operator was shown."""
    remedy = "ask the run's founder to create the run again"
    if manifest.size_bytes != size_bytes:
        cause = f"the manifest lists {manifest.size_bytes} bytes, the run declares {size_bytes}"
        raise DataError(cause, remedy)
    if size_bytes > MAX_INTEGER:
        raise DataError("the manifest lists more bytes than any disk holds", remedy)
    path_count = sum(entry.name.count("/") + 1 for entry in manifest.entries)
    if path_count > _FREE_PATHS + size_bytes // _BYTES_PER_PATH:
        cause = f"the manifest lists {path_count} files and directories for {size_bytes} bytes"
        raise DataError(cause, f"{remedy}, with larger token files")
    if any(len(entry.name.encode()) > _MAX_NAME_BYTES for entry in manifest.entries):
        raise DataError(
            f"the manifest has a file name of more than {_MAX_NAME_BYTES} bytes", remedy
        )


def _require_no_links(manifest: Manifest, folder: Path) -> None:
    """Refuse to write through a symbolic link, which could lead to the operator's own files."""
    root = os.path.realpath(folder)
    for entry in manifest.entries:
        if os.path.realpath(folder / entry.name) != f"{root}/{entry.name}":
            raise DataError(
                f"{str(folder / entry.name)!r} is behind a symbolic link", "remove the link"
            )


def _require_token_files(manifest: Manifest, token_bytes: int) -> None:
    """Validate a manifest's files; their names become paths and must not leave the directory."""
    expected = encoding_of(token_bytes)
    if manifest.encoding != expected:
        cause = f"the mirrors' data is {manifest.encoding[:40]}, but the run expects {expected}"
        raise DataError(cause, "correct data.token_bytes")
    if not manifest.entries:
        raise DataError("the mirrors' manifest names no files", "prepare the data again")
    # macOS and Windows take names that differ only in case for one file, and macOS also those that
    # differ only in Unicode normalization.
    names = {unicodedata.normalize("NFD", entry.name).casefold() for entry in manifest.entries}
    if len(names) < len(manifest.entries):
        cause = "the mirrors' manifest names a file twice, or two that differ only in case"
        raise DataError(cause, "prepare the data again")
    for entry in manifest.entries:
        path = PurePosixPath(entry.name)
        is_plain = str(path) == entry.name and not path.is_absolute() and ".." not in path.parts
        if not is_plain or path.suffix != ".bin":
            cause = f"the mirrors' manifest names {entry.name!r}, which is not a relative .bin path"
            raise DataError(cause, "ask the run's founder for the right manifest")
        if entry.size_bytes == 0 or entry.size_bytes % token_bytes:
            cause = f"{entry.name} has {entry.size_bytes} bytes, not a multiple of {token_bytes}"
            raise DataError(cause, "ask the run's founder for the right manifest")


def _map(path: Path, entry: ManifestEntry) -> memoryview:
    """Memory-map a file, creating it as a sparse file if it is missing."""
    with translate_os_errors("cannot store downloaded data in", path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            if file.tell() < entry.size_bytes:
                file.truncate(entry.size_bytes)
        mapped = map_file(path)
    if len(mapped) != entry.size_bytes:
        cause = f"{str(path)!r} has {len(mapped)} bytes, the manifest says {entry.size_bytes}"
        raise DataError(cause, "move or delete it")
    return mapped
