"""A test downloader, Alice, that fetches a small blob from given contacts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from psyche_p2p.blobs import SealedBlob
from psyche_p2p.clock import SystemClock
from psyche_p2p.ids import BlobHash
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.sync.swarm import FetchProgress, OnProgress, Swarm, SwarmLimits
from psyche_p2p.net.sync.swarm_plan import PlanRules
from tests.support.net.builders import make_blob, make_person, open_store

ALICE = make_person("alice")
CHUNKS = 6
BLOB = make_blob(CHUNKS)
SHORT_STALL = PlanRules(stall_s=0.3)


class Fetcher:
    """Alice's store and swarm, with the recorded progress events."""

    def __init__(
        self,
        folder: Path,
        client: BulkClient,
        *,
        deadline_s: float = 20.0,
        max_bytes: int = 1 << 30,
        max_blob_bytes: int = 1 << 30,
        on_progress: OnProgress | None = None,
        rules: PlanRules = SHORT_STALL,
    ) -> None:
        self.store = open_store(folder / "alice", max_bytes)
        self.reader = ChunkReader(self.store)
        limits = SwarmLimits(max_blob_bytes, deadline_s)
        self.swarm = Swarm(self.store, self.reader, client, SystemClock(), limits, rules)
        self.progress: list[FetchProgress] = []
        self._on_progress = on_progress

    async def fetch(
        self,
        contacts: Sequence[Contact],
        blob_hash: BlobHash = BLOB.blob_hash,
        size_bytes: int | None = None,
    ) -> None:
        async def find_sources() -> Sequence[Contact]:
            return contacts

        await self.swarm.fetch(blob_hash, find_sources, self._record, size_bytes=size_bytes)

    def _record(self, progress: FetchProgress) -> None:
        self.progress.append(progress)
        if self._on_progress is not None:
            self._on_progress(progress)

    def require_whole(self, blob: SealedBlob = BLOB) -> None:
        assert bytes(self.store.read(blob.blob_hash)) == b"".join(bytes(p) for p in blob.pieces)
