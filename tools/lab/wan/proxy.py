"""A TCP proxy that delays and slows connections, for tests that need no root.

It shapes each direction of each connection on its own and cannot lose packets, because TCP never
shows it any. Its memory is bounded: it stops reading while as much is on its way as the link holds.

    async with TcpProxy("127.0.0.1", 4001, PathProfile(delay_ms=25)) as proxy:
        reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
"""

import asyncio
import contextlib
import socket
import struct
from collections import deque
from typing import Self

from lab.wan.links import BYTES_PER_MBIT, Link, PathProfile

_READ_BYTES = 16 << 10
_LEAST_IN_FLIGHT_BYTES = 64 << 10
_MOST_IN_FLIGHT_BYTES = 16 << 20
_UNLIMITED_QUEUE_MS = 1e9


class TcpProxy:
    """A proxy on a loopback port that forwards each connection with delay and a rate limit."""

    def __init__(self, target_host: str, target_port: int, profile: PathProfile) -> None:
        self._target = (target_host, target_port)
        self._profile = profile
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()
        self.forwarded_bytes = 0
        """In both directions, over all connections."""

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0, limit=_READ_BYTES)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._server is not None:
            self._server.close()
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    @property
    def port(self) -> int:
        """The listening port."""
        assert self._server is not None, "the proxy has not been started"
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        writers = [writer]
        try:
            far_reader, far_writer = await asyncio.open_connection(*self._target, limit=_READ_BYTES)
            writers.append(far_writer)
            await self._carry_both_ways(reader, writer, far_reader, far_writer)
        except ConnectionError, asyncio.CancelledError:
            for each in writers:
                _reset(each)
        finally:
            for each in writers:
                each.close()
            self._connections.discard(task)

    async def _carry_both_ways(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        far_reader: asyncio.StreamReader,
        far_writer: asyncio.StreamWriter,
    ) -> None:
        ways = (
            asyncio.ensure_future(self._carry(reader, far_writer, self._profile.up_mbit)),
            asyncio.ensure_future(self._carry(far_reader, writer, self._profile.down_mbit)),
        )
        try:
            await asyncio.gather(*ways)
        finally:
            for way in ways:
                way.cancel()
            await asyncio.gather(*ways, return_exceptions=True)

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, rate_mbit: float | None
    ) -> None:
        way = _Direction(self._profile.delay_ms / 1000, rate_mbit)
        arriving = asyncio.ensure_future(self._deliver(way, writer))
        try:
            while data := await reader.read(_READ_BYTES):
                await way.put(data)
            await way.put(b"")
            await arriving
        finally:
            arriving.cancel()
            with contextlib.suppress(asyncio.CancelledError, ConnectionError):
                await arriving

    async def _deliver(self, way: _Direction, writer: asyncio.StreamWriter) -> None:
        while data := await way.get():
            self.forwarded_bytes += len(data)
            writer.write(data)
            await writer.drain()
        if writer.can_write_eof():
            writer.write_eof()


def _reset(writer: asyncio.StreamWriter) -> None:
    """Close so that the other side gets a reset and not an orderly end."""
    connection = writer.get_extra_info("socket")
    if connection is not None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


class _Direction:
    """One direction of a connection: a bounded queue with a rate limit and a delay."""

    def __init__(self, delay_s: float, rate_mbit: float | None) -> None:
        self._link = Link(rate_mbit, _UNLIMITED_QUEUE_MS)
        self._delay_s = delay_s
        held_bytes = int((rate_mbit or 1e6) * BYTES_PER_MBIT * (delay_s + 0.1))
        self._most_bytes = min(max(held_bytes, _LEAST_IN_FLIGHT_BYTES), _MOST_IN_FLIGHT_BYTES)
        self._blocks: deque[tuple[float, bytes]] = deque()
        self._bytes = 0
        self._changed = asyncio.Event()

    async def put(self, data: bytes) -> None:
        """Accept a block (an empty one is the end) once there is room."""
        while self._bytes > self._most_bytes:
            await self._wait()
        now_s = asyncio.get_running_loop().time()
        left_s = self._link.pass_through(len(data), now_s)
        assert left_s is not None, "this link's queue has no end"
        self._blocks.append((left_s + self._delay_s, data))
        self._bytes += len(data)
        self._changed.set()

    async def get(self) -> bytes:
        """Wait for the next block's arrival time and return it."""
        while not self._blocks:
            await self._wait()
        at_s, data = self._blocks.popleft()
        await asyncio.sleep(at_s - asyncio.get_running_loop().time())
        self._bytes -= len(data)
        self._changed.set()
        return data

    async def _wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()
