"""What a peer serves of its blob store, chunk by chunk."""

from __future__ import annotations

import os
import threading
import weakref
from collections import OrderedDict

from psyche_p2p.blobs import CHUNK_BYTES, BlobStore, PartialBlob, compute_blob_hash, damaged_blob
from psyche_p2p.blobs.manifest import chunk_length, is_chunk
from psyche_p2p.errors import StorageError
from psyche_p2p.files import storage_error
from psyche_p2p.ids import BlobHash, short_id
from psyche_p2p.net.transport.protocol import NotHeld
from psyche_p2p.wire import ChunkManifest
from psyche_p2p.wire.requests import Holding

CACHED_BYTES = 64 << 20
MAX_OPEN_BLOBS = 64
NOTHING = Holding(0, b"")
_READ_FLAGS = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW


class OpenBlob:
    """A blob's file and manifest; stays readable when the store evicts the blob.

    A chunk is checked when it is first read: to hand on what a bad disk made of it would make us
    look like a liar.
    """

    def __init__(
        self, manifest: ChunkManifest, descriptor: int, partial: PartialBlob | None
    ) -> None:
        self.manifest = manifest
        self._descriptor = descriptor
        self._partial = partial
        self._checked = bytearray(len(manifest.chunks))
        weakref.finalize(self, os.close, descriptor)

    def require(self, index: int) -> None:
        """NotHeld unless the chunk is here."""
        if index >= len(self.manifest.chunks):
            raise NotHeld(f"there is no chunk {index}")
        if self._partial is not None and not self._partial.has(index):
            raise NotHeld(f"chunk {index} is not here yet")

    def read(self, index: int) -> bytes:
        """One chunk as it was hashed; a StorageError if the disk gives something else."""
        length = chunk_length(self.manifest, index)
        try:
            data = os.pread(self._descriptor, length, index * CHUNK_BYTES)
        except OSError as error:
            raise StorageError(f"cannot read a blob: {error.strerror}") from error
        if not self._checked[index]:
            if not is_chunk(self.manifest, index, data):
                raise damaged_blob(compute_blob_hash(self.manifest))
            self._checked[index] = 1
        return data


class ChunkReader:
    """What this peer serves of its store; safe to use from threads.

    Whole blobs, and chunks of those that are on their way.
    """

    def __init__(self, store: BlobStore) -> None:
        self._store = store
        self._open: OrderedDict[BlobHash, OpenBlob] = OrderedDict()
        self._partials: dict[BlobHash, PartialBlob] = {}
        self._lock = threading.Lock()

    def share(self, blob_hash: BlobHash, partial: PartialBlob) -> None:
        """Serve what is here of a blob on its way."""
        with self._lock:
            self._partials[blob_hash] = partial

    def unshare(self, blob_hash: BlobHash) -> None:
        """Stop that: the blob is complete, or given up."""
        with self._lock:
            self._partials.pop(blob_hash, None)
            self._open.pop(blob_hash, None)

    def holding(self, blob_hash: BlobHash) -> Holding:
        """Which chunks of a blob can be had here."""
        try:
            manifest = self.open(blob_hash).manifest
        except NotHeld:
            return NOTHING
        count = len(manifest.chunks)
        partial = self._partials.get(blob_hash)
        missing = partial.missing() if partial is not None else []
        bits = bytearray(b"\xff" * (count // 8) + bytes([(1 << count % 8) - 1] * (count % 8 > 0)))
        for index in missing:
            bits[index // 8] &= ~(1 << index % 8)
        return Holding(count, bytes(bits))

    def open(self, blob_hash: BlobHash) -> OpenBlob:
        """The blob, ready to be read; NotHeld if nothing of it is here."""
        with self._lock:
            found = self._open.pop(blob_hash, None) or self._open_anew(blob_hash)
            self._open[blob_hash] = found
            if len(self._open) > MAX_OPEN_BLOBS:
                self._open.popitem(last=False)
            return found

    def _open_anew(self, blob_hash: BlobHash) -> OpenBlob:
        for one in [one for one in self._open if not self._is_here(one)]:
            del self._open[one]  # as long as a file is open, its room on the disk is not free
        partial = self._partials.get(blob_hash)
        if not self._is_here(blob_hash):
            raise NotHeld(f"blob {short_id(blob_hash)} is not here")
        path = self._store.folders.blob(blob_hash) if partial is None else partial.data_path
        manifest = self._store.manifest(blob_hash) if partial is None else partial.manifest
        try:
            return OpenBlob(manifest, os.open(path, _READ_FLAGS), partial)
        except FileNotFoundError as error:
            raise NotHeld(f"blob {short_id(blob_hash)} was evicted") from error
        except OSError as error:
            raise storage_error("cannot read", path, error) from error

    def _is_here(self, blob_hash: BlobHash) -> bool:
        return blob_hash in self._partials or self._store.has(blob_hash)

    def forget(self, blob_hash: BlobHash) -> None:
        """Open the blob anew next time: what we had open was damaged."""
        with self._lock:
            self._open.pop(blob_hash, None)


class ChunkCache:
    """The chunks served last, in memory: a blob just committed is fetched by everyone.

    One thread's: the event loop's.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._size_bytes = 0
        self._chunks: OrderedDict[tuple[BlobHash, int], bytes] = OrderedDict()

    def get(self, key: tuple[BlobHash, int]) -> bytes | None:
        """The chunk, if it is here; it is then the last to go."""
        found = self._chunks.get(key)
        if found is not None:
            self._chunks.move_to_end(key)
        return found

    def put(self, key: tuple[BlobHash, int], chunk: bytes) -> None:
        """Keep a chunk, and let go of those that were not used for longest."""
        before = self._chunks.pop(key, b"")
        self._chunks[key] = chunk
        self._size_bytes += len(chunk) - len(before)
        while self._size_bytes > self._max_bytes:
            self._size_bytes -= len(self._chunks.popitem(last=False)[1])
