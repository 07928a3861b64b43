"""The directory layout of a blob store, and the file locks that let processes share it.

    lock                     held while blobs appear, disappear, or are pinned; counts their bytes
    blobs/4f/4f1c...         complete blobs, never changed in place
    blobs/4f/4f1c....manifest
    partial/4f1c.../         a partial blob: `manifest`, `data`, and `have`, a bit for each chunk
    pins/00000000000000000012/4f1c...    round 12 pins this blob

Names are the hexadecimal digits of 32-byte hashes and the decimal digits of rounds: nothing that
came from outside ever becomes part of a path.

A *pin* marks a blob as needed by a round, which delays or prevents its eviction (`store.py`).
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from psyche_p2p.common.files import translate_os_errors
from psyche_p2p.common.ids import BlobHash, RoundIndex
from psyche_p2p.crypto.hashing import DIGEST_BYTES

# A fixed width, so that sorting the directories by name sorts them by round.
_ROUND_DIGITS = 20
_MANIFEST_SUFFIX = ".manifest"


class StoreFolders:
    """The paths of one store."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.lock_file = root / "lock"
        self.blobs = root / "blobs"
        self.partials = root / "partial"
        self.pins = root / "pins"

    def create(self) -> None:
        """Create missing directories, or raise StorageError."""
        with translate_os_errors("cannot make a blob store in", self.root):
            for folder in (self.blobs, self.partials, self.pins):
                folder.mkdir(parents=True, exist_ok=True)

    def blob(self, blob_hash: BlobHash) -> Path:
        name = _file_name(blob_hash)
        return self.blobs / name[:2] / name

    def manifest(self, blob_hash: BlobHash) -> Path:
        path = self.blob(blob_hash)
        return path.with_name(path.name + _MANIFEST_SUFFIX)

    def partial(self, blob_hash: BlobHash) -> Path:
        return self.partials / _file_name(blob_hash)

    def pin(self, blob_hash: BlobHash, round_index: RoundIndex) -> Path:
        return self.round_pins(round_index) / _file_name(blob_hash)

    def round_pins(self, round_index: RoundIndex) -> Path:
        if round_index < 0:
            raise ValueError(f"there is no round {round_index}")
        return self.pins / f"{round_index:0{_ROUND_DIGITS}}"

    def list_blobs(self) -> Iterator[tuple[BlobHash, os.stat_result]]:
        """Yield every complete blob with its file status, sorted by hash."""
        for first_byte in range(256):
            yield from _list_with_status(self.blobs / f"{first_byte:02x}")

    def list_partials(self) -> Iterator[tuple[BlobHash, os.stat_result]]:
        """Yield every partial blob with its directory's status."""
        return _list_with_status(self.partials)

    def list_pins(self) -> Iterator[tuple[RoundIndex, Path]]:
        """Yield every round that pins blobs, with its pin directory."""
        for folder in sorted(self.pins.iterdir()):
            if len(folder.name) == _ROUND_DIGITS and folder.name.isdecimal():
                yield RoundIndex(int(folder.name)), folder

    def pinned(self) -> dict[BlobHash, RoundIndex]:
        """Map every pinned blob to the last round that pins it."""
        # The rounds are listed in order, so a later one overwrites an earlier one.
        return {
            blob_hash: round_index
            for round_index, folder in self.list_pins()
            for blob_hash in _list_hashes(folder)
        }


def parse_hash(text: str) -> BlobHash | None:
    """Parse a file name as a blob hash; return None for any other name."""
    if len(text) != 2 * DIGEST_BYTES or text != text.lower():
        return None
    try:
        return BlobHash(bytes.fromhex(text))
    except ValueError:
        return None


@contextmanager
def hold_lock(path: Path) -> Iterator[int]:
    """Lock a file against other processes and threads, and yield its descriptor.

    Even SIGKILL releases the lock.
    """
    with translate_os_errors("cannot lock", path):
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o644)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield descriptor
    finally:
        unlock(descriptor)


def lock_folder(path: Path, *, wait: bool) -> int | None:
    """Create and lock a directory; return its descriptor, or None if busy and not `wait`.

    The previous owner may remove the directory during the wait. The lock is then on an unlinked
    inode, so the attempt is repeated.
    """
    while True:
        path.mkdir(exist_ok=True)
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | os.O_NOFOLLOW)
        except FileNotFoundError:
            continue
        if not _take_lock(descriptor, wait=wait):
            return None
        if _is_same_folder(descriptor, path):
            return descriptor
        unlock(descriptor)


def is_locked(path: Path) -> bool:
    """Return whether a process holds the directory's lock."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | os.O_NOFOLLOW)
    except FileNotFoundError:
        return False
    if not _take_lock(descriptor, wait=False):
        return True
    unlock(descriptor)
    return False


def unlock(descriptor: int) -> None:
    """Free a lock and close its descriptor.

    Closing alone would not free it while a child forked meanwhile has the descriptor too.
    """
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)


def _take_lock(descriptor: int, *, wait: bool) -> bool:
    """Lock a descriptor, or close it and return False if it is busy."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return False
    return True


def _is_same_folder(descriptor: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), path.lstat())
    except FileNotFoundError:
        return False


def _list_with_status(folder: Path) -> Iterator[tuple[BlobHash, os.stat_result]]:
    for blob_hash in _list_hashes(folder):
        status = _read_status(f"{folder}/{blob_hash.hex()}")
        if status is not None:
            yield blob_hash, status


def _read_status(path: str) -> os.stat_result | None:
    try:
        return os.lstat(path)
    except FileNotFoundError:
        return None  # another process was faster


def _list_hashes(folder: Path) -> list[BlobHash]:
    """List the hashes in a directory, avoiding `Path` objects for speed in large stores."""
    try:
        with os.scandir(folder) as entries:
            names = sorted(entry.name for entry in entries)
    except FileNotFoundError:
        return []
    return [blob_hash for blob_hash in map(parse_hash, names) if blob_hash is not None]


def _file_name(blob_hash: BlobHash) -> str:
    if len(blob_hash) != DIGEST_BYTES:
        raise ValueError(f"a blob hash has {DIGEST_BYTES} bytes, this has {len(blob_hash)}")
    return blob_hash.hex()
