"""Byzantine members: Fetch services that corrupt, stall or crash."""

import asyncio
from collections.abc import AsyncIterator, Callable
from itertools import count

import grpc

from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.protocol import MEMBER_SERVICE
from psyche_p2p.net.bulk.server import Call, CallWrapper
from psyche_p2p.net.bulk.services import (
    BlobMethods,
    DescribeMethods,
    DescriptionSource,
    expand_ranges,
)
from psyche_p2p.wire import decode
from psyche_p2p.wire.requests import ChunkRequest
from tests.support.net.builders import MakeService

Trick = Callable[[int, bytes], AsyncIterator[bytes]]


class TrickyBlobs(BlobMethods):
    """Blob methods whose Fetch passes each chunk through a trick."""

    def __init__(self, reader: ChunkReader, trick: Trick) -> None:
        super().__init__(reader, lambda _: True)
        self._trick = trick

    async def fetch(self, call: Call, request: bytes) -> None:
        query = decode(ChunkRequest, request)
        blob = await self._open(query.blob_hash)
        for index in expand_ranges(query.ranges):
            async for data in self._trick(index, blob.read(index)):
                await call.send(data)


def serving(trick: Trick, described: DescriptionSource | None = None) -> MakeService:
    """Build a member service whose Fetch applies `trick`."""

    def make_service(wrapper: CallWrapper, reader: ChunkReader) -> grpc.GenericRpcHandler:
        blobs, run = TrickyBlobs(reader, trick), DescribeMethods(described)
        return grpc.method_handlers_generic_handler(
            MEMBER_SERVICE,
            {
                "Describe": wrapper.stream(run.describe),
                "Have": wrapper.unary(blobs.have),
                "Manifest": wrapper.unary(blobs.manifest),
                "Fetch": wrapper.stream(blobs.fetch),
            },
        )

    return make_service


def corrupts_chunk(chunk: int) -> Trick:
    """Flip one bit of one chunk."""

    async def trick(index: int, data: bytes) -> AsyncIterator[bytes]:
        yield bytes([data[0] ^ 1]) + data[1:] if index == chunk else data

    return trick


def sends_too_much_in(chunk: int, excess: int) -> Trick:
    """Append `excess` bytes to one chunk."""

    async def trick(index: int, data: bytes) -> AsyncIterator[bytes]:
        yield data + b"x" * excess if index == chunk else data

    return trick


def corrupts_after(honest: int) -> Trick:
    """Flip one bit of every chunk after the first `honest` ones."""
    sent = count()

    async def trick(_: int, data: bytes) -> AsyncIterator[bytes]:
        yield data if next(sent) < honest else bytes([data[0] ^ 1]) + data[1:]

    return trick


def hangs_after(honest: int, act: Callable[[], None] = lambda: None) -> Trick:
    """Call `act` and stall after sending `honest` chunks."""
    sent = count()

    async def trick(_: int, data: bytes) -> AsyncIterator[bytes]:
        if next(sent) >= honest:
            act()
            await asyncio.Event().wait()
        yield data

    return trick


def repeats(chunk: int) -> Trick:
    """Send one chunk twice, so that there is one message too many."""

    async def trick(index: int, data: bytes) -> AsyncIterator[bytes]:
        yield data
        if index == chunk:
            yield data

    return trick


def omits(chunk: int) -> Trick:
    """Omit one chunk."""

    async def trick(index: int, data: bytes) -> AsyncIterator[bytes]:
        if index != chunk:
            yield data

    return trick


def stalls_in(chunk: int) -> Trick:
    """Stall from one chunk on, keeping the connection open."""

    async def trick(index: int, data: bytes) -> AsyncIterator[bytes]:
        if index >= chunk:
            await asyncio.Event().wait()
        yield data

    return trick


def dies_in(chunk: int, kill: Callable[[], None]) -> Trick:
    """Crash instead of sending one chunk."""

    async def trick(index: int, data: bytes) -> AsyncIterator[bytes]:
        if index == chunk:
            kill()
            await asyncio.Event().wait()
        yield data

    return trick


def counts(sent: list[int]) -> Trick:
    """Serve honestly and record the chunks sent."""

    async def trick(index: int, data: bytes) -> AsyncIterator[bytes]:
        sent.append(index)
        yield data

    return trick


def counts_slowly(sent: list[int]) -> Trick:
    """Serve honestly at ten chunks a second, and record the chunks sent."""

    async def trick(index: int, data: bytes) -> AsyncIterator[bytes]:
        sent.append(index)
        await asyncio.sleep(0.1)
        yield data

    return trick


def waits_in(chunk: int, reached: asyncio.Event) -> Trick:
    """Serve honestly up to one chunk, then set `reached` and stall."""

    async def trick(index: int, data: bytes) -> AsyncIterator[bytes]:
        if index == chunk:
            reached.set()
            await asyncio.Event().wait()
        yield data

    return trick
