"""Partial blobs: chunks arrive in any order, from any peer, and survive a crash.

A chunk is verified against the manifest before it is written, and its bit in `have` is set
afterwards. A power failure may still keep the bit and lose the chunk, so marked chunks are verified
again on resume.
"""

import mmap
import os
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Self

from psyche_p2p.blobs.folders import lock_folder, unlock
from psyche_p2p.blobs.manifest import (
    CHUNK_BYTES,
    BlobError,
    Buffer,
    chunk_length,
    compute_blob_hash,
    is_chunk,
    split_chunks,
)
from psyche_p2p.common.errors import StorageError, Unavailable
from psyche_p2p.common.files import translate_os_errors
from psyche_p2p.common.ids import BlobHash, short_id
from psyche_p2p.wire import ChunkManifest, encode

_OPEN_FLAGS = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
_CLOSED = -1
"""The descriptor of a file that is not open. Using it raises OSError, so a late write fails."""
_WRITABLE = 0o644


class PartialBlob:
    """One process's exclusive, thread-safe handle on a partial blob; see `open_partial`."""

    def __init__(self, folder: Path, lock: int, manifest: ChunkManifest) -> None:
        self.folder = folder
        self.manifest = manifest
        self._lock: int | None = lock
        self._data = _CLOSED
        self._bits = _CLOSED
        self._have = bytearray(count_bitmap_bytes(len(manifest.chunks)))
        """The file `have`: chunk i is bit i % 8, counted from the lowest, of byte i // 8."""
        self._writing = threading.Lock()

    @property
    def blob_hash(self) -> BlobHash:
        return compute_blob_hash(self.manifest)

    @property
    def data_path(self) -> Path:
        return self.folder / "data"

    def missing(self) -> list[int]:
        """Return the indices of the chunks still to be fetched."""
        return [index for index in range(len(self.manifest.chunks)) if not self.has(index)]

    def write_chunk(self, index: int, data: Buffer) -> None:
        """Verify and write a chunk; raise BlobError if it is wrong, StorageError if IO fails."""
        if not is_chunk(self.manifest, index, data):
            raise BlobError(f"not chunk {index} of blob {short_id(self.blob_hash)}")
        self._store_chunk(index, data)

    def write_hashed(self, buffers: Iterable[Buffer]) -> None:
        """Write all chunks unverified: the manifest must have been computed from these buffers."""
        for index, data in enumerate(split_chunks(buffers)):
            if not self.has(index):
                self._store_chunk(index, data)

    def _store_chunk(self, index: int, data: Buffer) -> None:
        # The lock also keeps `close` from handing our descriptor to another file.
        with translate_os_errors("cannot write", self.data_path), self._writing:
            _write_at(self._data, memoryview(data).cast("B"), index * CHUNK_BYTES)
            self._mark(index)

    def reserve(self) -> None:
        """Open or create the data file at full size, which counts against the store's budget."""
        with translate_os_errors("cannot make", self.data_path):
            self._data = os.open(self.data_path, _OPEN_FLAGS, _WRITABLE)
            if os.fstat(self._data).st_size != self.manifest.size_bytes:
                os.ftruncate(self._data, self.manifest.size_bytes)

    def resume(self) -> None:
        """Write the manifest, load the bitmap, and unmark every chunk that fails verification.

        Call this after `reserve`, also for a blob that has no chunks yet.
        """
        with translate_os_errors("cannot resume", self.folder):
            self._write_manifest()
            self._bits = os.open(self.folder / "have", _OPEN_FLAGS, _WRITABLE)
            marked = os.pread(self._bits, len(self._have) + 1, 0)
            if len(marked) == len(self._have):  # a file of any other length counts as empty
                self._have[:] = marked
            for index in range(len(self.manifest.chunks)):
                if self.has(index) and not self._is_good(index):
                    byte, bit = divmod(index, 8)
                    self._have[byte] &= ~(1 << bit)
            _write_at(self._bits, memoryview(self._have), 0)
            os.ftruncate(self._bits, len(self._have))

    def map(self) -> mmap.mmap:
        """Map the data for writing. Raises OSError."""
        # A full disk would otherwise kill the process at a later write. macOS lacks this call.
        if (allocate := getattr(os, "posix_fallocate", None)) is not None:
            allocate(self._data, 0, self.manifest.size_bytes)
        return mmap.mmap(self._data, 0)

    def seal(self) -> None:
        """Fsync the data before it is published; raise StorageError if a chunk is still missing."""
        if self.missing():
            raise StorageError(
                f"blob {short_id(self.blob_hash)} still lacks {len(self.missing())} chunks",
                "fetch them first",
            )
        with translate_os_errors("cannot write", self.data_path):
            os.fsync(self._data)

    def remove(self) -> None:
        """Delete the directory; call with the lock held."""
        remove_partial_files(self.folder)

    def abandon(self) -> None:
        """Close after a failed start, deleting the directory unless it has earlier data."""
        is_begun = self.data_path.exists() and self.data_path.stat().st_size > 0
        if self._lock is not None and not is_begun:
            self.remove()
        self.close()

    def close(self) -> None:
        """Release the blob; its chunks stay for the next process that opens it."""
        with self._writing:
            for descriptor in (self._data, self._bits):
                if descriptor != _CLOSED:
                    os.close(descriptor)
            self._data = self._bits = _CLOSED
            if self._lock is not None:
                unlock(self._lock)
            self._lock = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _write_manifest(self) -> None:
        """Write the manifest file, without fsync.

        Readers verify the file, and the manifest of a complete blob can be rebuilt from its data.
        """
        encoded = encode(self.manifest)
        descriptor = os.open(self.folder / "manifest", _OPEN_FLAGS, _WRITABLE)
        try:
            _write_at(descriptor, memoryview(encoded), 0)
            os.ftruncate(descriptor, len(encoded))
        finally:
            os.close(descriptor)

    def has(self, index: int) -> bool:
        """Return whether a chunk is present."""
        byte, bit = divmod(index, 8)
        return bool(self._have[byte] & (1 << bit))

    def _mark(self, index: int) -> None:
        byte, bit = divmod(index, 8)
        self._have[byte] |= 1 << bit
        _write_at(self._bits, memoryview(self._have)[byte : byte + 1], byte)

    def _is_good(self, index: int) -> bool:
        length = chunk_length(self.manifest, index)
        try:
            data = os.pread(self._data, length, index * CHUNK_BYTES)
        except OSError:
            return False  # a sector that cannot be read; writing the chunk again may repair it
        return is_chunk(self.manifest, index, data)


def count_bitmap_bytes(chunks: int) -> int:
    """Return the size of a bitmap with one bit for each chunk."""
    return (chunks + 7) // 8


def open_partial(folder: Path, manifest: ChunkManifest, *, wait: bool) -> PartialBlob:
    """Lock a partial blob; raise Unavailable if another process has it and not `wait`.

    The files are not touched before `reserve` and `resume`.
    """
    with translate_os_errors("cannot lock", folder):
        lock = lock_folder(folder, wait=wait)
    if lock is None:
        raise Unavailable(f"another process is fetching blob {folder.name}")
    return PartialBlob(folder, lock, manifest)


def try_remove_partial(folder: Path) -> bool:
    """Delete a partial blob unless it is locked; return whether it was deleted."""
    with translate_os_errors("cannot remove", folder):
        lock = lock_folder(folder, wait=False)
        if lock is None:
            return False
        try:
            remove_partial_files(folder)
        finally:
            unlock(lock)
    return True


def remove_partial_files(folder: Path) -> None:
    """Delete a partial blob's directory; the caller holds its lock."""
    for path in folder.iterdir():
        path.unlink(missing_ok=True)
    folder.rmdir()


def _write_at(descriptor: int, data: memoryview, offset: int) -> None:
    """Write all of `data`, retrying the short writes of a nearly full disk."""
    while data:
        written = os.pwrite(descriptor, data, offset)
        data = data[written:]
        offset += written
