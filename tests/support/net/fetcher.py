"""A test downloader, Alice, that fetches a small blob from given contacts."""

from collections.abc import Callable, Sequence
from pathlib import Path

from psyche_p2p.blobs import SealedBlob
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download.swarm import FetchProgress, OnProgress, Swarm, SwarmLimits
from psyche_p2p.net.download.swarm_plan import PlanRules
from tests.support.net.builders import make_blob, make_person, open_store
from tests.support.timeouts import NEVER_S

ALICE = make_person("alice")
CHUNKS = 6
BLOB = make_blob(CHUNKS)
SHORT_STALL = PlanRules(stall_s=0.3)
"""Only for tests with a stalling holder: on a busy machine an honest one exceeds it too."""
PATIENT = PlanRules(stall_s=30.0)


class SkippingClock(SystemClock):
    """A clock that skips past every deadline once `is_over` holds."""

    def __init__(self) -> None:
        self.is_over: Callable[[], bool] = lambda: False

    def monotonic_s(self) -> float:
        return super().monotonic_s() + (2 * NEVER_S if self.is_over() else 0.0)


class Fetcher:
    """Alice's store and swarm, with the recorded progress events."""

    def __init__(
        self,
        folder: Path,
        client: BulkClient,
        *,
        rules: PlanRules = PATIENT,
        max_bytes: int = 1 << 30,
        max_blob_bytes: int = 1 << 30,
        on_progress: OnProgress | None = None,
    ) -> None:
        self.store = open_store(folder / "alice", max_bytes)
        self.reader = ChunkReader(self.store)
        self.clock = SkippingClock()
        limits = SwarmLimits(max_blob_bytes, NEVER_S)
        self.swarm = Swarm(self.store, self.reader, client, self.clock, limits, rules)
        self.progress: list[FetchProgress] = []
        self._on_progress = on_progress

    async def fetch(
        self,
        contacts: Sequence[Contact],
        blob_hash: BlobHash = BLOB.blob_hash,
        size_bytes: int | None = None,
        deadline_s: float | None = None,
    ) -> None:
        async def find_sources() -> Sequence[Contact]:
            return contacts

        await self.swarm.fetch(blob_hash, find_sources, self._record, deadline_s, size_bytes)

    def _record(self, progress: FetchProgress) -> None:
        self.progress.append(progress)
        if self._on_progress is not None:
            self._on_progress(progress)

    def require_whole(self, blob: SealedBlob = BLOB) -> None:
        assert bytes(self.store.read(blob.blob_hash)) == b"".join(bytes(p) for p in blob.pieces)
