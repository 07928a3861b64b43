"""Byte streams on Unix sockets, and the interface through which the bulk plane gets them.

A stream has no buffer of its own, so a reader that stalls exerts backpressure on the writer.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Protocol

from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.log import get_logger
from psyche_p2p.net.limits import CallLimits
from psyche_p2p.net.tasks import Watchdog, cancel_all, spawn
from psyche_p2p.wire import decode, encode, encode_frame, max_encoded_bytes
from psyche_p2p.wire.framing import read_frame
from psyche_p2p.wire.requests import Service

ANSWER_TIMEOUT_S = 10.0
STREAM_ERRORS = (PsycheError, OSError, asyncio.TimeoutError)
"""The ways in which a stream, or the peer at its other end, can fail."""
READ_BYTES = 128 << 10
_READS_PER_TURN = 8
"""The most reads in one turn of the event loop. A turn costs more CPU time than a small read."""
_IDLE_S = 330.0
"""The seconds without traffic after which a splice ends.

This is longer than the 300 s after which gRPC itself closes an idle connection of members.
"""
_BACKLOG = 1024
_ACCEPT_RETRY_S = 0.1
_log = get_logger(__name__)


class Stream:
    """A bidirectional byte stream without half-close, which the libp2p daemon lacks."""

    def __init__(self, connection: socket.socket, source: str = "") -> None:
        connection.settimeout(0)  # non-blocking
        self._socket = connection
        self._reads = 0
        self.source = source
        """The rate-limit key of the other end, derived from its network address."""

    async def read(self, max_bytes: int = READ_BYTES) -> bytes:
        """Return the next bytes; empty once the stream has ended or broken."""
        # A read returns at once if bytes are waiting, so a busy stream would monopolize the loop.
        self._reads += 1
        if self._reads % _READS_PER_TURN == 0:
            await asyncio.sleep(0)
        try:
            return await asyncio.get_running_loop().sock_recv(self._socket, max_bytes)
        except OSError:
            return b""

    async def write(self, data: bytes) -> None:
        """Write all bytes; raise OSError if the stream is closed."""
        await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def read_exactly(self, size_bytes: int) -> bytes:
        """Read this many bytes; raise OSError if the stream ends first."""
        data = bytearray()  # appending to `bytes` would take quadratic time
        while len(data) < size_bytes:
            if not (more := await self.read(size_bytes - len(data))):
                raise ConnectionResetError("the stream was closed")
            data += more
        return bytes(data)

    async def send(self, message: object) -> None:
        """Write one length-prefixed message."""
        await self.write(encode_frame(encode(message)))

    async def receive[MessageT](self, message_type: type[MessageT]) -> MessageT:
        """Read one length-prefixed message, within `ANSWER_TIMEOUT_S`."""
        with Watchdog(ANSWER_TIMEOUT_S):
            frame = await read_frame(self.read_exactly, max_encoded_bytes(message_type))
        return decode(message_type, frame)

    async def linger(self, timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        """Wait for the other end to close first: the daemon drops a closed stream's unsent data."""
        with suppress(asyncio.TimeoutError), Watchdog(timeout_s):
            while await self.read():
                pass

    def abort(self) -> None:
        """End the stream from outside the task that reads it."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._socket.close()


Handler = Callable[[Stream], Awaitable[None]]


class Transport(Protocol):
    """Streams to and from the services of other peers; all that gRPC needs of the network."""

    @property
    def folder(self) -> Path:
        """A directory for Unix sockets, which no other user can enter."""

    async def open(self, peer: PeerId, service: Service) -> Stream:
        """Open a stream to a peer's service; raise one of `STREAM_ERRORS` if there is no path."""

    def serve(self, service: Service, handler: Handler, limits: CallLimits) -> None:
        """Pass the service's incoming streams to `handler`, and close those beyond `limits`."""

    def suspect(self, peer: PeerId) -> None:
        """Report that a call to a peer broke or stalled, which a hub may have caused."""


def connect_unix(path: Path, own_name: Path | None = None) -> socket.socket:
    """Connect to a Unix socket; the server sees `own_name` as the caller's address."""
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(0)  # non-blocking
        if own_name is not None:
            connection.bind(str(own_name))
            own_name.unlink()  # the socket keeps the name, and the next one can take it too
        connection.connect(str(path))
    except OSError:
        connection.close()
        raise
    return connection


class UnixListener:
    """A Unix socket that handles each connection in a task of its own, until it is closed."""

    def __init__(
        self, path: Path, handle: Callable[[socket.socket], Coroutine[Any, Any, None]]
    ) -> None:
        self.path = path
        self._handle = handle
        self._tasks: set[asyncio.Task[None]] = set()

    def listen(self) -> None:
        """Start accepting connections."""
        listener = socket.create_server(str(self.path), family=socket.AF_UNIX, backlog=_BACKLOG)
        listener.settimeout(0)  # non-blocking
        self._spawn(self._accept(listener), listener)

    async def close(self) -> None:
        """Stop listening and close all connections."""
        await cancel_all(self._tasks)
        self.path.unlink(missing_ok=True)

    def _spawn(self, work: Coroutine[Any, Any, None], owned: socket.socket) -> None:
        task = spawn(self._tasks, work)
        task.add_done_callback(lambda _: owned.close())  # also if it is cancelled before it starts

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        is_readable = asyncio.Event()
        loop.add_reader(listener, is_readable.set)  # a cancelled `sock_accept` leaks a connection
        try:
            while True:
                await is_readable.wait()
                is_readable.clear()
                try:
                    connection, _ = listener.accept()
                except BlockingIOError:
                    continue
                except OSError as error:  # e.g. too many open files, which is transient
                    _log.warning("a stream cannot be accepted", cause=str(error))
                    await asyncio.sleep(_ACCEPT_RETRY_S)
                else:
                    self._spawn(self._handle(connection), connection)
        finally:
            loop.remove_reader(listener)


async def splice(
    first: Stream, second: Stream, throttle: Callable[[int], float] = lambda _: 0.0
) -> None:
    """Forward both directions until one stream ends or both are idle, then close `second`.

    `throttle` maps a number of received bytes to the delay in seconds before they are forwarded.
    """

    async def forward(source: Stream, target: Stream, idle: Watchdog) -> bool:
        """Return True if the source ended, and False if the target did."""
        while data := await source.read():
            idle.reset()
            wait_s = throttle(len(data))
            if wait_s > 0:
                await asyncio.sleep(wait_s)
            try:
                await target.write(data)
            except OSError:
                return False  # the other direction still delivers the target's last bytes
        return True

    with closing(second), suppress(asyncio.TimeoutError), Watchdog(_IDLE_S) as idle:
        directions = [
            asyncio.create_task(forward(first, second, idle)),
            asyncio.create_task(forward(second, first, idle)),
        ]
        try:
            done, rest = await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
            if rest:
                has_source_ended = done.pop().result()
                if not has_source_ended:
                    await asyncio.wait(rest)
        finally:
            await cancel_all(directions)
