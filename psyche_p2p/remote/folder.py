"""A guest's folder, the only place where an agent writes or deletes.

~/.cache/psyche-p2p/on/NAME/
    work/      the working directory: a copy of the host's, or links to it on the same PC
    home-N/    the peer's home, by protocol version, since a home of another one is refused
    stamp      names the host's command whose files are in work/
    code       the invite code, while a guest runs
    lock
"""

from __future__ import annotations

import fcntl
import os
import shutil
from pathlib import Path

from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.remote.messages import Listing
from psyche_p2p.remote.selection import read_stamp


class GuestFolder:
    """The files of one host's guest on this machine."""

    def __init__(self, name: str) -> None:
        cache = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser().resolve()
        self.root = cache / "psyche-p2p" / "on" / name
        self.work = self.root / "work"
        self.home = self.root / f"home-{PROTOCOL_VERSION}"
        self.stamp = self.root / "stamp"
        self.code = self.root / "code"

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

    def holds(self, stamp: str) -> bool:
        return self.stamp.exists() and self.stamp.read_text() == stamp

    def prepare_copy(self, listing: Listing) -> list[int]:
        """Delete what the host does not have, and return the indices of the files to copy.

        That includes the last experiment's outputs, which a script might resume or refuse.
        """
        self._prune(listing)
        return [
            index
            for index, (name, stamp) in enumerate(listing.files.items())
            if not (self.work / name).exists() or read_stamp(self.work / name) != stamp
        ]

    def link(self, listing: Listing, source: Path) -> None:
        """Give the working directory folders of its own, and in them links to the host's files."""
        self._prune(Listing(folders=listing.folders))
        for name in (*listing.files, *listing.withheld):
            (self.work / name).symlink_to(source / name)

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
