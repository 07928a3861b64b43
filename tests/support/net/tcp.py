"""A transport over plain TCP, so that tests of the bulk plane need no libp2p daemon.

Both ends still splice gRPC's Unix sockets to streams, as in a peer. Stream limits are the real
transport's to enforce, and are tested with it.
"""

import asyncio
import atexit
import os
import shutil
import socket
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Self

from psyche_p2p.common.clock import SYSTEM_ENTROPY
from psyche_p2p.common.ids import PeerId
from psyche_p2p.crypto.certificate import TlsCertificate
from psyche_p2p.net.bulk.client import BulkClient, CallTimeouts, Contact
from psyche_p2p.net.bulk.rpc import ChannelPool
from psyche_p2p.net.limits import CallLimits, source_key
from psyche_p2p.net.streams.stream import STREAM_ERRORS, Handler, Stream, UnixListener
from psyche_p2p.wire.requests import JoinerPass, Service

_FOLDER_VARIABLE = "PSYCHE_TEST_SOCKETS"


def socket_folder() -> Path:
    """Return a directory with a short path, which child processes share: tests kill those."""
    if _FOLDER_VARIABLE not in os.environ:
        os.environ[_FOLDER_VARIABLE] = folder = tempfile.mkdtemp(prefix="sockets-", dir="/tmp")
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return Path(os.environ[_FOLDER_VARIABLE])


@dataclass(frozen=True, slots=True)
class TcpContact(Contact):
    """A peer at `host:port`."""

    address: str


class TcpTransport:
    """Serves each service on a loopback port of its own, inside `async with`."""

    def __init__(self) -> None:
        self.folder = socket_folder()
        self.ports: dict[Service, int] = {}
        self._listeners: list[UnixListener] = []

    async def open(self, peer: PeerId, service: Service) -> Stream:
        raise ConnectionRefusedError("only a TcpClient knows the peer's port")

    def serve(self, service: Service, handler: Handler, limits: CallLimits) -> None:
        listening = socket.create_server(("127.0.0.1", 0), backlog=4096)
        listening.setblocking(False)
        self.ports[service] = listening.getsockname()[1]
        listener = UnixListener(self.folder / "unused", partial(_handle, handler))
        listener._spawn(listener._accept(listening), listening)
        self._listeners.append(listener)

    def suspect(self, peer: PeerId) -> None:
        """Do nothing: there is no hub."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for listener in self._listeners:
            await listener.close()


async def _handle(handler: Handler, connection: socket.socket) -> None:
    with suppress(*STREAM_ERRORS):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await handler(Stream(connection, source_key(connection.getpeername()[0])))


class TcpClient(BulkClient):
    """A bulk client for `TcpContact`s."""

    def __init__(
        self,
        own: TlsCertificate | None,
        timeouts: CallTimeouts,
        make_pass: Callable[[PeerId], JoinerPass] | None = None,
        source: str = "127.0.0.1",
    ) -> None:
        super().__init__(_TcpChannels(own, source), timeouts, SYSTEM_ENTROPY, make_pass)


class _TcpChannels(ChannelPool):
    def __init__(self, own: TlsCertificate | None, source: str) -> None:
        super().__init__(own, TcpTransport())
        self._source = source

    async def _open_stream(self, contact: Contact) -> Stream:
        assert isinstance(contact, TcpContact)
        host, _, port = contact.address.rpartition(":")
        with ExitStack() as undo:
            connection = undo.enter_context(socket.socket())
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.bind((self._source, 0))
            stream = Stream(connection)
            await asyncio.get_running_loop().sock_connect(connection, (host, int(port)))
            undo.pop_all()
        return stream
