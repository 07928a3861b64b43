"""The data mirror's read-ahead."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import RunId
from psyche_p2p.data.hosts import HostPolicy
from psyche_p2p.data.http import Mirror, MirrorFailed
from psyche_p2p.data.serving import PIECE_BYTES
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.node.endpoints.data_mirror import DataMirror

PIECES = 12
DATA = b"".join(bytes([number]) * PIECE_BYTES for number in range(PIECES))
LATENCY_S = 0.05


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
async def mirroring(peer: Any) -> AsyncIterator[Mirror]:
    """Yield the trainer's HTTP mirror for this single peer."""

    async def find_join_endpoints() -> Sequence[Contact]:
        contact: Any = "the only one"
        return [contact]

    async with DataMirror(RunId(bytes(32)), {"model": len(DATA)}) as served:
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
