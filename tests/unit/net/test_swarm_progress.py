"""A download lasts for as long as verified chunks arrive above the minimum rate."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from random import Random
from typing import cast

import pytest

from psyche_p2p.blobs.manifest import split_chunks
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download.swarm import Swarm, SwarmLimits
from psyche_p2p.node.endpoints.bulk_endpoint import FETCH_DEADLINE_S
from psyche_p2p.wire import encode
from psyche_p2p.wire.requests import Holding
from tests.support.net.builders import make_person, open_store
from tests.support.net.fetcher import BLOB, CHUNKS

pytestmark = pytest.mark.virtual_time


class LoopClock(SystemClock):
    def monotonic_s(self) -> float:
        return asyncio.get_running_loop().time()


class Trickle:
    """A swarm whose only source offers one more chunk at each interval, and so never stalls."""

    def __init__(self, folder: Path, interval_s: float) -> None:
        self.entropy = Random(0)
        self._interval_s = interval_s
        store = open_store(folder)
        limits = SwarmLimits(1 << 30, FETCH_DEADLINE_S)
        self.swarm = Swarm(store, ChunkReader(store), cast("BulkClient", self), LoopClock(), limits)

    async def download(self) -> None:
        sources = [Contact(make_person("source").pinned)]
        await self.swarm.fetch(BLOB.blob_hash, lambda: asyncio.sleep(0, sources))

    async def manifest(self, *_: object) -> bytes:
        return encode(BLOB.manifest)

    async def have(self, *_: object) -> list[Holding]:
        count = min(CHUNKS, int(LoopClock().monotonic_s() / self._interval_s))
        return [Holding(chunk_count=CHUNKS, chunks=bytes([(1 << count) - 1]))]

    async def fetch(
        self, _contact: object, _blob: object, indices: Sequence[int], *_: object
    ) -> AsyncGenerator[bytes]:
        chunks = list(split_chunks(BLOB.pieces))
        for index in indices:
            yield bytes(chunks[index])


async def test_steady_download_outlasts_the_deadline(tmp_path: Path) -> None:
    await Trickle(tmp_path, interval_s=25).download()
    assert LoopClock().monotonic_s() > 2 * FETCH_DEADLINE_S


async def test_download_below_the_minimum_rate_fails(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="chunks are missing"):
        await Trickle(tmp_path, interval_s=40).download()


async def test_own_copy_ends_a_download_of_the_same_blob(tmp_path: Path) -> None:
    trickle = Trickle(tmp_path, interval_s=25)
    download = asyncio.create_task(trickle.download())
    await asyncio.sleep(30)
    await trickle.swarm.add(BLOB)
    await asyncio.wait_for(download, 1)
    assert trickle.swarm.store.has(BLOB.blob_hash)
