"""A joiner's choice among the described logs, and its patience with a slow snapshot."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import cast

import pytest

from psyche_p2p.blobs.manifest import split_chunks
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import BlobHash, Height, RoundIndex, Tier
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download.parameters import ParameterFetcher, Wanted
from psyche_p2p.net.download.run_description import Description, most_common_head
from psyche_p2p.wire import encode
from psyche_p2p.wire.requests import Holding, ParameterOffer
from tests.support.coordinator.recorded import Recorded
from tests.support.coordinator.world import make_config
from tests.support.net.builders import make_person
from tests.support.net.fetcher import BLOB, CHUNKS, Fetcher

DONOR = Contact(make_person("donor").pinned)
CONFIG = make_config(run={"total_rounds": 1})
HEAD = Recorded(CONFIG).head
OTHER = replace(HEAD, genesis=replace(HEAD.genesis, time_ms=1))


def claim(head: LogHead | None, height: int) -> Description:
    return Description(DONOR, CONFIG, head, Height(height), (), ())


@pytest.mark.parametrize(
    ("claims", "chosen"),
    [
        ([], None),
        ([claim(None, 0)], None),
        ([claim(HEAD, 1), claim(None, 0), claim(None, 0)], HEAD),
        ([claim(HEAD, 3), claim(HEAD, 0), claim(OTHER, 1 << 60)], HEAD),
        ([claim(HEAD, 3), claim(OTHER, 4)], OTHER),
    ],
    ids=["no peers", "no genesis", "one has a genesis", "inflated height", "tie"],
)
def test_majority_beats_claimed_height_in_choice_of_head(
    claims: list[Description], chosen: LogHead | None
) -> None:
    assert most_common_head(claims) == chosen


class SlowLink:
    """A client whose one holder sends a chunk of `BLOB` every so many seconds."""

    def __init__(self, chunk_s: float) -> None:
        self.entropy = Random(0)
        self._chunk_s = chunk_s
        self._wire = asyncio.Lock()

    async def manifest(self, _contact: Contact, _blob: BlobHash) -> bytes:
        return encode(BLOB.manifest)

    async def have(self, _contact: Contact, _blobs: Sequence[BlobHash]) -> list[Holding]:
        return [Holding(CHUNKS, bytes([2**CHUNKS - 1]))]

    async def fetch(
        self, _contact: Contact, _blob: BlobHash, indices: Sequence[int], *_: object
    ) -> AsyncGenerator[bytes]:
        chunks = [bytes(chunk) for chunk in split_chunks(BLOB.pieces)]
        for index in indices:
            async with self._wire:
                await asyncio.sleep(self._chunk_s)  # in virtual time
            yield chunks[index]


async def fetch_snapshot(folder: Path, chunk_s: float, earlier_failures: int = 0) -> float:
    """Download `BLOB` as a snapshot, and return the seconds that it took."""
    offer = ParameterOffer(Tier(0), RoundIndex(7), BLOB.blob_hash, BLOB.manifest.size_bytes)
    wanted = Wanted(offer.tier, [offer.param_round], offer.size_bytes)

    async def ask() -> list[Description]:
        return [replace(claim(HEAD, 1), offers=(offer,))]

    joiner = Fetcher(folder, cast("BulkClient", SlowLink(chunk_s)))
    book = joiner.swarm.book
    for _ in range(earlier_failures):
        retried_s = max(joiner.clock.monotonic_s(), book.of(DONOR.peer).retry_at)
        book.note_failure(DONOR.peer, "it is away", retried_s)
    fetched = await ParameterFetcher(joiner.swarm, lambda _: None).fetch(ask, lambda: wanted)
    joiner.require_whole()
    return fetched.seconds


@pytest.mark.virtual_time
async def test_snapshot_may_take_any_time_while_its_chunks_arrive(tmp_path: Path) -> None:
    assert await fetch_snapshot(tmp_path, chunk_s=10) >= 10 * CHUNKS


@pytest.mark.virtual_time
async def test_source_that_is_back_is_asked_at_once(tmp_path: Path) -> None:
    assert await fetch_snapshot(tmp_path, chunk_s=1, earlier_failures=8) < 2 * CHUNKS


@pytest.mark.virtual_time
async def test_snapshot_whose_chunks_do_not_arrive_is_given_up(tmp_path: Path) -> None:
    with pytest.raises(Unavailable):
        await fetch_snapshot(tmp_path, chunk_s=60)
