"""A worker's folder, the only place where an agent writes or deletes.

~/.cache/psyche-p2p/on/NAME/
    work/      the working directory: a copy of the host's, or links to it on the same PC
    home/      the launcher's state directory
    copied     the files in work/ that came from the host, and their versions
    code       the invite code, while a worker runs
    stage      how far a running script has come
    lock
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from psyche_p2p.common.files import write_atomically
from psyche_p2p.launch.remote.messages import Listing
from psyche_p2p.launch.remote.selection import find_stamp
from psyche_p2p.launch.remote.snapshot import compute_digest, locate_cache


class WorkerFolder:
    """The files of one host's worker on this machine."""

    def __init__(self, name: str) -> None:
        self.root = locate_cache() / "on" / name
        self.work = self.root / "work"
        self.home = self.root / "home"
        self._record = self.root / "copied"
        self.code = self.root / "code"
        self.stage = self.root / "stage"

    def try_lock(self) -> bool:
        """Create the folder, and lock it until this process ends. False if another has it."""
        self.root.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = os.open(self.root / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return False
        return True

    def prepare_copy(self, listing: Listing) -> list[int]:
        """Delete what the host does not have, and return the indices of the files to copy.

        That includes the last experiment's outputs, which a script might resume or refuse.
        """
        self._prune(listing)
        copied = self._read_record()
        for name in copied.keys() - listing.files.keys():
            self._take_back(name, listing)
        wanted = []
        versions: dict[str, str | None] = {}
        for index, name in enumerate(listing.files):
            version = self._find_version(name, listing)
            if name in listing.digests:
                is_current = self._has_content(name, listing)
            else:
                is_current = copied.get(name) == version
            # A wanted file is recorded as ours already, since the transfer may be interrupted.
            versions[name] = version if is_current else None
            if not is_current:
                wanted.append(index)
        write_atomically(self._record, json.dumps(versions).encode())
        return wanted

    def confirm_copy(self, listing: Listing) -> None:
        """Record that all files have arrived, and that none has changed on the host meanwhile."""
        versions = {name: self._find_version(name, listing) for name in listing.files}
        write_atomically(self._record, json.dumps(versions).encode())

    def count_needed_bytes(self, listing: Listing, wanted: list[int]) -> int:
        """Return the space that a copy needs. rsync writes each file beside its old version."""
        files = list(listing.files.items())
        growth = 0
        largest_replaced = 0
        for name, (size, _) in (files[index] for index in wanted):
            present, _ = find_stamp(self.work / name) or (0, 0)
            growth += max(size - present, 0)
            largest_replaced = max(largest_replaced, min(size, present))
        return growth + largest_replaced

    def link(self, listing: Listing, source: Path, snapshot: Path | None) -> list[int]:
        """Fill the working directory on the host's own PC, and return the linked files' indices."""
        self._prune(Listing(folders=listing.folders))
        for name in (*listing.files, *listing.withheld):
            if snapshot is not None and name in listing.digests:
                # Through a link, `Path(__file__).resolve()` would lead a script into the snapshot.
                shutil.copy2(snapshot / name, self.work / name)
            elif snapshot is not None and (snapshot / name).is_file():
                (self.work / name).symlink_to(snapshot / name)  # no copy of a secret remains
            else:
                (self.work / name).symlink_to(source / name)
        return [index for index, name in enumerate(listing.files) if name not in listing.digests]

    def _read_record(self) -> dict[str, str | None]:
        try:
            return dict(json.loads(self._record.read_bytes()))
        except (FileNotFoundError, ValueError):
            return {}

    def _find_version(self, name: str, listing: Listing) -> str:
        """Pair the host's stamp with the copy's, whose time rsync or this disk may have rounded."""
        return f"{listing.files[name]} {find_stamp(self.work / name)}"

    def _has_content(self, name: str, listing: Listing) -> bool:
        path = self.work / name
        size, _ = listing.files[name]
        has_size = path.is_file() and path.stat().st_size == size
        return has_size and compute_digest(path) == listing.digests[name]

    def _take_back(self, name: str, listing: Listing) -> None:
        """Delete a file that the host has sent and now withholds, and its emptied folders."""
        path = self.work / name
        if not path.is_file() or path.resolve() != path:  # a link is the worker's own
            return
        path.unlink()
        with suppress(OSError):
            for parent in Path(name).parents[:-1]:
                if str(parent) not in listing.folders:
                    (self.work / parent).rmdir()

    def _prune(self, listing: Listing) -> None:
        """Leave only listed folders and files. A link is removed, and never followed."""
        if self.work.is_symlink():
            self.work.unlink()
        withheld = set(listing.withheld)
        folders = set(listing.folders)
        for folder in (".", *listing.folders):  # parents come first
            (self.work / folder).mkdir(exist_ok=True)
            for entry in list((self.work / folder).iterdir()):
                name = str(Path(folder, entry.name))
                if name in withheld:
                    continue
                if entry.is_symlink() or (not entry.is_dir() and name not in listing.files):
                    entry.unlink()
                elif entry.is_dir() and name not in folders:
                    shutil.rmtree(entry)
