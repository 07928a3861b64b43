"""What the trainer fetches through its node: in parts, several of them on their way."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest

from psyche_p2p.data.hosts import HostPolicy
from psyche_p2p.data.http import Mirror, MirrorFailed
from psyche_p2p.data.serving import PIECE_BYTES
from psyche_p2p.errors import Unavailable
from psyche_p2p.ids import RunId
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.node.network.data_mirror import DataMirror

PIECES = 12
DATA = b"".join(bytes([number]) * PIECE_BYTES for number in range(PIECES))
WAY_S = 0.05


class FarPeer:
    """Gives a part of the file after a while, as many at a time as it is asked for."""

    def __init__(self) -> None:
        self.asked: list[int] = []
        self.most_at_once = 0
        self.gives = len(DATA)
        """So many bytes of the file; it refuses what is behind them."""
        self._asking = 0

    async def data(self, _contact: Contact, _run: RunId, _name: str, start: int) -> bytes:
        self.asked.append(start)
        self._asking += 1
        self.most_at_once = max(self.most_at_once, self._asking)
        await asyncio.sleep(WAY_S)
        self._asking -= 1
        if start >= self.gives:
            raise Unavailable("it is busy")
        return DATA[start : start + PIECE_BYTES]


def fetch_parts(mirror: Mirror, numbers: Sequence[int]) -> bytes:
    starts = [number * PIECE_BYTES for number in numbers]
    return b"".join(mirror.get_range("model", one, PIECE_BYTES, len(DATA)) for one in starts)


@asynccontextmanager
async def mirroring(peer: Any) -> AsyncIterator[Mirror]:
    """What the trainer asks of this peer, the only one that there is."""

    async def find_join_endpoints() -> Sequence[Contact]:
        door: Any = "the only one"
        return [door]

    async with DataMirror(RunId(bytes(32)), {"model": len(DATA)}) as served:
        served.open(peer, find_join_endpoints)
        mirror = Mirror(f"{served.address}0", HostPolicy.trusting(served.address))
        yield mirror
        mirror.close()


async def test_the_next_parts_of_a_model_are_on_their_way_while_one_is_written() -> None:
    peer = FarPeer()
    async with mirroring(peer) as mirror:
        assert await asyncio.to_thread(fetch_parts, mirror, range(PIECES)) == DATA
    assert sorted(peer.asked) == list(range(0, len(DATA), PIECE_BYTES)), "each once"
    assert peer.most_at_once > 3


async def test_what_was_refused_ahead_of_time_is_asked_for_again() -> None:
    peer, given = FarPeer(), PIECES - 2
    peer.gives = given * PIECE_BYTES
    async with mirroring(peer) as mirror:
        first = await asyncio.to_thread(fetch_parts, mirror, range(given))
        with pytest.raises(MirrorFailed):
            await asyncio.to_thread(fetch_parts, mirror, [given])
        peer.gives = len(DATA)
        rest = await asyncio.to_thread(fetch_parts, mirror, range(given, PIECES))
    assert first + rest == DATA
