"""The two ends of a relay circuit: the listener behind NAT, and the dialer that reaches it.

Both bridge the circuit to a loopback port, so any TLS-over-TCP protocol works unchanged and the
relay sees only ciphertext.
"""

from __future__ import annotations

import asyncio
import socket
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from typing import TypeVar

from typing_extensions import Self

from psyche_p2p.errors import ConfigError, PsycheError, RemoteError, Unavailable, WireError
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BlobHash, PeerId, RunId, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.relay.sockets import (
    accept_tcp,
    connect_tcp,
    listen_tcp,
    prepare,
    receive_frame,
    splice,
)
from psyche_p2p.net.relay.ticket import sign_ticket
from psyche_p2p.net.tasks import cancel_all, spawn
from psyche_p2p.net.transport.protocol import Unreachable
from psyche_p2p.net.transport.relay_address import (
    RelayAddress,
    is_relay_address,
    parse_relay_address,
)
from psyche_p2p.wire import decode, encode_frame, max_encoded_bytes
from psyche_p2p.wire.requests import (
    RelayAnswer,
    RelayCall,
    RelayCode,
    RelayHello,
    RelayPurpose,
    RelayService,
    RelayTicket,
)

CONNECT_S = 10.0
ANSWER_S = 30.0
LISTEN_LIFE_S = 3600
CIRCUIT_LIFE_S = 3600
FIRST_BACKOFF_S = 0.2
LONGEST_BACKOFF_S = 30.0
MAX_CIRCUITS = 48
MAX_DIALERS = 256
PROBE_BYTES = 512 << 10
"""Size of an echo probe: several times the limit of relays meant for small messages."""
_ECHO_BLOCK_BYTES = 16 << 10
_LOOPBACK = "127.0.0.1"
_REFUSALS = {
    RelayCode.BAD_TICKET: ("did not accept our ticket", "update the older of the two peers"),
    RelayCode.NOT_A_MEMBER: ("does not know us as a member", "wait until we are admitted"),
    RelayCode.NOT_LISTENING: ("does not know the peer we want", "try another relay"),
    RelayCode.BUSY: ("is at capacity", "try another relay, or later"),
    RelayCode.NO_ANSWER: ("got no answer from the peer we want", "try later"),
}
MessageT = TypeVar("MessageT")
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class RelayUser:
    """The identity and run with which a peer authenticates to relays."""

    identity: Identity
    run_id: RunId

    async def open_circuit(
        self,
        relay: RelayAddress,
        target: PeerId,
        service: RelayService = RelayService.MEMBERS,
    ) -> socket.socket:
        """Open a connection to another member through a relay."""
        return await self.ask(
            relay, RelayPurpose.DIAL, CIRCUIT_LIFE_S, target=target, service=service
        )

    async def ask(
        self,
        relay: RelayAddress,
        purpose: RelayPurpose,
        life_s: int,
        *,
        target: PeerId | None = None,
        call: BlobHash | None = None,
        service: RelayService | None = None,
    ) -> socket.socket:
        """Present a ticket; return the granted connection, or raise Unavailable or RemoteError."""
        connection = await connect_tcp(relay.host, relay.port, CONNECT_S)
        with ExitStack() as undo:
            undo.callback(connection.close)
            try:
                hello = await _receive(connection, RelayHello)
                _require_same(relay, hello)
                ticket = RelayTicket(
                    run_id=self.run_id,
                    peer=self.identity.peer_id,
                    relay=relay.peer,
                    challenge=hello.challenge,
                    purpose=purpose,
                    target=target,
                    call=call,
                    life_s=life_s,
                    service=service,
                )
                await _send(connection, sign_ticket(ticket, self.identity))
                _require_ok(relay, await _receive(connection, RelayAnswer))
            except (OSError, WireError, asyncio.TimeoutError) as error:
                raise Unavailable(f"{relay} broke off: {str(error) or 'no answer'}") from error
            undo.pop_all()
        return connection


class RelayedCallers:
    """The connections to this machine's servers that come from relay circuits.

    Their source address is this machine's own, so code that uses a caller's address (dial-back
    above all) must check here first.
    """

    def __init__(self) -> None:
        self._ports: set[int] = set()

    @contextmanager
    def tracking(self, connection: socket.socket) -> Iterator[None]:
        """Mark a connection as relayed; enter this before sending anything on it."""
        port: int = connection.getsockname()[1]
        self._ports.add(port)
        try:
            yield
        finally:
            self._ports.discard(port)

    def is_relayed(self, caller: str) -> bool:
        """Return whether a caller, given as a gRPC peer string, may be relayed.

        A remote machine that happens to use the same source port is a false positive.
        """
        port = caller.rpartition(":")[2]
        return port.isascii() and port.isdigit() and int(port) in self._ports


@dataclass(frozen=True, slots=True)
class LocalPorts:
    """The ports of this machine's servers, to which incoming circuits are bridged."""

    members: int
    joiners: int | None = None
    host: str = _LOOPBACK
    relayed: RelayedCallers | None = None
    """Registry in which bridged connections are marked as relayed."""

    def port_of(self, service: RelayService) -> int | None:
        return self.members if service is RelayService.MEMBERS else self.joiners


class RelayListener:
    """A registration at a relay that bridges circuits to local ports, inside `async with`."""

    def __init__(self, user: RelayUser, relay: RelayAddress, ports: LocalPorts) -> None:
        self.is_listening = asyncio.Event()
        self.last_problem = "no answer"
        self._is_disconnected = asyncio.Event()
        self._user = user
        self._relay = relay
        self._ports = ports
        self._listening: asyncio.Task[None] | None = None
        self._circuits: set[asyncio.Task[None]] = set()

    async def lost(self, timeout_s: float) -> None:
        """Wait until the relay has been unreachable for `timeout_s`."""
        while True:
            await self._is_disconnected.wait()
            try:
                await asyncio.wait_for(self.is_listening.wait(), timeout_s)
            except asyncio.TimeoutError:
                return

    async def __aenter__(self) -> Self:
        self._listening = asyncio.create_task(self._listen(), name="relay-listener")
        return self

    async def __aexit__(self, *_: object) -> None:
        listening = () if self._listening is None else (self._listening,)
        await cancel_all([*listening, *self._circuits])

    async def _listen(self) -> None:
        """Re-register whenever the registration ends, with exponential backoff on failure."""
        backoff_s = FIRST_BACKOFF_S
        while True:
            try:
                with await self._user.ask(
                    self._relay, RelayPurpose.LISTEN, LISTEN_LIFE_S
                ) as connection:
                    self._is_disconnected.clear()
                    self.is_listening.set()
                    backoff_s = FIRST_BACKOFF_S
                    await self._answer_calls(connection)
            except (PsycheError, OSError) as error:
                self.last_problem = str(error)
                _log.debug("no relay", relay=str(self._relay), cause=str(error))
            self.is_listening.clear()
            self._is_disconnected.set()
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, LONGEST_BACKOFF_S)

    async def _answer_calls(self, connection: socket.socket) -> None:
        max_bytes = max_encoded_bytes(RelayCall)
        while True:
            call = decode(RelayCall, await receive_frame(connection, max_bytes))
            if len(self._circuits) < MAX_CIRCUITS:
                spawn(self._circuits, self._answer(call))

    async def _answer(self, call: RelayCall) -> None:
        try:
            if call.service is RelayService.ECHO:
                with await self._take(call) as circuit:
                    await _echo(circuit)
            else:
                await self._join(call)
        except (PsycheError, OSError) as error:
            _log.info("a relayed circuit failed", caller=call.caller, cause=str(error))

    async def _join(self, call: RelayCall) -> None:
        port, relayed = self._ports.port_of(call.service), self._ports.relayed
        if port is None:
            return
        with (
            await connect_tcp(self._ports.host, port, CONNECT_S) as local,
            relayed.tracking(local) if relayed is not None else nullcontext(),
            await self._take(call) as circuit,
        ):
            await splice(local, circuit, _unthrottled)

    async def _take(self, call: RelayCall) -> socket.socket:
        return await self._user.ask(
            self._relay, RelayPurpose.ACCEPT, CIRCUIT_LIFE_S, call=call.call
        )


class RelayDialer:
    """A loopback port that forwards each connection to one member through a relay."""

    def __init__(
        self,
        user: RelayUser,
        relay: RelayAddress,
        target: PeerId,
        service: RelayService = RelayService.MEMBERS,
    ) -> None:
        self._user = user
        self._relay = relay
        self._target = target
        self._service = service
        self.port = 0
        """The loopback port to connect to, once the dialer is open."""
        self._socket: socket.socket | None = None
        self._accepting: asyncio.Task[None] | None = None
        self._circuits: set[asyncio.Task[None]] = set()
        self._has_failed = False

    def open(self) -> None:
        """Start listening; requires a running event loop."""
        self._socket = listen_tcp(_LOOPBACK, 0)
        self.port = self._socket.getsockname()[1]
        self._accepting = asyncio.create_task(self._accept(self._socket), name="relay-dialer")

    async def __aenter__(self) -> Self:
        self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop listening and close all circuits."""
        accepting = () if self._accepting is None else (self._accepting,)
        await cancel_all([*accepting, *self._circuits])
        if self._socket is not None:
            self._socket.close()

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            local, _ = await accept_tcp(listener)
            if len(self._circuits) < MAX_CIRCUITS:
                spawn(self._circuits, self._dial(local))
            else:
                local.close()

    async def _dial(self, local: socket.socket) -> None:
        prepare(local)
        try:
            opening = self._user.open_circuit(self._relay, self._target, self._service)
            with local, await opening as circuit:
                self._has_failed = False
                await splice(local, circuit, _unthrottled)
        except (PsycheError, OSError) as error:
            emit = _log.debug if self._has_failed else _log.info  # gRPC retries continually
            emit("a circuit cannot be opened", target=self._target, cause=str(error))
            self._has_failed = True


_Route = tuple[str, PeerId, RelayService]


class RelayPaths:
    """Resolver from peer addresses to addresses that gRPC can dial, inside `async with`.

    A direct address resolves to itself. A relay address resolves to the loopback port of a lazily
    started `RelayDialer`, which opens one circuit per connection.
    """

    def __init__(self, user: RelayUser) -> None:
        self._user = user
        self._dialers: OrderedDict[_Route, RelayDialer] = OrderedDict()
        self._closing: set[asyncio.Task[None]] = set()

    def resolve(self, address: str, peer: PeerId, service: RelayService) -> str:
        """Return the address to dial; raise Unreachable if a relay address is malformed.

        Call this before every connection: the port of an unused route may be closed.
        """
        if not is_relay_address(address):
            return address
        route = (address, peer, service)
        dialer = self._dialers.pop(route, None) or self._open(route)
        self._dialers[route] = dialer
        if len(self._dialers) > MAX_DIALERS:
            self._retire(self._dialers.popitem(last=False)[1])
        return f"{_LOOPBACK}:{dialer.port}"

    def _open(self, route: _Route) -> RelayDialer:
        address, peer, service = route
        try:
            relay = parse_relay_address(address)
        except ConfigError as error:
            raise Unreachable(f"peer {short_id(peer)}: {error.cause}") from error
        dialer = RelayDialer(self._user, relay, peer, service)
        dialer.open()
        return dialer

    def _retire(self, dialer: RelayDialer) -> None:
        spawn(self._closing, dialer.close())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        closing = [dialer.close() for dialer in self._dialers.values()]
        self._dialers.clear()
        await asyncio.gather(*closing, *self._closing)


async def _echo(circuit: socket.socket) -> None:
    """Echo up to `PROBE_BYTES` back to the sender."""
    loop, left = asyncio.get_running_loop(), PROBE_BYTES
    while left > 0 and (data := await loop.sock_recv(circuit, min(left, _ECHO_BLOCK_BYTES))):
        await loop.sock_sendall(circuit, data)
        left -= len(data)
    circuit.shutdown(socket.SHUT_WR)
    await loop.sock_recv(circuit, 1)  # wait for the prober to close


def _unthrottled(_: int) -> float:
    return 0.0


async def _send(connection: socket.socket, data: bytes) -> None:
    sending = asyncio.get_running_loop().sock_sendall(connection, encode_frame(data))
    await asyncio.wait_for(sending, ANSWER_S)


async def _receive(connection: socket.socket, message_type: type[MessageT]) -> MessageT:
    receiving = receive_frame(connection, max_encoded_bytes(message_type))
    return decode(message_type, await asyncio.wait_for(receiving, ANSWER_S))


def _require_same(relay: RelayAddress, hello: RelayHello) -> None:
    if hello.relay != relay.peer:
        cause = f"at {relay} there is {hello.relay}, not {relay.peer}"
        raise RemoteError(cause, "correct the relay's address")


def _require_ok(relay: RelayAddress, answer: RelayAnswer) -> None:
    if answer.code is not RelayCode.OK:
        what, cure = _REFUSALS[answer.code]
        raise Unavailable(f"{relay} {what}", cure)
