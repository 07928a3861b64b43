"""A fast source delivers a blob of several chunks in one call, which is verified as a whole."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from random import Random
from typing import cast

import pytest

from psyche_p2p.blobs import CHUNK_BYTES, BlobError
from psyche_p2p.blobs.manifest import split_chunks
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import NotHeld
from psyche_p2p.wire import encode
from psyche_p2p.wire.requests import Holding
from tests.support.net.builders import make_blob, make_person
from tests.support.net.fetcher import Fetcher

BLOB = make_blob(3)
CHUNKS = [bytes(chunk) for chunk in split_chunks(BLOB.pieces)]
SIZE = BLOB.manifest.size_bytes
FIRST = Contact(make_person("first holder").pinned)
SECOND = Contact(make_person("second holder").pinned)
FAST = 1e9


class Holders:
    """The client of two holders. The first call of Fetch may have a fault in its last chunk."""

    def __init__(self, folder: Path, bytes_per_s: float | None, fault: str | None = None) -> None:
        self.calls: list[str] = []
        self.entropy = Random(0)
        self.fetcher = Fetcher(folder, cast("BulkClient", self))
        self.book = self.fetcher.swarm.book
        self._fault = fault
        for contact in (FIRST, SECOND):
            self.book.of(contact.peer).bytes_per_s = bytes_per_s

    async def download(self, *sources: Contact, promised: int = SIZE) -> None:
        await self.fetcher.fetch(sources, BLOB.blob_hash, promised)
        self.fetcher.require_whole(BLOB)

    async def fetch(
        self, _contact: Contact, _blob: BlobHash, indices: Sequence[int], *_: object
    ) -> AsyncGenerator[bytes]:
        fault = None if self.calls else self._fault
        self.calls.append("Fetch")
        if max(indices) >= len(CHUNKS):
            raise NotHeld("no such chunk")
        *earlier, last = (CHUNKS[index] for index in indices)
        for chunk in earlier:
            yield chunk
        if fault == "fails":
            raise Unavailable("no progress")
        if fault == "hangs":
            await asyncio.Event().wait()
        yield bytes(len(last)) if fault == "lies" else last

    async def manifest(self, _contact: Contact, _blob: BlobHash) -> bytes:
        self.calls.append("Manifest")
        return encode(BLOB.manifest)

    async def have(self, _contact: Contact, _blobs: Sequence[BlobHash]) -> list[Holding]:
        return [Holding(len(CHUNKS), b"\xff")]


async def test_fast_source_gets_one_call(tmp_path: Path) -> None:
    holders = Holders(tmp_path, FAST)
    await holders.download(FIRST, SECOND)
    assert holders.calls == ["Fetch"]


@pytest.mark.parametrize("bytes_per_s", [None, SIZE / 2])
async def test_slow_or_unknown_source_is_asked_for_the_manifest(
    tmp_path: Path, bytes_per_s: float | None
) -> None:
    holders = Holders(tmp_path, bytes_per_s)
    await holders.download(FIRST)
    assert holders.calls[0] == "Manifest"


async def test_false_chunk_is_not_stored_and_bans_its_source(tmp_path: Path) -> None:
    holders = Holders(tmp_path, FAST, "lies")
    await holders.download(FIRST, SECOND)
    assert list(holders.book.banned) == [FIRST.peer]


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "sources"), [("fails", [FIRST]), ("hangs", [FIRST, SECOND])])
async def test_unfinished_call_is_followed_by_a_plan(
    tmp_path: Path, fault: str, sources: list[Contact]
) -> None:
    holders = Holders(tmp_path, FAST, fault)
    await holders.download(*sources)
    assert holders.calls[:2] == ["Fetch", "Manifest"]
    assert not holders.book.banned


@pytest.mark.parametrize(
    ("promised", "calls"),
    [
        (SIZE - CHUNK_BYTES, ["Fetch", "Manifest"]),
        (SIZE + 1, ["Fetch"]),
        (16 * CHUNK_BYTES, ["Fetch", "Manifest"]),
        (16 * CHUNK_BYTES + 1, ["Manifest"]),
    ],
)
async def test_false_promise_bans_no_source(
    tmp_path: Path, promised: int, calls: list[str]
) -> None:
    holders = Holders(tmp_path, FAST)
    with pytest.raises(BlobError, match="promised were"):
        await holders.download(FIRST, promised=promised)
    assert holders.calls == calls
    assert not holders.book.banned
