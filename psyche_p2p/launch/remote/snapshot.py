"""The host's files as they were at launch, for workers that start or restart later.

Small files are copied once into a private directory, and identified by their content. Datasets are
too large for that. They are identified by size and modification time, so a change can be noticed
but not undone.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import stat
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path, PurePath

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.text import show_some
from psyche_p2p.launch.remote.credentials import find_credential
from psyche_p2p.launch.remote.selection import (
    CODE_SUFFIXES,
    IGNORE_FILE,
    Reason,
    Selection,
    find_stamp,
)

MAX_FILE_BYTES = 4_000_000
MAX_TOTAL_BYTES = 64_000_000
_BLOCK_BYTES = 4096
"""What a file takes on a disk at least. Counting it also limits the number of files."""
_PREFIX = ".psyche-p2p-"
"""A directory of such a name is never selected, even if the cache is in the working directory."""


def locate_cache() -> Path:
    """Return the directory of this user's snapshots and workers' folders."""
    return (
        Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser().resolve() / "psyche-p2p"
    )


def compute_digest(path: Path) -> str:
    """Identify a small file by its content and by whether it is executable, as git does."""
    kind = b"x" if path.stat().st_mode & stat.S_IXUSR else b"-"
    return hashlib.sha256(kind + path.read_bytes()).hexdigest()


class Snapshot:
    """The small files of a selection, from `take` until `remove`.

    Args:
        has_local_worker: A worker on this machine also reads the files that are withheld from
            others, so the snapshot includes those, except for private keys.
    """

    def __init__(self, selection: Selection, *, has_local_worker: bool) -> None:
        self.folder: Path | None = None
        """The directory of the copies; None if there are none."""
        self._selection = selection
        self._has_local_worker = has_local_worker
        self._cleanup = ExitStack()

    def take(self) -> list[str]:
        """Copy the small files, and enter their digests into the selection's listing.

        Returns:
            The files that have gained a secret since they were selected, and are withheld now.
            With `launch > out.txt`, that file has just received the code for further workers.

        Raises:
            StorageError: The snapshot could not be taken. Nothing of it is left.
        """
        listing = self._selection.listing
        sizes = {name: size for name, (size, _) in listing.files.items()}
        withdrawn = []
        remove_abandoned_snapshots()
        try:
            if self._has_local_worker:
                sizes |= self._measure_withheld()
            for name in _choose(sizes):
                self.folder = self.folder or self._create_folder()
                copy = self.folder / name
                copy.parent.mkdir(parents=True, exist_ok=True)
                _copy_privately(self._selection.root / name, copy)
                if name not in listing.files:
                    continue
                is_changed = find_stamp(copy) != listing.files[name]
                if is_changed and name not in self._selection.with_tokens and _holds_secret(copy):
                    del listing.files[name]
                    withdrawn.append(name)
                else:
                    status = copy.stat()
                    listing.files[name] = (status.st_size, status.st_mtime_ns)
                    listing.digests[name] = compute_digest(copy)
        except OSError as error:
            self.remove()
            raise storage_error("cannot take a snapshot in", locate_cache(), error) from error
        except KeyboardInterrupt:
            self.remove()
            raise
        return withdrawn

    def remove(self) -> None:
        self._cleanup.close()

    def require_unchanged(self, names: Iterable[str]) -> None:
        """Raise ConfigError if one of these files is no longer available as it was at launch."""
        listing = self._selection.listing
        changed = [
            name
            for name in names
            if find_stamp(self.find_source(name) / name) != listing.files[name]
        ]
        if changed:
            raise ConfigError(
                f"{show_some(changed, 3)} changed after the launch, and this worker has no copy "
                "from before",
                f"launch again to use this worker, and list outputs in {IGNORE_FILE}",
            )

    def find_source(self, name: str) -> Path:
        """Return the directory from which a listed file is sent."""
        if self.folder is not None and name in self._selection.listing.digests:
            return self.folder
        return self._selection.root

    def _measure_withheld(self) -> dict[str, int]:
        sizes = {}
        for reason in (Reason.SECRET, Reason.IGNORED, Reason.TOOLING, Reason.LINK):
            for name in self._selection.left_out.get(reason, ()):
                path = self._selection.root / name
                if path.is_file():
                    sizes[name] = path.stat().st_size
        return sizes

    def _create_folder(self) -> Path:
        """Create a directory whose lock tells other commands that this one is still running."""
        parent = locate_cache() / "snapshots"
        parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        with (parent / "lock").open("ab") as parent_lock:
            # Until the new directory is locked, another command would take it for abandoned.
            fcntl.flock(parent_lock, fcntl.LOCK_EX)
            folder = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
            self._cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
            lock = self._cleanup.enter_context((folder / "lock").open("ab"))
            fcntl.flock(lock, fcntl.LOCK_EX)
        return folder / "files"


def remove_abandoned_snapshots() -> None:
    """Remove the snapshots of commands that were killed."""
    parent = locate_cache() / "snapshots"
    with suppress(OSError), (parent / "lock").open("ab") as parent_lock:
        fcntl.flock(parent_lock, fcntl.LOCK_EX)
        for folder in parent.glob(f"{_PREFIX}*"):
            with suppress(OSError):
                with (folder / "lock").open("ab") as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(folder)


def _choose(sizes: Mapping[str, int]) -> list[str]:
    """Choose the files of a snapshot: code and configuration first, and then the others.

    The files of one type below one top-level directory are taken together or not at all. Otherwise
    every launch would fill the snapshot with an arbitrary part of a dataset of small files.
    """
    groups = defaultdict[tuple[str, str], list[str]](list)
    for name, size in sizes.items():
        if size <= MAX_FILE_BYTES:
            top = name.partition("/")[0] if "/" in name else ""
            groups[top, PurePath(name).suffix].append(name)
    ranked = []
    for (_, suffix), names in groups.items():
        is_data = suffix not in (*CODE_SUFFIXES, ".json")
        ranked.append((is_data, sum(max(sizes[name], _BLOCK_BYTES) for name in names), names))
    chosen = []
    room_bytes = MAX_TOTAL_BYTES
    for _, size_bytes, names in sorted(ranked):
        if size_bytes <= room_bytes:
            room_bytes -= size_bytes
            chosen += names
    return chosen


def _holds_secret(path: Path) -> bool:
    return find_credential(path.read_bytes(), is_python=path.suffix == ".py") is not None


def _copy_privately(source: Path, target: Path) -> None:
    shutil.copyfile(source, target)
    status = source.stat()
    target.chmod(0o600 | (status.st_mode & stat.S_IXUSR))
    # The cache of the `datasets` library is keyed by a file's modification time.
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
