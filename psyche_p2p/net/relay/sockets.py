"""Non-blocking TCP sockets for asyncio, and bidirectional splicing between two of them.

There is one buffer per direction and no stream object in between, so memory use has a fixed bound.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from psyche_p2p.errors import ResourceError, Unavailable, WireCode, WireError
from psyche_p2p.log import get_logger
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.net.transport.relay_address import join_host_port
from psyche_p2p.wire.framing import read_frame

BUFFER_BYTES = 256 << 10
_KEEPALIVE_IDLE_S = 30
_KEEPALIVE_PROBES = 3
_BACKLOG = 512
_ACCEPT_RETRY_S = 0.1
_NAME_LOOKUPS = ThreadPoolExecutor(4, "name-lookup")
"""Separate pool: untrusted peers choose the host names, and a lookup cannot be cancelled."""
_log = get_logger(__name__)
Throttle = Callable[[int], float]
"""Maps a number of received bytes to the delay in seconds before they are forwarded."""


def listen_tcp(host: str, port: int) -> socket.socket:
    """Open a listening socket; raise a ResourceError that names the port on failure."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family, backlog=_BACKLOG)
    except (OSError, OverflowError) as error:
        reason = _reason(error)
        cause = f"cannot listen on {join_host_port(host, port)}: {reason}"
        raise ResourceError(cause, "choose another port, or 0 for any free one") from error
    listener.setblocking(False)
    return listener


async def accept_tcp(listener: socket.socket) -> tuple[socket.socket, str]:
    """Accept the next connection, and return it with the remote host."""
    while True:
        try:
            connection, address = await asyncio.get_running_loop().sock_accept(listener)
        except OSError as error:  # e.g. too many open files, which is transient
            _log.warning("a connection cannot be accepted", cause=str(error))
            await asyncio.sleep(_ACCEPT_RETRY_S)
            continue
        return connection, address[0]


async def connect_tcp(host: str, port: int, timeout_s: float) -> socket.socket:
    """Open a connection; raise Unavailable on failure or timeout."""
    try:
        return await asyncio.wait_for(_connect_any(host, port), timeout_s)
    except asyncio.TimeoutError as error:
        cause = f"{join_host_port(host, port)} does not answer within {timeout_s:g} s"
        raise Unavailable(cause) from error
    except (OSError, UnicodeError) as error:
        cause = f"cannot connect to {join_host_port(host, port)}: {_reason(error)}"
        raise Unavailable(cause) from error


def prepare(connection: socket.socket) -> None:
    """Make a socket non-blocking, with TCP_NODELAY and a two-minute keepalive timeout."""
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", _KEEPALIVE_IDLE_S),
        ("TCP_KEEPINTVL", _KEEPALIVE_IDLE_S),
        ("TCP_KEEPCNT", _KEEPALIVE_PROBES),
    ):
        if hasattr(socket, name):  # platform-dependent
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


async def receive_frame(connection: socket.socket, max_bytes: int) -> bytes:
    """Read exactly one frame; raise WireError if it is oversized or truncated."""
    return await read_frame(partial(_receive_exactly, connection), max_bytes)


async def splice(first: socket.socket, second: socket.socket, throttle: Throttle) -> None:
    """Forward both directions until both reach EOF; raise OSError if a connection breaks.

    A side that does not read exerts backpressure: only the two buffers are ever queued.
    """
    ways = [
        asyncio.ensure_future(_carry(first, second, throttle)),
        asyncio.ensure_future(_carry(second, first, throttle)),
    ]
    try:
        await asyncio.gather(*ways)
    finally:
        await cancel_all(ways)


async def _carry(source: socket.socket, target: socket.socket, throttle: Throttle) -> None:
    loop = asyncio.get_running_loop()
    buffer = bytearray(BUFFER_BYTES)
    view = memoryview(buffer)
    while size_bytes := await loop.sock_recv_into(source, buffer):
        wait_s = throttle(size_bytes)
        if wait_s > 0:
            await asyncio.sleep(wait_s)
        await loop.sock_sendall(target, view[:size_bytes])
    with suppress(OSError):  # the other side may have gone first
        target.shutdown(socket.SHUT_WR)


async def _receive_exactly(connection: socket.socket, size_bytes: int) -> bytes:
    loop, received = asyncio.get_running_loop(), bytearray()
    while len(received) < size_bytes:
        data = await loop.sock_recv(connection, size_bytes - len(received))
        if not data:
            raise WireError(WireCode.MALFORMED, "the connection ends inside a frame")
        received += data
    return bytes(received)


async def _connect_any(host: str, port: int) -> socket.socket:
    """Connect to the first of the host's addresses that accepts."""
    loop = asyncio.get_running_loop()
    look_up = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
    try:
        addresses = look_up(flags=socket.AI_NUMERICHOST)
    except socket.gaierror:  # it is a name
        addresses = await loop.run_in_executor(_NAME_LOOKUPS, look_up)
    last_error: OSError | None = None
    for family, kind, protocol, _, address in addresses:
        connection = socket.socket(family, kind, protocol)
        try:
            prepare(connection)
            await loop.sock_connect(connection, address)
            return connection
        except OSError as error:
            connection.close()
            last_error = error
        except asyncio.CancelledError:
            connection.close()
            raise
    raise last_error or OSError("the name has no address")


def _reason(error: Exception) -> str:
    code = error.errno if isinstance(error, OSError) else None
    return os.strerror(code) if code is not None and code > 0 else str(error)
