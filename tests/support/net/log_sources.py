"""Faulty Log services: forged blocks, gaps, excess blocks, stalls and crashes."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import replace

import grpc

from psyche_p2p.common.ids import Height
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.protocol import MEMBER_SERVICE
from psyche_p2p.net.bulk.server import Call, CallWrapper
from psyche_p2p.wire import DecidedBlock, decode, encode
from psyche_p2p.wire.requests import LogRequest
from tests.support.net.builders import MakeService

LogTrick = Callable[[Sequence[DecidedBlock], int], AsyncIterator[DecidedBlock]]
"""Maps the rest of the log and the requested count to the blocks that are sent."""


class BlockList:
    """A log in memory."""

    def __init__(self, decided: Sequence[DecidedBlock]) -> None:
        self._decided = decided

    def blocks(self, first: Height, count: int) -> Sequence[DecidedBlock]:
        return self._decided[first - 1 : first - 1 + count]

    def anchors(self, _first: Height) -> Iterator[bytes]:
        return iter(())


def serving_log(decided: Sequence[DecidedBlock], trick: LogTrick) -> MakeService:
    """Build a member service whose only method is this Log."""

    async def log(call: Call, request: bytes) -> None:
        query = decode(LogRequest, request)
        async for block in trick(decided[query.first_height - 1 :], query.count):
            await call.send(encode(block))

    def make_service(wrapper: CallWrapper, _: ChunkReader) -> grpc.GenericRpcHandler:
        return grpc.method_handlers_generic_handler(MEMBER_SERVICE, {"Log": wrapper.stream(log)})

    return make_service


def counts(heights: list[int]) -> LogTrick:
    """Serve honestly and record the heights sent."""

    async def trick(rest: Sequence[DecidedBlock], count: int) -> AsyncIterator[DecidedBlock]:
        for decided in rest[:count]:
            heights.append(int(decided.block.height))
            yield decided

    return trick


def forges_from(height: int) -> LogTrick:
    """Forge the first signature of each certificate from `height` on."""

    async def trick(rest: Sequence[DecidedBlock], count: int) -> AsyncIterator[DecidedBlock]:
        for decided in rest[:count]:
            yield _forged(decided) if decided.block.height >= height else decided

    return trick


def _forged(decided: DecidedBlock) -> DecidedBlock:
    first, second, *rest = decided.certificate.signatures
    swapped = (replace(first, signature=second.signature), second, *rest)
    return replace(decided, certificate=replace(decided.certificate, signatures=swapped))


def skips(*heights: int) -> LogTrick:
    """Omit the blocks at these heights."""

    async def trick(rest: Sequence[DecidedBlock], count: int) -> AsyncIterator[DecidedBlock]:
        for decided in [other for other in rest if other.block.height not in heights][:count]:
            yield decided

    return trick


def exceeds_by(more: int) -> LogTrick:
    """Send more blocks than requested."""

    async def trick(rest: Sequence[DecidedBlock], count: int) -> AsyncIterator[DecidedBlock]:
        for decided in rest[: count + more]:
            yield decided

    return trick


def stalls_at(height: int) -> LogTrick:
    """Stall at `height`, keeping the connection open."""

    async def trick(rest: Sequence[DecidedBlock], count: int) -> AsyncIterator[DecidedBlock]:
        for decided in rest[:count]:
            if decided.block.height >= height:
                await asyncio.Event().wait()
            yield decided

    return trick


def dies_at(height: int, kill: Callable[[], None]) -> LogTrick:
    """Crash instead of sending the block at `height`."""

    async def trick(rest: Sequence[DecidedBlock], count: int) -> AsyncIterator[DecidedBlock]:
        for decided in rest[:count]:
            if decided.block.height == height:
                kill()
                await asyncio.Event().wait()
            yield decided

    return trick
