"""The relay server: verifies tickets and splices pairs of connections that it cannot decrypt.

It is not an open proxy: only members of a run are reachable through it, non-members get only a few
circuits and only to the joiner service, and it never dials out. It sends an unauthenticated peer
one small frame per TCP connection, so it is no amplifier.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from ipaddress import ip_address

from typing_extensions import Self

from psyche_p2p.errors import WireError
from psyche_p2p.ids import BlobHash, PeerId, RunId
from psyche_p2p.net.limits import CallerBuckets, TokenBucket
from psyche_p2p.net.relay.registry import HalfOpen, Registry, RelayLimits
from psyche_p2p.net.relay.sockets import (
    accept_tcp,
    listen_tcp,
    prepare,
    receive_frame,
    splice,
)
from psyche_p2p.net.relay.ticket import IsMember, TicketRefused, check_ticket, is_guest, read_ticket
from psyche_p2p.net.tasks import cancel_all, spawn
from psyche_p2p.net.transport.auth import network_key
from psyche_p2p.wire import encode, encode_frame, max_encoded_bytes
from psyche_p2p.wire.requests import (
    RelayAnswer,
    RelayCall,
    RelayCode,
    RelayHello,
    RelayPurpose,
    RelayTicket,
    SignedRelayTicket,
)

MAX_TICKET_BYTES = max_encoded_bytes(SignedRelayTicket)
_CHALLENGE_BYTES = 32
_BURST_S = 0.1
RefreshMembers = Callable[[RunId], Awaitable[None]]


@dataclass(eq=False, slots=True)
class _Listener:
    """A peer that waits for calls."""

    calls: asyncio.Queue[RelayCall]
    displaced: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(slots=True)
class RelayCounters:
    """The relay's cumulative statistics."""

    circuits: int = 0
    carried_bytes: int = 0
    refused: int = 0
    evicted: int = 0


class RelayServer:
    """A relay that listens inside `async with`."""

    def __init__(
        self,
        relay: PeerId,
        is_member: IsMember,
        limits: RelayLimits | None = None,
        *,
        host: str = "0.0.0.0",
        port: int = 0,
        refresh_members: RefreshMembers | None = None,
    ) -> None:
        """`refresh_members` is awaited before a ticket is refused as a non-member's."""
        self.limits = limits or RelayLimits()
        self.counters = RelayCounters()
        self._relay = relay
        self._is_member = is_member
        self._refresh_members = refresh_members
        self._host = host
        self.port = port
        """The listen port; 0 is replaced by a free port on entry."""
        self._registry: Registry[_Listener, asyncio.Future[socket.socket]] = Registry(self.limits)
        self._half_open: HalfOpen[asyncio.Task[None]] = HalfOpen(
            self.limits.half_open, self.limits.half_open_per_host
        )
        total_rate = self.limits.total_bytes_per_s
        self._total_bytes = TokenBucket(total_rate, total_rate * _BURST_S)
        self._dials = CallerBuckets(self.limits.dials_per_s, self.limits.dials_burst)
        self._slots: Counter[tuple[str, RelayPurpose]] = Counter()
        self.connections: set[asyncio.Task[None]] = set()
        """Tasks of half-open connections, listeners and both ends of circuits."""
        self._accepting: asyncio.Task[None] | None = None
        self._socket: socket.socket | None = None

    async def __aenter__(self) -> Self:
        self._socket = listen_tcp(self._host, self.port)
        self.port = self._socket.getsockname()[1]
        self._accepting = asyncio.create_task(self._accept_connections(self._socket), name="relay")
        return self

    async def __aexit__(self, *_: object) -> None:
        tasks = [task for task in (self._accepting, *self.connections) if task is not None]
        await cancel_all(tasks)
        if self._socket is not None:
            self._socket.close()

    async def _accept_connections(self, listener: socket.socket) -> None:
        while True:
            connection, address = await accept_tcp(listener)
            host = network_key(ip_address(address))
            task = spawn(self.connections, self._serve(connection, host))
            evicted = self._half_open.enter(task, host)
            if evicted is not None:
                self.counters.evicted += 1
                evicted.cancel()

    async def _serve(self, connection: socket.socket, host: str) -> None:
        """Serve one connection for its whole lifetime."""
        task = asyncio.current_task()
        assert task is not None
        with ExitStack() as stack:
            stack.callback(connection.close)
            try:
                with suppress(asyncio.TimeoutError, OSError, WireError):
                    ticket = await asyncio.wait_for(
                        self._admit(connection), self.limits.handshake_s
                    )
                    self._half_open.leave(task)
                    await self._grant(connection, host, ticket, stack)
            except TicketRefused as refusal:
                self.counters.refused += 1
                with suppress(asyncio.TimeoutError, OSError):
                    await self._send(connection, RelayAnswer(refusal.code))
            finally:
                self._half_open.leave(task)

    async def _admit(self, connection: socket.socket) -> RelayTicket:
        prepare(connection)
        hello = RelayHello(self._relay, BlobHash(os.urandom(_CHALLENGE_BYTES)))
        # Not `_send`: before Python 3.12 its `wait_for` can swallow a cancellation.
        sending = asyncio.get_running_loop().sock_sendall
        await sending(connection, encode_frame(encode(hello)))
        data = await receive_frame(connection, MAX_TICKET_BYTES)
        try:
            return check_ticket(data, hello, self._is_member)
        except TicketRefused as refusal:
            if refusal.code is not RelayCode.NOT_A_MEMBER or self._refresh_members is None:
                raise
        await self._refresh_members(read_ticket(data)[0].run_id)
        return check_ticket(data, hello, self._is_member)

    async def _grant(
        self, connection: socket.socket, host: str, ticket: RelayTicket, stack: ExitStack
    ) -> None:
        match ticket.purpose:
            case RelayPurpose.LISTEN:
                with self._slot(host, ticket.purpose, self.limits.listeners_per_host):
                    await self._listen(connection, ticket)
            case RelayPurpose.DIAL:
                with self._slot(host, ticket.purpose, self.limits.circuits_per_host):
                    await self._dial(connection, host, ticket)
            case RelayPurpose.ACCEPT:
                self._registry.take_call(ticket).set_result(connection)
                stack.pop_all()  # the caller's task closes it now

    @contextmanager
    def _slot(self, host: str, purpose: RelayPurpose, limit: int) -> Iterator[None]:
        """Hold one of a host's slots for this purpose."""
        if self._slots[host, purpose] >= limit:
            raise TicketRefused(RelayCode.BUSY)
        self._slots[host, purpose] += 1
        try:
            yield
        finally:
            self._slots[host, purpose] -= 1
            self._slots += Counter()  # drops the zeros

    async def _listen(self, connection: socket.socket, ticket: RelayTicket) -> None:
        listener = _Listener(asyncio.Queue(self.limits.circuits_per_peer))
        former = self._registry.add_listener(ticket, listener)
        if former is not None:
            former.displaced.set()
        try:
            await self._send(connection, RelayAnswer(RelayCode.OK))
            await self._forward_calls(connection, listener, ticket.life_s)
        finally:
            self._registry.remove_listener(ticket, listener)

    async def _forward_calls(
        self, connection: socket.socket, listener: _Listener, life_s: float
    ) -> None:
        """Forward calls until the listener disconnects, is displaced, or its ticket expires."""
        loop = asyncio.get_running_loop()
        tasks = [
            asyncio.ensure_future(loop.sock_recv(connection, 1)),  # EOF, or unexpected data
            asyncio.ensure_future(listener.displaced.wait()),
            asyncio.ensure_future(self._send_calls(connection, listener.calls)),
        ]
        try:
            await asyncio.wait(tasks, timeout=life_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_all(tasks)

    async def _send_calls(self, connection: socket.socket, calls: asyncio.Queue[RelayCall]) -> None:
        while True:
            await self._send(connection, await calls.get())

    async def _dial(self, near: socket.socket, host: str, ticket: RelayTicket) -> None:
        # Guests are limited by address, because identities are free.
        caller = host if is_guest(ticket) else ticket.peer
        if not self._dials.of(caller).try_take(1, asyncio.get_running_loop().time()):
            raise TicketRefused(RelayCode.BUSY)
        listener = self._registry.find_listener(ticket)
        if not self._are_members(ticket):
            raise TicketRefused(RelayCode.NOT_LISTENING)
        with (
            self._registry.circuit(ticket, caller),
            await self._call(listener, ticket) as far,
        ):
            self.counters.circuits += 1
            for end in (far, near):
                await self._send(end, RelayAnswer(RelayCode.OK))
            await self._carry(near, far, ticket)

    async def _call(self, listener: _Listener, ticket: RelayTicket) -> socket.socket:
        """Notify the target, and return the connection with which it accepts the call."""
        call = BlobHash(os.urandom(_CHALLENGE_BYTES))
        promise: asyncio.Future[socket.socket] = asyncio.get_running_loop().create_future()
        with self._registry.call(ticket, call, promise):
            try:
                assert ticket.service is not None, "a checked dial names its service"
                listener.calls.put_nowait(RelayCall(call, ticket.peer, ticket.service))
            except asyncio.QueueFull:
                raise TicketRefused(RelayCode.BUSY) from None
            try:
                await asyncio.wait({promise}, timeout=self.limits.answer_s)
            except asyncio.CancelledError:
                if promise.done():
                    promise.result().close()
                raise
            if not promise.done():
                raise TicketRefused(RelayCode.NO_ANSWER)
            return promise.result()

    async def _carry(self, near: socket.socket, far: socket.socket, ticket: RelayTicket) -> None:
        """Splice until EOF, the idle timeout, ticket expiry or loss of membership."""
        loop, limits = asyncio.get_running_loop(), self.limits
        own_bytes = TokenBucket(limits.bytes_per_s, limits.bytes_per_s * _BURST_S)
        moved_s = loop.time()

        def throttle(size_bytes: int) -> float:
            nonlocal moved_s
            moved_s = loop.time()
            self.counters.carried_bytes += size_bytes
            own_s = own_bytes.spend(size_bytes, moved_s)
            return max(own_s, self._total_bytes.spend(size_bytes, moved_s))

        ends_s = moved_s + ticket.life_s
        carrying = asyncio.ensure_future(splice(near, far, throttle))
        try:
            while not carrying.done() and loop.time() < min(ends_s, moved_s + limits.idle_s):
                if not self._are_members(ticket):
                    break
                await asyncio.wait({carrying}, timeout=limits.recheck_s)
        finally:
            await cancel_all([carrying])

    def _are_members(self, ticket: RelayTicket) -> bool:
        ends = (ticket.target,) if is_guest(ticket) else (ticket.peer, ticket.target)
        return all(end is not None and self._is_member(ticket.run_id, end) for end in ends)

    async def _send(self, connection: socket.socket, message: object) -> None:
        sending = asyncio.get_running_loop().sock_sendall(connection, encode_frame(encode(message)))
        await asyncio.wait_for(sending, self.limits.handshake_s)
