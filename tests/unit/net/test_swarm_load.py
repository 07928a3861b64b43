"""Many downloads from many peers: the calls are bounded, also while the peers are slow."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from random import Random
from typing import cast

import pytest

from psyche_p2p.blobs import BlobError
from psyche_p2p.blobs.manifest import compute_blob_hash, compute_manifest
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.consensus import compute_slowdown
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download import swarm
from psyche_p2p.net.transport.protocol import NotHeld
from psyche_p2p.wire import encode
from tests.support.net.builders import make_person
from tests.support.net.fetcher import Fetcher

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
        self, contact: Contact, blob_hash: BlobHash, _: Sequence[int], _stall_s: float | None
    ) -> AsyncGenerator[bytes, None]:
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
    folder: Path, holders: Holders, blobs: Sequence[bytes]
) -> tuple[Fetcher, asyncio.Future[list[None]]]:
    fetcher = Fetcher(folder, cast("BulkClient", holders))
    return fetcher, asyncio.gather(*(fetcher.fetch(CONTACTS, hash_of(b), len(b)) for b in blobs))


async def test_small_blobs_take_one_call_each_and_start_in_a_window(tmp_path: Path) -> None:
    holders = Holders(CONTACTS[0])
    fetcher, fetches = start(tmp_path, holders, BLOBS)
    await holders.until_called(WINDOW)
    assert len(holders.calls) == WINDOW, "without a window, all call in the same loop iteration"
    holders.is_ready.set()
    await fetches
    assert holders.calls == [("Fetch", CONTACTS[0])] * len(BLOBS)
    assert [bytes(fetcher.store.read(hash_of(blob))) for blob in BLOBS] == BLOBS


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
    assert clock() - began_s >= (1 + 2 + 4) * swarm._HEDGE_S * compute_slowdown(len(CONTACTS))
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
