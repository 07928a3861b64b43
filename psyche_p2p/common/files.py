"""Atomic writes of files and directories: a crash leaves the old version or the new one.

The new version is written beside the target, fsynced, and renamed into place; an existing directory
is exchanged in one system call. The next writer removes what a killed one left, and a lock keeps
two writers apart.

macOS, NFS and Windows drives under WSL2 have no such exchange. There the old directory is first
renamed aside, and after a kill at that moment `restore_folder` puts it back.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import resource
import shutil
import stat
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from psyche_p2p.common.errors import DiskFull, StorageError

# Arguments of renameat2, from <fcntl.h> and <linux/fs.h>.
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
_UNSUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)
_MOST_OPEN_FILES = 1 << 16
"""The most file descriptors to which `allow_open_files` raises the soft limit."""
_REMEDIES = {
    errno.ENOSPC: "free some space on that disk",
    errno.EDQUOT: "free some of your disk quota",
    errno.EFBIG: "raise the file size limit (ulimit -f)",
    errno.EROFS: "choose a writable directory",
    errno.EACCES: "choose a writable directory, or fix its permissions",
    errno.EPERM: "choose a writable directory, or fix its permissions",
    errno.ENOENT: "check the path, or create the directory first",
    errno.ENOTDIR: "choose a path whose parents are directories",
    errno.EEXIST: "choose another name, or move the old file away",
    errno.EISDIR: "choose the name of a file, not of a directory",
    errno.ENAMETOOLONG: "choose a shorter name",
}


@dataclass(frozen=True, slots=True)
class FileStamp:
    """A file's size and modification time, which reveal a change without reading the file."""

    path: str
    size_bytes: int
    modified_ns: int


def stamp_file(path: Path) -> FileStamp:
    """Return the stamp that a file has now. Raises StorageError."""
    with translate_os_errors("cannot read", path):
        status = path.stat()
    return FileStamp(str(path), status.st_size, status.st_mtime_ns)


def has_changed(stamp: FileStamp) -> bool:
    """Return True if a file is gone, or no longer has this stamp."""
    try:
        return stamp_file(Path(stamp.path)) != stamp
    except StorageError:
        return True


def write_atomically(
    path: Path,
    data: bytes | Iterator[bytes | memoryview],
    *,
    mode: int = 0o644,
    replace: bool = True,
) -> None:
    """Write a file so that a crash at any moment leaves the old content or the new, on disk.

    With `replace=False` an existing file is left alone and reported. Every failure is a
    StorageError, after which no temporary file is left behind.
    """
    try:
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name[:64]}.", dir=path.parent)
    except (OSError, ValueError) as error:
        raise storage_error("cannot write", path, error) from error
    temporary = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(file.fileno(), mode)
            file.writelines(data if isinstance(data, Iterator) else [data])
            file.flush()
            os.fsync(file.fileno())
        if replace:
            temporary.replace(path)
        else:
            path.hardlink_to(temporary)  # atomic like a rename, but it fails if the name exists
        sync_folder(path.parent)
    except OSError as error:
        raise storage_error("cannot write", path, error) from error
    finally:
        temporary.unlink(missing_ok=True)


@contextmanager
def new_folder(target: Path, *, replace: bool = False) -> Iterator[Path]:
    """Yield a directory to fill, which atomically becomes `target` unless the block raises."""
    restore_folder(target)
    if target.exists() and not replace:
        raise StorageError(f"{str(target)!r} exists already", "choose another name, or delete it")
    partial = _name_partial(target)
    with translate_os_errors("cannot write", target), _claim(target):
        is_placed = False
        try:
            yield partial
            _sync_files(partial)
            if target.exists():
                _replace(partial, target)
            else:
                partial.rename(target)
            is_placed = True
            sync_folder(target.parent)
        finally:
            if not is_placed:  # from then on the partial name may be another writer's
                restore_folder(target)
                shutil.rmtree(partial, ignore_errors=True)


def restore_folder(target: Path) -> None:
    """Put a directory back if its writer stopped between two renames. Raises StorageError."""
    aside = _name_aside(target)
    try:
        # Without the partial directory the second rename was done, and what lies aside may be half
        # deleted.
        if not target.exists() and aside.is_dir() and _name_partial(target).is_dir():
            with _lock(aside):
                aside.rename(target)
    except BlockingIOError, FileNotFoundError:
        pass  # its writer is alive, or another reader was faster
    except OSError as error:
        raise storage_error("cannot use", target, error) from error


def remove_folder(target: Path) -> None:
    """Remove a directory, if it exists, so that a crash leaves all of it or nothing."""
    restore_folder(target)
    if not target.exists():
        return
    partial = _name_partial(target)
    with translate_os_errors("cannot remove", target), _claim(target):
        target.rename(partial / target.name)
        shutil.rmtree(partial, ignore_errors=True)


def find_folder(parent: Path, names: Iterable[str]) -> Path | None:
    """Return the first of these directories that `parent` has."""
    return next((parent / name for name in names if (parent / name).is_dir()), None)


def make_folder(folder: Path, mode: int = 0o777) -> None:
    """Create a directory and its parents, unless it exists. Raises StorageError."""
    with translate_os_errors("cannot create", folder):
        folder.mkdir(mode, parents=True, exist_ok=True)


def link_or_copy(source: Path, target: Path) -> None:
    """Hard-link a file, or copy it where the file system does not allow that."""
    try:
        target.hardlink_to(source)
    except OSError:
        shutil.copyfile(source, target)


def open_regular_file(path: Path) -> BinaryIO:
    """Open an untrusted path for reading. Raises OSError for a FIFO or device, which may block."""
    # Without O_NONBLOCK, opening a FIFO would wait for a writer.
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(f"{path.name} is not a regular file")
    return os.fdopen(descriptor, "rb")


def map_file(path: Path) -> memoryview:
    """Map a regular file read-only. Raises OSError."""
    with open_regular_file(path) as file:
        if not os.fstat(file.fileno()).st_size:  # an empty file cannot be mapped
            return memoryview(b"")
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))


def sync_data(descriptor: int) -> None:
    """Flush a file's content to disk. On macOS, which lacks fdatasync, this is a full fsync."""
    getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_folder(folder: Path) -> None:
    """Fsync a directory, so that a rename in it survives a power failure."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def allow_open_files() -> None:
    """Raise the soft limit on file descriptors to the hard limit, or to `_MOST_OPEN_FILES`.

    Unauthenticated peers can open a thousand connections. Under a low limit these would use up all
    descriptors, and no file could be opened for writing.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = _MOST_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MOST_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < most:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))


@contextmanager
def translate_os_errors(action: str, path: Path) -> Iterator[None]:
    """Raise any OSError of the block as a StorageError, such as "cannot read PATH: ..."."""
    try:
        yield
    except OSError as error:
        raise storage_error(action, path, error) from error


def storage_error(action: str, path: Path, error: OSError | ValueError) -> StorageError:
    """Translate an OSError, or the ValueError of a NUL in a path, into a StorageError."""
    code = error.errno if isinstance(error, OSError) else None
    if not code:
        return StorageError(f"{action} {str(path)!r}: {error}")
    kind = DiskFull if code in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG) else StorageError
    return kind(f"{action} {str(path)!r}: {os.strerror(code)}", _REMEDIES.get(code, ""))


def _name_partial(target: Path) -> Path:
    return target.parent / f".{target.name}.partial"


def _name_aside(target: Path) -> Path:
    return target.parent / f".{target.name}.replaced"


@contextmanager
def _lock(folder: Path) -> Iterator[int]:
    """Lock a directory, and yield its descriptor. Raises BlockingIOError if it is locked."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _claim(target: Path) -> Iterator[None]:
    """Lock a target's partial directory, and remove what a killed writer left.

    Raises StorageError if another writer has it.
    """
    partial = _name_partial(target)
    aside = _name_aside(target)
    # First, since `restore_folder` takes it for whole while there is a partial directory.
    with suppress(BlockingIOError, FileNotFoundError), _lock(aside):
        shutil.rmtree(aside)
    partial.mkdir(exist_ok=True)
    with ExitStack() as stack:
        try:
            lock = stack.enter_context(_lock(partial))
            is_same = os.path.samestat(os.fstat(lock), partial.stat())
        except BlockingIOError, FileNotFoundError:
            is_same = False
        if not is_same:  # locked by another writer, or put in place by one since we opened it
            raise StorageError(
                f"another process is writing {str(partial)!r}", "wait until it has finished"
            )
        for left_over in partial.iterdir():
            if left_over.is_dir() and not left_over.is_symlink():
                shutil.rmtree(left_over)
            else:
                left_over.unlink()
        yield


def _sync_files(folder: Path) -> None:
    """Fsync a directory and its direct entries, but not the files in its subdirectories."""
    for path in folder.iterdir():
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    sync_folder(folder)


def _replace(partial: Path, target: Path) -> None:
    """Put the partial directory in the target's place, and remove the old one.

    The old one is locked first, so that no other process claims or restores it under its new name.
    """
    with _lock(target):
        if _exchange(partial, target):
            old = partial
        else:
            old = target.rename(_name_aside(target))
            partial.rename(target)
        sync_folder(target.parent)
        if old.is_symlink():
            old.unlink()
        else:
            shutil.rmtree(old, ignore_errors=True)


def _exchange(left: Path, right: Path) -> bool:
    """Swap two names in one step (renameat2 of Linux); return False if that is not supported."""
    renameat2 = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)
    if renameat2 is None:
        return False
    result = renameat2(
        _AT_FDCWD, os.fsencode(left), _AT_FDCWD, os.fsencode(right), _RENAME_EXCHANGE
    )
    if result == 0:
        return True
    code = ctypes.get_errno()
    if code in _UNSUPPORTED:
        return False
    raise OSError(code, os.strerror(code), str(right))
