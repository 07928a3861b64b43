"""The data mirror's read-ahead, and its wait for the founder."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import PeerId, RunId
from psyche_p2p.data.hosts import HostPolicy
from psyche_p2p.data.http import Mirror, MirrorFailed, Mirrors
from psyche_p2p.data.serving import PIECE_BYTES
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.bulk.protocol import Busy
from psyche_p2p.node.endpoints.data_mirror import DataMirror

PIECES = 12
DATA = b"".join(bytes([number]) * PIECE_BYTES for number in range(PIECES))
LATENCY_S = 0.05
FOUNDER, FRIEND = PeerId("founder"), PeerId("friend")


class FarPeer:
    """A high-latency peer that serves any number of requests concurrently."""

    def __init__(self) -> None:
        self.requested: list[int] = []
        self.most_at_once = 0
        self.served_bytes = len(DATA)
        """Requests from this offset on are refused."""
        self._asking = 0

    async def data(self, _contact: Contact, _run: RunId, _name: str, start: int) -> bytes:
        self.requested.append(start)
        self._asking += 1
        self.most_at_once = max(self.most_at_once, self._asking)
        await asyncio.sleep(LATENCY_S)
        self._asking -= 1
        if start >= self.served_bytes:
            raise Unavailable("it is busy")
        return DATA[start : start + PIECE_BYTES]


def fetch_parts(mirror: Mirror, numbers: Sequence[int]) -> bytes:
    starts = [number * PIECE_BYTES for number in numbers]
    return b"".join(mirror.get_range("model", start, PIECE_BYTES, len(DATA)) for start in starts)


@asynccontextmanager
async def mirroring(peer: Any, known: Sequence[PeerId] = (FRIEND,)) -> AsyncIterator[Mirror]:
    """Yield the trainer's first HTTP mirror; `peer` answers for all the known peers."""

    async def find_join_endpoints() -> Sequence[Contact]:
        contacts: list[Any] = [SimpleNamespace(peer=each) for each in known]
        return contacts

    async with DataMirror(RunId(bytes(32)), FOUNDER, {"model": len(DATA)}) as served:
        served.open(peer, find_join_endpoints)
        mirror = Mirror(f"{served.address}0", HostPolicy.trusting(served.address))
        yield mirror
        mirror.close()


async def test_next_parts_are_prefetched() -> None:
    peer = FarPeer()
    async with mirroring(peer) as mirror:
        assert await asyncio.to_thread(fetch_parts, mirror, range(PIECES)) == DATA
    assert sorted(peer.requested) == list(range(0, len(DATA), PIECE_BYTES)), "each once"
    assert peer.most_at_once > 3


async def test_failed_prefetch_is_requested_again() -> None:
    peer, given = FarPeer(), PIECES - 2
    peer.served_bytes = given * PIECE_BYTES
    async with mirroring(peer) as mirror:
        first = await asyncio.to_thread(fetch_parts, mirror, range(given))
        with pytest.raises(MirrorFailed):
            await asyncio.to_thread(fetch_parts, mirror, [given])
        peer.served_bytes = len(DATA)
        rest = await asyncio.to_thread(fetch_parts, mirror, range(given, PIECES))
    assert first + rest == DATA


class LoadingPeer:
    """A peer that is busy for far more requests than a download's retries."""

    def __init__(self) -> None:
        self._refusals = 30

    async def data(self, *_: object) -> bytes:
        self._refusals -= 1
        if self._refusals >= 0:
            raise Busy("this peer is still loading the model")
        return b"text"


async def download_from_loading(known: Sequence[PeerId]) -> bytes:
    async with mirroring(LoadingPeer(), known) as mirror:
        policy = HostPolicy.trusting(mirror.address)
        mirrors = Mirrors([mirror.address], policy, pause=lambda _: None, is_patient=True)
        return await asyncio.to_thread(mirrors.get_file, "manifest.txt", 4, lambda _: None)


@pytest.mark.slow
async def test_download_waits_for_a_loading_founder_and_for_no_other_peer() -> None:
    assert await download_from_loading([FRIEND, FOUNDER]) == b"text"
    with pytest.raises(Unavailable, match="no mirror could serve"):
        await download_from_loading([FRIEND])
