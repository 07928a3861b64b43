"""What a power cut leaves of a directory: every byte that was synced, and some of the others."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random


def tear(data: bytes, synced_bytes: int, rng: Random) -> bytes:
    """Lose the unsynced bytes from a random one on. The new length may reach the disk even so."""
    kept = data[: rng.randrange(synced_bytes, len(data))]
    return rng.choice((kept, kept.ljust(len(data), b"\0")))


class Disks:
    """Stands in for `os.fsync`, and remembers how much of each file is durable.

    Only the growth of a file is tracked. Renames, and writes within its synced length, always last.
    """

    def __init__(self) -> None:
        self.before_sync: Callable[[], None] | None = None
        self._synced_bytes: dict[int, int] = {}
        """By inode, which a file keeps when it is renamed."""

    def sync(self, descriptor: int) -> None:
        if self.before_sync is not None:
            self.before_sync()
        status = os.fstat(descriptor)
        self._synced_bytes[status.st_ino] = status.st_size

    def copy_torn(self, folder: Path, image: Path, rng: Random) -> None:
        """Copy a directory as a power cut would leave it now."""
        seed = rng.getrandbits(64)

        def copy(source: str, target: str) -> None:
            data = Path(source).read_bytes()
            synced_bytes = self._synced_bytes.get(Path(source).stat().st_ino, 0)
            if synced_bytes < len(data):
                # a generator for each file, since a directory is listed in no fixed order
                data = tear(data, synced_bytes, Random(seed + len(data)))
            Path(target).write_bytes(data)
            shutil.copystat(source, target)
            self._synced_bytes[Path(target).stat().st_ino] = len(data)

        shutil.copytree(folder, image, symlinks=True, copy_function=copy)
