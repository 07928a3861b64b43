"""A gRPC server of the bulk plane on one port: members' or joiners'.

The two are separate servers on separate ports with separate limits, so that a joiner has no path to
a member's method whatever it asks for, and a flood of joiners takes no place from members. What
every call passes on its way to a method is here as well: admission, limits, deadlines.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc
from typing_extensions import Self

from psyche_p2p.clock import Clock
from psyche_p2p.errors import PsycheError, ResourceError
from psyche_p2p.log import get_logger
from psyche_p2p.net.limits import CallLimiter
from psyche_p2p.net.tasks import Watchdog, cancel_all, spawn
from psyche_p2p.net.transport.auth import Caller, Gate
from psyche_p2p.net.transport.protocol import server_options, status_code

_STOP_GRACE_S = 0.5
_log = get_logger(__name__)
ItemT = TypeVar("ItemT")
Answer = Callable[["Call", bytes], Awaitable[bytes]]
Stream = Callable[["Call", bytes], Awaitable[None]]
Intake = Callable[["Call"], Awaitable[bytes]]


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """What connections may cost, before anyone has said who it is."""

    max_connections: int = 4096
    max_calls: int = 1024
    """Calls in progress, waiting ones included; beyond that they are refused at once."""
    idle_s: float = 300.0
    handshake_s: float = 10.0
    drain_s: float = 60.0
    """How long calls may go on that began before the members changed."""


class BulkServer:
    """Listens while it is entered."""

    def __init__(
        self,
        addresses: tuple[str, ...],
        make_credentials: Callable[[], grpc.ServerCredentials],
        service: grpc.GenericRpcHandler,
        limits: ServerLimits,
    ) -> None:
        self._addresses = addresses
        self._make_credentials = make_credentials
        self._service = service
        self._limits = limits
        self._server: Any = None
        self._draining: set[asyncio.Task[None]] = set()
        self.ports: list[int] = []
        """The port of each address, where that asked for any (`:0`)."""

    async def __aenter__(self) -> Self:
        for address in self._addresses:
            _require_free(address)
        self._server = await self._start(self._addresses)
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all(self._draining)
        await self._server.stop(_STOP_GRACE_S)

    async def renew(self) -> None:
        """Make the credentials anew, for every handshake from now on.

        A new server listens on the same port before the old one stops to; calls in progress go on
        (each is still checked), and clients open their next one on a new connection.
        """
        old = self._server
        pairs = zip(self._addresses, self.ports, strict=True)
        bound = tuple(f"{address.rpartition(':')[0]}:{port}" for address, port in pairs)
        self._server = await self._start(bound)
        stopped = asyncio.Event()
        spawn(self._draining, self._drain(old, stopped))
        await stopped.wait()

    async def _start(self, addresses: tuple[str, ...]) -> Any:
        limits = self._limits
        server = grpc.aio.server(
            options=server_options(limits.max_connections, limits.idle_s, limits.handshake_s),
            maximum_concurrent_rpcs=limits.max_calls,
        )
        server.add_generic_rpc_handlers((self._service,))
        credentials = self._make_credentials()
        self.ports = [_bind(server, address, credentials) for address in addresses]
        await server.start()
        return server

    async def _drain(self, server: Any, stopped: asyncio.Event) -> None:
        """Stop listening at once, and the rest when its calls have ended."""
        stopping = asyncio.ensure_future(server.stop(self._limits.drain_s))
        await asyncio.sleep(0)  # `stop` closes the listeners before it first waits
        stopped.set()
        try:
            await asyncio.shield(stopping)
        except asyncio.CancelledError:
            await server.stop(None)
            await stopping


def _bind(server: Any, address: str, credentials: grpc.ServerCredentials) -> int:
    try:
        port: int = server.add_secure_port(address, credentials)
    except RuntimeError as error:
        raise _taken(address) from error
    return port


def _require_free(address: str) -> None:
    """A ResourceError if someone listens there, whom gRPC would share the port with."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, int(port)))
            probe.listen(1)
    except (OSError, ValueError, OverflowError) as error:
        raise _taken(address) from error


def _taken(address: str) -> ResourceError:
    return ResourceError(
        f"cannot listen on {address!r}", "choose a free port and an address of this machine"
    )


class CallWrapper:
    """Makes gRPC handlers of methods that know callers and our errors, and nothing of gRPC."""

    def __init__(self, gate: Gate, limiter: CallLimiter, clock: Clock) -> None:
        self.gate = gate
        self.limiter = limiter
        self.clock = clock

    def unary(self, answer: Answer) -> grpc.RpcMethodHandler:
        """A request and its reply."""

        async def handle(request: bytes, context: Any) -> bytes | None:
            return await self._serve(context, lambda call: answer(call, request))

        return grpc.unary_unary_rpc_method_handler(handle)

    def stream(self, produce: Stream) -> grpc.RpcMethodHandler:
        """A request and a stream of messages."""

        async def handle(request: bytes, context: Any) -> None:
            await self._serve(context, lambda call: produce(call, request))

        return grpc.unary_stream_rpc_method_handler(handle)

    def intake(self, consume: Intake) -> grpc.RpcMethodHandler:
        """A stream of messages and a reply."""

        async def handle(_: Any, context: Any) -> bytes | None:
            return await self._serve(context, consume)

        return grpc.stream_unary_rpc_method_handler(handle)

    async def _serve(self, context: Any, run: Callable[[Call], Awaitable[ItemT]]) -> ItemT | None:
        is_stuck = False
        try:
            with Watchdog(self.limiter.limits.max_call_s), self._admitted(context) as call:
                try:
                    return await run(call)
                finally:
                    is_stuck = call.is_writing
        except (PsycheError, asyncio.TimeoutError) as error:
            code = status_code(error)
            _log.debug("call refused", code=code.name, cause=str(error))
            if is_stuck:
                # No status can follow a message that will not leave: gRPC resets the stream.
                raise asyncio.CancelledError from error
            await context.abort(code, str(error) or "too slow")
        return None

    @contextmanager
    def _admitted(self, context: Any) -> Iterator[Call]:
        caller = self.gate.admit(context)
        with (
            self.limiter.enter(caller.key, self.clock.monotonic_s(), is_guest=caller.is_guest),
            Watchdog(self.limiter.limits.stall_s) as watchdog,
        ):
            yield Call(self, caller, context, watchdog)


@dataclass(slots=True)
class Call:
    """One call being served."""

    wrapper: CallWrapper
    caller: Caller
    context: Any
    watchdog: Watchdog
    is_writing: bool = False

    @property
    def now(self) -> float:
        return self.wrapper.clock.monotonic_s()

    async def send(self, data: bytes) -> None:
        """Send one message within the caller's bandwidth, once it has taken those before."""
        self.wrapper.gate.require_still(self.caller)
        await self.pause(self.wrapper.limiter.spend_bytes(self.caller.key, len(data), self.now))
        self.is_writing = True
        await self.context.write(data)
        self.is_writing = False

    async def pause(self, seconds: float) -> None:
        """Hold back what is to be sent; the caller is not blamed for the silence."""
        if seconds > 0:
            self.watchdog.rest()
            await asyncio.sleep(seconds)
        self.watchdog.pat()

    async def received(self) -> AsyncIterator[bytes]:
        """The messages of the caller's stream, which must not pause for long."""
        while True:
            self.watchdog.pat()
            message = await self.context.read()
            if message is grpc.aio.EOF:
                return
            self.wrapper.gate.require_still(self.caller)
            yield message
