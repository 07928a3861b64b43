"""The layout of an archive: the plain files from which anyone can verify a run (`--archive`).

    <run id>/log                  the configuration, the genesis and all blocks
    <run id>/updates/4f/4f1c...   updates, their pieces, and teachers' targets, named by their hash
    <run id>/sums/4f/4f1c...      the sums of sharded rounds
    <run id>/initial/4f/4f1c...   the initial state, unless a seed or a public model gives it

A run's successors have their directories beside its own.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal, TypeAlias

from psyche_p2p.blobs.folders import parse_hash
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.wire.records import ClosedRound

Part: TypeAlias = Literal["updates", "sums", "initial"]


@dataclass(frozen=True, slots=True)
class RunArchive:
    """The paths of one run in the archive at `root`."""

    root: Path
    run_id: str

    @property
    def name(self) -> str:
        return self.run_id[:16]

    @property
    def log(self) -> Path:
        return self.root / self.name / "log"

    def locate(self, part: Part, blob: BlobHash) -> Path:
        # Hubs limit the number of files in one directory.
        return self.log.with_name(part) / blob.hex()[:2] / blob.hex()

    def has_round(self, closed: ClosedRound) -> bool:
        """Return True if the archive has a round's updates and sums."""
        paths = [self.locate("updates", blob.blob_hash) for blob in closed.work]
        paths += [self.locate("sums", named.blob_hash) for named in closed.sums]
        return all(path.exists() for path in paths)

    def find_initial(self) -> BlobHash | None:
        """Return the hash of the initial state's snapshot, if the archive has one."""
        hashes = (parse_hash(path.name) for path in self.log.parent.glob("initial/*/*"))
        return next(filter(None, hashes), None)
