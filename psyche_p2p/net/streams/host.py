"""The libp2p daemon's streams: dialing, opening, and admission of incoming ones."""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from psyche_p2p.common.errors import ConfigError, PsycheError, Unavailable
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.net.libp2p.control import CONNECT_TIMEOUT_S, MAX_FRAME_BYTES
from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, decode_multiaddr, encode_unix_address
from psyche_p2p.net.limits import CallLimiter, TokenBucket, source_key
from psyche_p2p.net.streams.stream import (
    READ_BYTES,
    STREAM_ERRORS,
    Stream,
    UnixListener,
    connect_unix,
)
from psyche_p2p.net.tasks import Watchdog, cancel_all
from psyche_p2p.wire import control, encode_frame
from psyche_p2p.wire.framing import read_frame

_LAN_HEAD_START_S = 0.25
"""The seconds for which LAN addresses are dialed alone, before the next group is tried too."""
_QUIC_HEAD_START_S = 2.0
"""The seconds for which QUIC is dialed, before public TCP addresses are tried too."""
_WARNINGS_PER_S = 0.1
_REGISTER_TIMEOUT_S = 120.0
_DELIVERY_BYTES = 64 << 10
"""So many bytes on one stream show that a peer is at work. Its daemon answers pings without it."""
_log = get_logger(__name__)


class PeerStream(Stream):
    """A stream on the libp2p connection with `peer`, whose address is `remote`."""

    def __init__(
        self, connection: socket.socket, info: control.StreamInfo, host: StreamHost
    ) -> None:
        try:
            self.remote = decode_multiaddr(info.address)
        except ValueError as error:
            raise Unavailable(f"a stream on an unsupported transport: {error}") from error
        super().__init__(connection, source_key(self.remote.host))
        self.peer = info.peer
        self._host = host
        self._unreported_bytes = 0

    async def read(self, max_bytes: int = READ_BYTES) -> bytes:
        data = await super().read(max_bytes)
        if data:
            self._host.heard.add((self.peer, self.remote))
            self._host.received_bytes += len(data)
            self._unreported_bytes += len(data)
        if self._unreported_bytes >= _DELIVERY_BYTES:
            self._unreported_bytes = 0
            self._host.on_delivery(self.peer)
        return data

    async def write(self, data: bytes) -> None:
        await super().write(data)
        self._host.sent_bytes += len(data)


class StreamHost:
    """This peer's end of all libp2p streams; `run` receives the incoming ones."""

    def __init__(self, daemon: Daemon) -> None:
        self.daemon = daemon
        self.members: frozenset[PeerId] = frozenset()
        """The run's established members, each with limits of its own.

        These are participants that have voting rights or accepted work. All other callers are
        *strangers*, which share limits by address.
        """
        self.connections: dict[PeerId, Multiaddr] = {}
        """The remote address of each connected peer, as of the last `refresh`."""
        self.heard: set[tuple[PeerId, Multiaddr]] = set()
        """The connections that delivered bytes since this set was cleared."""
        self.on_delivery: Callable[[PeerId], None] = lambda _peer: None
        """Called again and again while a directly connected peer sends data, also as a hub."""
        self.sent_bytes = 0
        """The bytes written to all streams. Packet headers and DHT calls are not counted."""
        self.received_bytes = 0
        self._handlers: dict[str, tuple[Callable[[PeerStream], Awaitable[None]], CallLimiter]] = {}
        self._warnings = TokenBucket(_WARNINGS_PER_S, 1)

    def handle(
        self, protocol: str, handler: Callable[[PeerStream], Awaitable[None]], limiter: CallLimiter
    ) -> None:
        """Set the handler of a protocol that `run` is given."""
        self._handlers[protocol] = handler, limiter

    async def run(self, protocols: Sequence[str]) -> None:
        """Receive the streams of these protocols from each generation of the daemon."""
        listener = UnixListener(self.daemon.folder / "streams", self._on_connection)
        request = control.stream_handler_request(encode_unix_address(listener.path), protocols)
        listener.listen()
        try:
            generation = -1
            while True:
                generation = await self.daemon.running(generation)
                with suppress(Unavailable):  # the daemon died, or hangs and will be replaced
                    await self.daemon.control.ask(request, _REGISTER_TIMEOUT_S)
        finally:
            await listener.close()

    async def refresh(self) -> dict[PeerId, Multiaddr]:
        """Update and return `connections`."""
        self.connections = await self.daemon.control.connections()
        return self.connections

    async def dial(
        self, peer: PeerId, addresses: Sequence[Multiaddr], timeout_s: int = CONNECT_TIMEOUT_S
    ) -> None:
        """Connect to a peer, starting one group of `rank_addresses` after the other.

        Raises:
            Unavailable: No address answers.
            ConfigError: Another peer answers at every address.
        """
        connect = self.daemon.control.connect
        dials: list[asyncio.Task[None]] = []
        try:
            for group, head_start_s in rank_addresses(addresses):
                dials.append(asyncio.create_task(connect(peer, group, timeout_s)))
                await asyncio.wait(dials[-1:], timeout=head_start_s)
                if any(dial.done() and dial.exception() is None for dial in dials):
                    break
            # The daemon's answer to the last dial also covers the addresses of the earlier groups.
            if dials:
                await asyncio.wait(dials[-1:])
            if peer in await self.refresh():
                return
            results = await asyncio.gather(*reversed(dials), return_exceptions=True)
        finally:
            await cancel_all(dials)
        # Report the latest dial's failure. A ConfigError makes callers give up, so it is raised
        # only if no dial failed for a reason that may pass.
        failures = [result for result in results if isinstance(result, PsycheError)]
        unknown = Unavailable(f"peer {short_id(peer)} is not connected at any known address")
        raise min(failures, key=lambda error: isinstance(error, ConfigError), default=unknown)

    async def open(self, peer: PeerId, protocol: str) -> PeerStream:
        """Open a stream to a connected peer; raise one of `STREAM_ERRORS` on failure."""
        request = control.stream_open_request(peer, protocol, CONNECT_TIMEOUT_S)
        connection = connect_unix(self.daemon.control.path)
        with ExitStack() as undo, Watchdog(2 * CONNECT_TIMEOUT_S):
            undo.callback(connection.close)
            daemon = Stream(connection)
            await daemon.write(encode_frame(request))
            answer = control.decode_response(await read_frame(daemon.read_exactly, MAX_FRAME_BYTES))
            if answer.stream is None:
                raise Unavailable(f"no stream to peer {short_id(peer)}: {answer.error}"[:300])
            # After the daemon's answer, this same connection carries the stream's bytes.
            stream = PeerStream(connection, answer.stream, self)
            undo.pop_all()
        return stream

    @contextmanager
    def admitting(self, limiter: CallLimiter, source: str, peer: PeerId | None) -> Iterator[None]:
        """Hold one of the limiter's slots for a stream; raise Unavailable if none is free."""
        now = asyncio.get_running_loop().time()
        is_stranger = peer not in self.members
        with ExitStack() as slot:
            try:
                slot.enter_context(
                    limiter.enter(self.key_of(source, peer), now, is_stranger=is_stranger)
                )
            except Unavailable as error:
                if self._warnings.try_take(1, now):
                    _log.warning("refusing streams over a limit", source=source, cause=error.cause)
                raise
            yield

    def key_of(self, source: str, peer: PeerId | None) -> str:
        """Return a caller's rate-limit key: a member's id, or else its address."""
        return peer if peer is not None and peer in self.members else source

    async def _on_connection(self, connection: socket.socket) -> None:
        """Serve an incoming stream. The daemon opens a connection for each, and names it first."""
        try:
            header = await read_frame(Stream(connection).read_exactly, MAX_FRAME_BYTES)
            info = control.decode_stream_info(header)
            if info.protocol in self._handlers:
                handler, limiter = self._handlers[info.protocol]
                stream = PeerStream(connection, info, self)
                with self.admitting(limiter, stream.source, stream.peer):
                    await handler(stream)
        except STREAM_ERRORS as error:
            _log.debug("an incoming stream failed", cause=str(error))


def rank_addresses(addresses: Sequence[Multiaddr]) -> list[tuple[list[Multiaddr], float]]:
    """Group addresses in dialing order, each group with its head start over the next.

    On a LAN, TCP comes first: it costs far less CPU than QUIC. Across the internet QUIC does, on
    the same port number, so that the dialed peer sees the NAT's UDP mapping for hole punching.
    """
    tcp = [address for address in addresses if not address.is_quic]
    public = [address for address in tcp if address.is_public]
    quic = [address.as_quic for address in addresses if address.is_quic or address.is_public]
    lan = [address for address in tcp if not address.is_public]
    groups = ((lan, _LAN_HEAD_START_S), (quic, _QUIC_HEAD_START_S), (public, 0.0))
    return [(group, head_start_s) for group, head_start_s in groups if group]
