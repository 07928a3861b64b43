"""The TCP proxy: bytes arrive whole and late, and memory is bounded."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
from lab.wan.links import PathProfile
from lab.wan.proxy import TcpProxy

from tests.support.echo import echo

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@asynccontextmanager
async def proxied(profile: PathProfile, handler: Handler = echo) -> AsyncIterator[TcpProxy]:
    server = await asyncio.start_server(handler, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with TcpProxy("127.0.0.1", port, profile) as proxy:
        yield proxy
    server.close()


async def round_trip(proxy: TcpProxy, data: bytes) -> tuple[bytes, float]:
    reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
    began_s = asyncio.get_running_loop().time()
    writer.write(data)
    writer.write_eof()
    echoed = await reader.read(-1)
    writer.close()
    return echoed, asyncio.get_running_loop().time() - began_s


async def test_bytes_arrive_whole_and_not_before_their_time() -> None:
    async with proxied(PathProfile(delay_ms=40)) as proxy:
        data = random.Random(1).randbytes(300_000)
        echoed, took_s = await round_trip(proxy, data)
        assert echoed == data
        assert took_s >= 0.08
        assert proxy.forwarded_bytes == 600_000


async def test_the_rate_is_a_ceiling() -> None:
    async with proxied(PathProfile(up_mbit=8)) as proxy:
        _, took_s = await round_trip(proxy, bytes(300_000))
        assert took_s >= 0.29


@pytest.mark.slow
async def test_a_reader_that_does_not_read_stops_the_writer() -> None:
    opened = asyncio.Event()

    async def never_read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        opened.set()
        await asyncio.Event().wait()

    async with proxied(PathProfile(up_mbit=1), never_read) as proxy:
        _, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
        await opened.wait()
        writer.write(bytes(64 << 20))
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(writer.drain(), 0.5)
        assert proxy.forwarded_bytes < 1 << 20
        writer.transport.abort()


async def test_a_target_that_is_not_there_resets_the_caller() -> None:
    unused = await asyncio.start_server(echo, "127.0.0.1", 0)
    port = unused.sockets[0].getsockname()[1]
    unused.close()
    await unused.wait_closed()
    async with TcpProxy("127.0.0.1", port, PathProfile()) as proxy:
        with pytest.raises(ConnectionError):
            await round_trip(proxy, b"x")
