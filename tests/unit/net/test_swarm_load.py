"""Many downloads from many peers: the calls are bounded, also while the peers are slow."""

import asyncio
import math
from collections.abc import AsyncGenerator, Sequence
from itertools import cycle, islice
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from psyche_p2p.blobs import CHUNK_BYTES, BlobError
from psyche_p2p.blobs.manifest import compute_blob_hash, compute_manifest
from psyche_p2p.common.clock import Clock
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.consensus import compute_time_scale
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import NotHeld
from psyche_p2p.net.download import swarm
from psyche_p2p.wire import encode
from psyche_p2p.wire.requests import Holding
from tests.support.net.builders import make_person, open_store
from tests.support.net.fetcher import BLOB, CHUNKS, Fetcher

CONTACTS = [Contact(make_person(f"holder {number}").pinned) for number in range(32)]
pytestmark = pytest.mark.virtual_time
BLOBS = [b"blob %d" % number for number in range(20)]
WINDOW = swarm.SwarmLimits(0).window


def hash_of(blob: bytes) -> BlobHash:
    return compute_blob_hash(compute_manifest([blob]))


class Holders:
    """A client whose calls are recorded, and answered by the holders once `is_ready` is set."""

    def __init__(self, *holders: Contact) -> None:
        self.calls: list[tuple[str, Contact]] = []
        self.is_ready = asyncio.Event()
        self.corrupting: Contact | None = None
        self.entropy = Random(0)
        self._holders = holders
        self._is_called = asyncio.Event()

    async def fetch(
        self, contact: Contact, blob_hash: BlobHash, *_: object
    ) -> AsyncGenerator[bytes]:
        blob = await self._find("Fetch", contact, blob_hash)
        yield blob[::-1] if contact == self.corrupting else blob

    async def manifest(self, contact: Contact, blob_hash: BlobHash) -> bytes:
        return encode(compute_manifest([await self._find("Manifest", contact, blob_hash)]))

    async def _find(self, method: str, contact: Contact, blob_hash: BlobHash) -> bytes:
        self.calls.append((method, contact))
        self._is_called.set()
        if contact not in self._holders:
            raise NotHeld("not here")
        await self.is_ready.wait()
        return next(blob for blob in BLOBS if hash_of(blob) == blob_hash)

    async def until_called(self, count: int) -> None:
        while len(self.calls) < count:
            self._is_called.clear()
            await self._is_called.wait()


def start(
    folder: Path, holders: Holders, blobs: Sequence[bytes], contacts: Sequence[Contact] = CONTACTS
) -> tuple[Fetcher, asyncio.Future[list[None]]]:
    fetcher = Fetcher(folder, cast("BulkClient", holders))
    return fetcher, asyncio.gather(*(fetcher.fetch(contacts, hash_of(b), len(b)) for b in blobs))


async def test_small_blobs_take_one_call_each_and_start_in_a_window(tmp_path: Path) -> None:
    holders = Holders(CONTACTS[0])
    fetcher, fetches = start(tmp_path, holders, BLOBS)
    await holders.until_called(WINDOW)
    assert len(holders.calls) == WINDOW, "without a window, all call in the same loop iteration"
    holders.is_ready.set()
    await fetches
    assert holders.calls == [("Fetch", CONTACTS[0])] * len(BLOBS)
    assert [bytes(fetcher.store.read(hash_of(blob))) for blob in BLOBS] == BLOBS


async def test_small_blob_clears_failures_and_is_no_measure_of_bandwidth(tmp_path: Path) -> None:
    holders = Holders(CONTACTS[0])
    fetcher, fetches = start(tmp_path, holders, BLOBS[:1])
    record = fetcher.swarm.book.of(CONTACTS[0].peer)
    record.bytes_per_s = 1e6
    record.failures = 1
    holders.is_ready.set()
    await fetches
    assert (record.bytes_per_s, record.failures) == (1e6, 0)


@pytest.mark.parametrize(("sources", "started"), [(3, WINDOW), (15, 15), (31, 31), (255, 32)])
async def test_one_large_download_per_source_starts_at_once_up_to_a_limit(
    sources: int, started: int, tmp_path: Path
) -> None:
    """With a fixed window, all peers of a large run would leave the same uplinks idle."""
    holders = Holders(CONTACTS[0])
    blobs = [bytes([number]) * (swarm.SMALL_BYTES + 1) for number in range(40)]
    _, fetches = start(tmp_path, holders, blobs, list(islice(cycle(CONTACTS), sources)))
    await asyncio.wait([fetches], timeout=swarm._HEDGE_S / 2)
    assert len(holders.calls) == started
    fetches.cancel()
    await asyncio.gather(fetches, return_exceptions=True)


async def test_stalling_source_does_not_keep_the_window_shut(tmp_path: Path) -> None:
    holders = Holders(CONTACTS[0])
    _, fetches = start(tmp_path, holders, BLOBS)
    while holders.calls.count(("Fetch", CONTACTS[0])) < len(BLOBS):
        await holders.until_called(len(holders.calls) + 1)
    holders.is_ready.set()
    await fetches


async def test_slow_holder_causes_no_flood_of_calls_to_the_others(tmp_path: Path) -> None:
    holders, clock = Holders(CONTACTS[0]), asyncio.get_running_loop().time
    began_s = clock()
    _, fetches = start(tmp_path, holders, BLOBS[:1])
    await holders.until_called(4)
    assert clock() - began_s >= (1 + 2 + 4) * swarm._HEDGE_S * compute_time_scale(len(CONTACTS))
    holders.is_ready.set()
    await fetches


@pytest.mark.slow
async def test_each_poll_asks_a_few_peers_and_all_are_asked_in_time(tmp_path: Path) -> None:
    holders = Holders()
    _, fetches = start(tmp_path, holders, BLOBS[:1])
    await holders.until_called(8 * 200)
    fetches.cancel()
    await asyncio.gather(fetches, return_exceptions=True)
    asked = [contact for _, contact in holders.calls]
    assert set(asked[::8]) == {CONTACTS[0]}, "every poll begins with the likely holder"
    assert set(asked) == set(CONTACTS)


async def test_false_small_blob_bans_its_source(tmp_path: Path) -> None:
    holders = Holders(*CONTACTS[:2])
    holders.corrupting = CONTACTS[0]
    holders.is_ready.set()
    fetcher, fetches = start(tmp_path, holders, BLOBS[:1])
    await fetches
    assert list(fetcher.swarm.book.banned) == [CONTACTS[0].peer]
    assert bytes(fetcher.store.read(hash_of(BLOBS[0]))) == BLOBS[0]


async def test_small_blob_of_another_size_than_promised_bans_no_source(tmp_path: Path) -> None:
    holders = Holders(CONTACTS[0])
    holders.is_ready.set()
    fetcher = Fetcher(tmp_path, cast("BulkClient", holders))
    with pytest.raises(BlobError, match="promised were 3"):
        await fetcher.fetch(CONTACTS, hash_of(BLOBS[0]), 3)
    assert not fetcher.swarm.book.banned


class SlowHolder:
    """A client that gets `BLOB` from one holder, at three seconds a chunk."""

    def __init__(self) -> None:
        self.holder = CONTACTS[0]
        self.polled: list[Contact] = []
        self.entropy = Random(0)
        data = b"".join(bytes(piece) for piece in BLOB.pieces)
        self._chunks = [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]

    async def manifest(self, _contact: Contact, _blob_hash: BlobHash) -> bytes:
        return encode(compute_manifest(self._chunks))

    async def have(self, contact: Contact, _blobs: Sequence[BlobHash]) -> list[Holding]:
        self.polled.append(contact)
        return [Holding(CHUNKS, b"\xff") if contact == self.holder else Holding(0, b"")]

    async def fetch(
        self, _contact: Contact, _blob_hash: BlobHash, chunks: Sequence[int], *_: object
    ) -> AsyncGenerator[bytes]:
        for chunk in chunks:
            await asyncio.sleep(3)
            yield self._chunks[chunk]


async def download_slowly(folder: Path, client: SlowHolder) -> float:
    """Download `BLOB`, and return the seconds that it took."""

    async def find_sources() -> Sequence[Contact]:
        return CONTACTS[:4]

    now_s = asyncio.get_running_loop().time
    clock = cast("Clock", SimpleNamespace(monotonic_s=now_s))
    store = open_store(folder, 1 << 30)
    limits = swarm.SwarmLimits(1 << 30)
    downloader = swarm.Swarm(store, ChunkReader(store), cast("BulkClient", client), clock, limits)
    began_s = now_s()
    await downloader.fetch(BLOB.blob_hash, find_sources)
    return now_s() - began_s


async def test_peers_without_the_blob_are_polled_ever_less_often(tmp_path: Path) -> None:
    client = SlowHolder()
    seconds = await download_slowly(tmp_path, client)
    assert seconds > 8
    assert client.polled.count(CONTACTS[1]) <= 2 + math.log2(seconds)
