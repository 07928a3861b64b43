"""Chunk-wise reads from the blob store, for serving to other peers."""

import os
import threading
import weakref
from collections import OrderedDict

from psyche_p2p.blobs import (
    CHUNK_BYTES,
    BlobError,
    BlobStore,
    PartialBlob,
    check_blob,
    compute_blob_hash,
    damaged_blob,
    read_layout,
)
from psyche_p2p.blobs.manifest import chunk_length, is_chunk
from psyche_p2p.blobs.partial import count_bitmap_bytes
from psyche_p2p.blobs.shards import HEADER_BYTES, make_excerpt
from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.ids import BlobHash, PeerId, short_id
from psyche_p2p.net.bulk.protocol import NotHeld
from psyche_p2p.wire import ChunkManifest
from psyche_p2p.wire.requests import Holding

CACHED_CHUNKS = 64
"""The capacity of a `ChunkCache`: 64 MiB at most.

It counts chunks and not bytes, or a run with small updates would go on filling it for thousands of
rounds, with blobs that no peer asks for again.
"""
MAX_OPEN_BLOBS = 64
_MAX_CALLERS = 1024
NOTHING = Holding(0, b"")
"""The answer to a `Have` call for a blob that is absent, or is not shown to the caller."""
_READ_FLAGS = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW


class OpenBlob:
    """A blob's open file and manifest; stays readable after the store evicts the blob.

    Each chunk is verified on its first read: serving data that a bad disk corrupted would make this
    peer look Byzantine.
    """

    def __init__(
        self, manifest: ChunkManifest, descriptor: int, partial: PartialBlob | None
    ) -> None:
        self.manifest = manifest
        self._descriptor = descriptor
        self._partial = partial
        self._checked = bytearray(len(manifest.chunks))
        # Closed with the last reference: a call may still read a blob that has left the LRU list.
        weakref.finalize(self, os.close, descriptor)

    @property
    def is_deleted(self) -> bool:
        return os.fstat(self._descriptor).st_nlink == 0

    def require(self, index: int) -> None:
        """Raise NotHeld unless the chunk is available."""
        if index >= len(self.manifest.chunks):
            raise NotHeld(f"there is no chunk {index}")
        if self._partial is not None and not self._partial.has(index):
            raise NotHeld(f"chunk {index} is not here yet")

    def read(self, index: int) -> bytes:
        """Read one chunk; raise StorageError if it is unreadable or does not match its hash."""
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
    """Thread-safe access to complete blobs, and to the chunks of downloads in progress."""

    def __init__(self, store: BlobStore) -> None:
        self._store = store
        self._open: OrderedDict[BlobHash, OpenBlob] = OrderedDict()
        self._partials: dict[BlobHash, PartialBlob] = {}
        self._lock = threading.Lock()
        self.served_s: OrderedDict[PeerId, float] = OrderedDict()
        """The time at which each of the latest callers was last sent a chunk."""

    def note_served(self, peer: PeerId, now_s: float) -> None:
        """Record that a chunk is sent to a peer. Only the event loop calls this."""
        self.served_s[peer] = now_s
        self.served_s.move_to_end(peer)
        if len(self.served_s) > _MAX_CALLERS:
            self.served_s.popitem(last=False)

    def share(self, blob_hash: BlobHash, partial: PartialBlob) -> None:
        """Start serving the chunks of a download in progress."""
        with self._lock:
            self._partials[blob_hash] = partial

    def unshare(self, blob_hash: BlobHash) -> None:
        """Stop serving a partial blob whose download has finished or was abandoned."""
        with self._lock:
            self._partials.pop(blob_hash, None)
            self._open.pop(blob_hash, None)

    def holding(self, blob_hash: BlobHash) -> Holding:
        """Return the bitmap of the blob's locally available chunks."""
        try:
            manifest = self.open(blob_hash).manifest
        except NotHeld:
            return NOTHING
        count = len(manifest.chunks)
        partial = self._partials.get(blob_hash)
        missing = partial.missing() if partial is not None else []
        # Chunk i is bit i % 8 of byte i // 8. Set all `count` bits, then clear the missing ones.
        bits = bytearray(((1 << count) - 1).to_bytes(count_bitmap_bytes(count), "little"))
        for index in missing:
            byte, bit = divmod(index, 8)
            bits[byte] &= ~(1 << bit)
        return Holding(count, bytes(bits))

    def open(self, blob_hash: BlobHash) -> OpenBlob:
        """Open a blob for reading; raise NotHeld if it is neither stored nor being downloaded."""
        with self._lock:
            blob = self._open.pop(blob_hash, None) or self._open_file(blob_hash)
            self._open[blob_hash] = blob
            if len(self._open) > MAX_OPEN_BLOBS:
                self._open.popitem(last=False)
            return blob

    def read_excerpt(self, blob_hash: BlobHash, place: int) -> bytes:
        """Return a stored piece's table and its stripe at `place`, or raise NotHeld.

        `blobs/shards.py` explains these terms.
        """
        try:
            return make_excerpt(read_layout(self._store.read(blob_hash), HEADER_BYTES), place)
        except (BlobError, StorageError) as error:
            raise NotHeld(f"blob {short_id(blob_hash)} has no stripe {place} here") from error

    def _open_file(self, blob_hash: BlobHash) -> OpenBlob:
        for evicted in [key for key, opened in self._open.items() if opened.is_deleted]:
            del self._open[evicted]  # an open file keeps its disk space allocated
        partial = self._partials.get(blob_hash)
        if not self._is_held(blob_hash):
            raise NotHeld(f"blob {short_id(blob_hash)} is not here")
        path = self._store.folders.blob(blob_hash) if partial is None else partial.data_path
        manifest = self._store.manifest(blob_hash) if partial is None else partial.manifest
        try:
            return OpenBlob(manifest, os.open(path, _READ_FLAGS), partial)
        except FileNotFoundError as error:
            raise NotHeld(f"blob {short_id(blob_hash)} was evicted") from error
        except OSError as error:
            raise storage_error("cannot read", path, error) from error

    def _is_held(self, blob_hash: BlobHash) -> bool:
        return blob_hash in self._partials or self._store.has(blob_hash)

    def recheck(self, blob_hash: BlobHash) -> None:
        """Verify a blob after a failed read, and take it out of the store if it is corrupted."""
        check_blob(self._store, blob_hash)
        with self._lock:
            self._open.pop(blob_hash, None)


class ChunkCache:
    """LRU cache of served chunks: all peers fetch a blob right after it is committed.

    Not thread-safe; use it from the event loop only.
    """

    def __init__(self) -> None:
        self._chunks: OrderedDict[tuple[BlobHash, int], bytes] = OrderedDict()

    def get(self, key: tuple[BlobHash, int]) -> bytes | None:
        """Return the chunk if it is cached, and mark it as most recently used."""
        chunk = self._chunks.get(key)
        if chunk is not None:
            self._chunks.move_to_end(key)
        return chunk

    def put(self, key: tuple[BlobHash, int], chunk: bytes) -> None:
        """Cache a chunk, evicting the least recently used one."""
        self._chunks[key] = chunk
        if len(self._chunks) > CACHED_CHUNKS:
            self._chunks.popitem(last=False)
