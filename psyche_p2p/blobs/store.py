"""A content-addressed blob store on disk, with atomic publication, shared by processes.

Complete blobs are immutable. They appear by a rename once every chunk is verified.

A round *pins* the blobs that it needs. Blobs are evicted only when space is needed: first the
unpinned ones, oldest first, and then the blobs of the earliest rounds, which an audit must then
fetch again. The snapshots that are pinned for `ALWAYS` stay, as do the blobs of the latest rounds
that no such snapshot includes. If eviction cannot free enough space, nothing is evicted.

A crash leaves at most a partial blob, whose download resumes, or a corrupted manifest, which the
next reader cleans up. See `folders.py` for the files.
"""

import fcntl
import math
import mmap
import os
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.blobs.folders import StoreFolders, hold_lock, is_locked
from psyche_p2p.blobs.layout import SealedBlob
from psyche_p2p.blobs.manifest import (
    BlobError,
    compute_blob_hash,
    compute_manifest,
    decode_manifest,
)
from psyche_p2p.blobs.partial import PartialBlob, open_partial, try_remove_partial
from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import (
    storage_error,
    sync_folder,
    translate_os_errors,
    write_atomically,
)
from psyche_p2p.common.ids import BlobHash, RoundIndex, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.crypto.hashing import DIGEST_BYTES
from psyche_p2p.wire import ChunkManifest, encode

_READ_FLAGS = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW
_READ_ONLY = 0o444
NO_LIMIT = 2**63 - 1
_RESERVE_DIVISOR = 8
"""Downloads leave the budget divided by this free or evictable, for local blobs."""
_SPARE_DIVISOR = 64
"""An eviction tries to free the budget divided by this, in addition to the space that is needed."""
_BLOCK_BYTES = 4096
"""The unit in which file systems usually allocate space."""
_COUNT_BYTES = 8
"""The size of the number in the lock file: an upper bound on the held or reserved bytes."""
OPEN_ROUNDS = 4
"""The number of latest rounds that may be in progress."""
_NO_ROUND = -1
"""The `last_round` of a blob without pins, which thus comes first in the order of eviction."""
ALWAYS = RoundIndex(10**18)
"""A pseudo-round later than any real one. A blob that is pinned for it is never evicted."""
_log = get_logger(__name__)


class BlobStore:
    """The local blobs of one run. Any number of processes may open the same directory."""

    def __init__(self, folders: StoreFolders, max_bytes: int) -> None:
        self._folders = folders
        self.max_bytes = max_bytes
        self._has_scanned = False
        """False until this process has measured the store: a power cut may leave a stale count."""

    @staticmethod
    def open(root: Path, max_bytes: int) -> BlobStore:
        """Open or create a store in `root` with a budget of `max_bytes`."""
        folders = StoreFolders(root)
        folders.create()
        return BlobStore(folders, max_bytes)

    @property
    def folders(self) -> StoreFolders:
        return self._folders

    def has(self, blob_hash: BlobHash) -> bool:
        """Return whether the complete blob is stored."""
        return self._folders.blob(blob_hash).is_file()

    def incomplete(self) -> list[BlobHash]:
        """List the partial blobs, which may be resumed or left to eviction."""
        return [blob_hash for blob_hash, _ in self._folders.list_partials()]

    def measure_bytes(self) -> int:
        """Return the disk usage; a partial blob counts at its full size."""
        return sum(stored.size_bytes for stored in _list_stored(self._folders))

    def add(self, sealed: SealedBlob) -> BlobHash:
        """Store a local blob, waiting if another process is writing the same one.

        Sealing has hashed its buffers, which must not have changed since.
        """
        partial = self._open(sealed.manifest, self.max_bytes, wait=True)
        if partial is not None:
            with partial:
                partial.write_hashed(sealed.pieces)
                self.publish(partial)
        return sealed.blob_hash

    def receive(self, manifest: ChunkManifest) -> PartialBlob | None:
        """Begin or resume fetching a blob; None if it is here already.

        Raises Unavailable if another process is fetching it. The caller must close the partial
        blob, after `publish` if nothing is missing.
        """
        return self._open(manifest, self.max_bytes - self.max_bytes // _RESERVE_DIVISOR, wait=False)

    def publish(self, partial: PartialBlob) -> BlobHash:
        """Move a complete blob into place, where it can be read and served."""
        blob_hash = partial.blob_hash
        target = self._folders.blob(blob_hash)
        partial.seal()
        with translate_os_errors("cannot store", target), hold_lock(self._folders.lock_file):
            target.parent.mkdir(exist_ok=True)
            # The data goes last: its file is what makes the blob count as stored.
            (partial.folder / "manifest").replace(self._folders.manifest(blob_hash))
            partial.data_path.replace(target)
            target.chmod(_READ_ONLY)
            sync_folder(target.parent)
            partial.remove()
        return blob_hash

    def read(self, blob_hash: BlobHash) -> memoryview:
        """Memory-map a blob. It is not evicted meanwhile, since that would free no disk space."""
        path = self._folders.blob(blob_hash)
        try:
            with _opened(path) as descriptor:
                fcntl.flock(descriptor, fcntl.LOCK_SH)  # the mapping keeps the lock
                return memoryview(mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ))
        except FileNotFoundError as error:
            cause = f"blob {blob_hash.hex()} is not in this store"
            raise StorageError(cause, "fetch it first") from error
        except (OSError, ValueError) as error:  # ValueError: the file is empty
            raise storage_error("cannot read", path, error) from error

    @property
    def _max_temporary_bytes(self) -> int:
        # One reserve is left for local blobs, and another for the open rounds' downloads.
        return self.max_bytes - 2 * (self.max_bytes // _RESERVE_DIVISOR)

    def can_map(self, size_bytes: int) -> bool:
        """Return whether `map_temporary` would find room now."""
        all_stored = _list_stored(self._folders)
        first_kept = _find_first_kept(self._folders, all_stored)
        fixed = (each for each in all_stored if not _is_evictable(self._folders, each, first_kept))
        return sum(each.size_bytes for each in fixed) + size_bytes <= self._max_temporary_bytes

    def map_temporary(self, size_bytes: int) -> mmap.mmap:
        """Map a new writable file, which is deleted with the last reference to the mapping.

        It is a partial blob under a random name. So it counts against the budget, is not evicted
        while it is in use, and is evicted first if this process dies.
        """
        manifest = ChunkManifest(size_bytes, (BlobHash(os.urandom(DIGEST_BYTES)),))
        self._has_scanned = False  # only a scan checks that
        partial = self._open(manifest, self._max_temporary_bytes, wait=False)
        assert partial is not None, "no blob has that name"
        try:
            mapped = partial.map()
        except OSError as error:
            _discard(partial)
            raise storage_error("cannot write", partial.data_path, error) from error
        weakref.finalize(mapped, _discard, partial)
        return mapped

    def manifest(self, blob_hash: BlobHash) -> ChunkManifest:
        """Return the manifest of a complete or partial blob.

        A missing or corrupted manifest file is rebuilt from the complete blob. If that blob turns
        out to be damaged too, it is deleted, and StorageError is raised.
        """
        for path in (
            self._folders.manifest(blob_hash),
            self._folders.partial(blob_hash) / "manifest",
        ):
            manifest = read_manifest(path, blob_hash)
            if manifest is not None:
                return manifest
        return self._rebuild_manifest(blob_hash)

    def pin(self, blob_hash: BlobHash, round_index: RoundIndex) -> bool:
        """Pin a present or future blob for a round; return whether it is complete.

        Pins are idempotent and named by round, since a reference count could not be recovered after
        a crash.
        """
        path = self._folders.pin(blob_hash, round_index)
        with translate_os_errors("cannot pin", path), hold_lock(self._folders.lock_file):
            path.parent.mkdir(exist_ok=True)
            path.touch()
            return self.has(blob_hash)

    def unpin(self, blob_hash: BlobHash, round_index: RoundIndex) -> None:
        """Remove one pin; the blob stays until space is needed."""
        path = self._folders.pin(blob_hash, round_index)
        with translate_os_errors("cannot unpin", path):
            path.unlink(missing_ok=True)

    def release_rounds(self, before: RoundIndex) -> None:
        """Remove the pins of all rounds before `before`."""
        with (
            translate_os_errors("cannot release rounds in", self._folders.pins),
            hold_lock(self._folders.lock_file),
        ):
            for round_index, folder in list(self._folders.list_pins()):
                if round_index < before:
                    for path in folder.iterdir():
                        path.unlink(missing_ok=True)
                    folder.rmdir()

    def remove(self, blob_hash: BlobHash) -> None:
        """Delete a complete blob, even if it is pinned."""
        with hold_lock(self._folders.lock_file):
            remove_blob(self._folders, blob_hash)

    def _open(self, manifest: ChunkManifest, max_bytes: int, *, wait: bool) -> PartialBlob | None:
        """Lock a blob as partial and make room for it; None if it is stored.

        `max_bytes` limits its size together with that of the blobs that cannot be evicted.
        """
        blob_hash = compute_blob_hash(manifest)
        if self.has(blob_hash):
            return None
        partial = open_partial(self._folders.partial(blob_hash), manifest, wait=wait)
        with ExitStack() as on_failure:
            on_failure.callback(partial.abandon)
            begun = self._reserve(partial, blob_hash, max_bytes)
            on_failure.pop_all()
        return begun

    def _reserve(
        self, partial: PartialBlob, blob_hash: BlobHash, max_bytes: int
    ) -> PartialBlob | None:
        """Make room for a locked partial blob and open its files; None if the blob is complete."""
        with hold_lock(self._folders.lock_file) as lock:
            if self.has(blob_hash):  # it arrived while we waited
                partial.remove()
                partial.close()
                return None
            wanted = _count_disk_bytes(partial.manifest.size_bytes)
            self._evict_if_needed(lock, wanted, max_bytes, blob_hash)
            partial.reserve()
        partial.resume()  # outside the store's lock: it may hash gigabytes
        return partial

    def _evict_if_needed(self, lock: int, wanted: int, max_bytes: int, keep: BlobHash) -> None:
        """Make room for `wanted` bytes of the blob `keep`, and add them to the store's count.

        `_make_room` scans the whole store, which is too slow to do for every blob. So all processes
        add to one count in the file `lock`, and only a count beyond the budget causes a scan.
        Removals are not subtracted, which can only make that scan come early.
        """
        with translate_os_errors("cannot write", self._folders.lock_file):
            held_bytes = int.from_bytes(os.pread(lock, _COUNT_BYTES, 0), "big")
            if not self._has_scanned or held_bytes + wanted > self.max_bytes:
                held_bytes = _make_room(self._folders, wanted, self.max_bytes, max_bytes, keep)
            os.pwrite(lock, (held_bytes + wanted).to_bytes(_COUNT_BYTES, "big"), 0)
        self._has_scanned = True

    def _rebuild_manifest(self, blob_hash: BlobHash) -> ChunkManifest:
        manifest = compute_manifest([self.read(blob_hash)])
        if compute_blob_hash(manifest) != blob_hash:
            self.remove(blob_hash)
            raise damaged_blob(blob_hash)
        write_atomically(self._folders.manifest(blob_hash), encode(manifest))
        return manifest


def _discard(partial: PartialBlob) -> None:
    with partial, suppress(OSError):  # eviction removes what is left
        partial.remove()


def read_manifest(path: Path, blob_hash: BlobHash) -> ChunkManifest | None:
    """Read a stored manifest; return None if it is missing or corrupted."""
    try:
        return decode_manifest(path.read_bytes(), blob_hash, NO_LIMIT)
    except FileNotFoundError, BlobError:
        return None
    except OSError as error:
        raise storage_error("cannot read", path, error) from error


def damaged_blob(blob_hash: BlobHash) -> StorageError:
    """Build the error for a stored blob that no longer matches its hash."""
    return StorageError(
        f"blob {short_id(blob_hash)} on this disk is damaged",
        "a peer fetches it again when it needs it",
    )


def remove_blob(folders: StoreFolders, blob_hash: BlobHash) -> None:
    """Delete a complete blob; readers that have mapped it keep what they mapped."""
    try:
        folders.blob(blob_hash).unlink(missing_ok=True)
        folders.manifest(blob_hash).unlink(missing_ok=True)
    except OSError as error:
        raise storage_error("cannot remove", folders.blob(blob_hash), error) from error


@dataclass(frozen=True, slots=True, order=True)
class _StoredBlob:
    """One complete or partial blob on disk. Instances sort in the order of eviction."""

    last_round: int
    """The last round that pins the blob, or `_NO_ROUND`."""
    modified_ns: int
    blob_hash: BlobHash
    size_bytes: int
    is_partial: bool


def _make_room(
    folders: StoreFolders, wanted: int, max_bytes: int, max_fixed_bytes: int, keep: BlobHash
) -> int:
    """Evict until `wanted` more bytes fit, and return the bytes that are then held or reserved.

    Call with the store's lock held. `keep`, the blob that needs the space, is neither counted nor
    evicted. It is refused if it exceeds `max_fixed_bytes` with the blobs that cannot be evicted.
    """
    all_stored = [held for held in _list_stored(folders) if held.blob_hash != keep]
    held_bytes = sum(stored.size_bytes for stored in all_stored)
    first_kept = _find_first_kept(folders, all_stored)
    candidates = sorted(
        stored for stored in all_stored if _is_evictable(folders, stored, first_kept)
    )
    fixed_bytes = held_bytes - sum(stored.size_bytes for stored in candidates)
    if fixed_bytes + wanted > max_fixed_bytes:
        raise _no_room(wanted, max_fixed_bytes)
    # Counting this much causes another scan before downloads can have taken the reserve.
    reserved_bytes = fixed_bytes + max_bytes // _RESERVE_DIVISOR
    if held_bytes + wanted <= max_bytes:
        return max(held_bytes, reserved_bytes)
    # Free more than is needed, so that each of the next blobs does not cause another eviction.
    goal_bytes = max_bytes - wanted - max_bytes // _SPARE_DIVISOR
    for stored in candidates:
        if held_bytes <= goal_bytes:
            break
        if _evict(folders, stored):
            held_bytes -= stored.size_bytes
    if held_bytes + wanted > max_bytes:  # some candidates are in use
        raise _no_room(wanted, max_bytes)
    return max(held_bytes, reserved_bytes)


def _find_first_kept(folders: StoreFolders, all_stored: list[_StoredBlob]) -> int:
    """Return the earliest round that may be in progress, and whose blobs must therefore stay."""
    # `ALWAYS` is left out: if it counted as the newest round, the open rounds would look old.
    rounds = (stored.last_round for stored in all_stored if stored.last_round != ALWAYS)
    newest = max(rounds, default=_NO_ROUND)
    first = max(0, newest + 1 - OPEN_ROUNDS)
    # A snapshot is also pinned for the round that follows it, so the earlier rounds are over. If
    # they stayed, the previous snapshot could leave no room for that round, and never grow old.
    snapshots = [stored.blob_hash for stored in all_stored if stored.last_round == ALWAYS]
    for index in range(first + OPEN_ROUNDS, first, -1):
        if any(folders.pin(snapshot, RoundIndex(index)).exists() for snapshot in snapshots):
            return index
    return first


def _is_evictable(folders: StoreFolders, stored: _StoredBlob, first_kept: int) -> bool:
    if stored.last_round >= first_kept:
        return False
    return not stored.is_partial or not is_locked(folders.partial(stored.blob_hash))


def _no_room(wanted: int, max_bytes: int) -> StorageError:
    return StorageError(
        f"no room for a blob of {wanted} bytes: the store may hold {max_bytes}, and too much of "
        "that is held by open rounds or being fetched",
        "free some disk space, or raise --max-disk",
    )


def _evict(folders: StoreFolders, stored: _StoredBlob) -> bool:
    """Delete a blob; return False if it is in use."""
    if stored.is_partial:
        if not try_remove_partial(folders.partial(stored.blob_hash)):
            return False
    elif _is_mapped(folders.blob(stored.blob_hash)):
        return False
    else:
        remove_blob(folders, stored.blob_hash)
    _log.debug("blob evicted", blob=short_id(stored.blob_hash), size_bytes=stored.size_bytes)
    return True


def _is_mapped(path: Path) -> bool:
    try:
        with _opened(path) as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _list_stored(folders: StoreFolders) -> list[_StoredBlob]:
    with translate_os_errors("cannot list", folders.root):
        pinned = folders.pinned()
        complete = [
            _StoredBlob(
                pinned.get(blob_hash, _NO_ROUND),
                status.st_mtime_ns,
                blob_hash,
                _count_disk_bytes(status.st_size),
                is_partial=False,
            )
            for blob_hash, status in folders.list_blobs()
        ]
        partial = [
            _StoredBlob(
                pinned.get(blob_hash, _NO_ROUND),
                status.st_mtime_ns,
                blob_hash,
                _count_disk_bytes(_partial_size(folders, blob_hash)),
                is_partial=True,
            )
            for blob_hash, status in folders.list_partials()
        ]
    return complete + partial


def _count_disk_bytes(size_bytes: int) -> int:
    """Return the space that a blob takes: whole blocks, and one more for its manifest."""
    return (math.ceil(size_bytes / _BLOCK_BYTES) + 1) * _BLOCK_BYTES


def _partial_size(folders: StoreFolders, blob_hash: BlobHash) -> int:
    try:
        return (folders.partial(blob_hash) / "data").lstat().st_size
    except FileNotFoundError:
        return 0


@contextmanager
def _opened(path: Path) -> Iterator[int]:
    descriptor = os.open(path, _READ_FLAGS)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
