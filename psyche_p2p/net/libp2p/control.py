"""Client of the libp2p daemon's control socket.

Each request has its own connection, so all requests fail immediately when the daemon dies.
hivemind's client shares one connection and would wait forever.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path

from psyche_p2p.common.errors import ConfigError, Unavailable
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, decode_multiaddr
from psyche_p2p.wire import control
from psyche_p2p.wire.framing import encode_frame, read_frame

MAX_FRAME_BYTES = 4 << 20
"""The size limit of a message on the control socket, which is the daemon's own limit."""
CALL_TIMEOUT_S = 10.0
CONNECT_TIMEOUT_S = 10
# Parts of go-libp2p's error texts, with a plainer wording. The daemon sends no error codes.
_DIAL_FAILURES = {
    "dial to self attempted": "that is this peer itself",
    "connection refused": "connection refused",
    "i/o timeout": "no answer",
    "deadline exceeded": "no answer",
    "network is unreachable": "this machine has no route to it (IPv4 only, or IPv6 only?)",
    "no route to host": "this machine has no route to it",
    "no such host": "unknown host name",
    "no good addresses": "no address that this machine could dial",
    "no addresses": "no address is known",
    "dial backoff": "it could not be reached a moment ago",
}


class ControlSocket:
    """The daemon's request API. Methods raise Unavailable unless documented otherwise."""

    def __init__(self, path: Path, on_dns_name: Callable[[], None]) -> None:
        """`on_dns_name` is called whenever the daemon is asked to dial a DNS name."""
        self.path = path
        self._on_dns_name = on_dns_name

    async def ask(
        self, request: bytes, timeout_s: float = CALL_TIMEOUT_S
    ) -> control.DaemonResponse:
        """Send one request on a new connection and return the response."""
        try:
            answer = await asyncio.wait_for(self._exchange(request), timeout_s)
        except TimeoutError as error:
            cause = f"the libp2p daemon has not answered in {timeout_s:g} s"
            raise Unavailable(cause, "try again later") from error
        except (OSError, EOFError) as error:
            raise daemon_gone() from error
        if answer.error is not None:
            raise Unavailable(f"libp2p: {answer.error}")
        return answer

    async def _exchange(self, request: bytes) -> control.DaemonResponse:
        reader, writer = await asyncio.open_unix_connection(str(self.path))
        with closing(writer):
            writer.write(encode_frame(request))
            await writer.drain()
            return control.decode_response(await read_frame(reader.readexactly, MAX_FRAME_BYTES))

    async def connect(
        self, peer: PeerId, addresses: Sequence[Multiaddr], timeout_s: int = CONNECT_TIMEOUT_S
    ) -> None:
        """Connect to a peer at these addresses, or at those in the daemon's peerstore.

        Raises ConfigError if a different peer answers.
        """
        if any(address.ip is None for address in addresses):
            self._on_dns_name()
        raw = [address.without_peer.to_bytes() for address in addresses]
        request = control.connect_request(peer, raw, timeout_s)
        try:
            # Wait a little longer than the daemon does, because its own timeout names the cause.
            await self.ask(request, timeout_s + 2.0)
        except Unavailable as error:
            raise _connect_error(peer, addresses, error) from error

    async def disconnect(self, peer: PeerId) -> None:
        """Close all connections to a peer, which may reconnect."""
        await self.ask(control.disconnect_request(peer))

    async def connected_peers(self) -> frozenset[PeerId]:
        """Return the peers with an open connection."""
        return frozenset(await self.connections())

    async def connections(self) -> dict[PeerId, Multiaddr]:
        """Return the remote address of one connection with each connected peer."""
        listed = (await self.ask(control.list_peers_request())).connections
        addresses = {}
        for peer, raw in listed:
            with suppress(ValueError):  # an unsupported transport
                addresses[peer] = decode_multiaddr(raw)
        return addresses


def daemon_gone() -> Unavailable:
    """Build the error that requests raise while the daemon is down."""
    return Unavailable(
        "the libp2p daemon is not running", "it restarts automatically: try again in a moment"
    )


def _connect_error(
    peer: PeerId, addresses: Sequence[Multiaddr], error: Unavailable
) -> Unavailable | ConfigError:
    """Condense the daemon's verbose dial error into a short one."""
    where = ", ".join(str(address.without_peer) for address in addresses) or "any known address"
    if "peer id mismatch" in error.cause or "peer IDs don't match" in error.cause:
        return ConfigError(
            f"a peer other than {peer} answers at {where}",
            "ask its operator for the current address, or check the id after /p2p/",
        )
    for fragment, reason in _DIAL_FAILURES.items():
        if fragment in error.cause:
            return Unavailable(f"peer {short_id(peer)} cannot be reached at {where}: {reason}")
    return Unavailable(f"peer {short_id(peer)} cannot be reached at {where}: {error.cause[:200]}")
