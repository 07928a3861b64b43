"""gRPC server of the bulk plane, and the admission, limits and deadlines applied to every call.

Members and joiners use separate servers with separate ports and limits, so a joiner cannot reach a
member method and a flood of joiners cannot starve members.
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
UnaryMethod = Callable[["Call", bytes], Awaitable[bytes]]
ServerStreamMethod = Callable[["Call", bytes], Awaitable[None]]
ClientStreamMethod = Callable[["Call"], Awaitable[bytes]]


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """Connection limits that apply before a caller is authenticated."""

    max_connections: int = 4096
    max_calls: int = 1024
    """Calls in progress, queued ones included; further calls are refused immediately."""
    idle_s: float = 300.0
    handshake_s: float = 10.0
    drain_s: float = 60.0
    """Grace period for calls that began before a membership change."""


class BulkServer:
    """A gRPC server that listens inside `async with`."""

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
        """The bound port of each address, with `:0` resolved."""

    async def __aenter__(self) -> Self:
        for address in self._addresses:
            _require_free(address)
        self._server = await self._start(self._addresses)
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all(self._draining)
        await self._server.stop(_STOP_GRACE_S)

    async def renew(self) -> None:
        """Reload the TLS credentials for all future handshakes.

        A new server binds the same port before the old one stops listening. Calls in progress
        continue (each is still authorized), and clients reconnect for their next call.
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
        """Stop listening immediately, and shut down once the calls in progress have ended."""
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
        raise _bind_error(address) from error
    return port


def _require_free(address: str) -> None:
    """Raise ResourceError if the port is in use; gRPC would silently share it (SO_REUSEPORT)."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, int(port)))
            probe.listen(1)
    except (OSError, ValueError, OverflowError) as error:
        raise _bind_error(address) from error


def _bind_error(address: str) -> ResourceError:
    return ResourceError(
        f"cannot listen on {address!r}", "choose a free port and an address of this machine"
    )


class CallWrapper:
    """Adapter from methods that use `Call` and `PsycheError` to gRPC handlers."""

    def __init__(self, gate: Gate, limiter: CallLimiter, clock: Clock) -> None:
        self.gate = gate
        self.limiter = limiter
        self.clock = clock

    def unary(self, answer: UnaryMethod) -> grpc.RpcMethodHandler:
        """Wrap a unary method."""

        async def handle(request: bytes, context: Any) -> bytes | None:
            return await self._serve(context, lambda call: answer(call, request))

        return grpc.unary_unary_rpc_method_handler(handle)

    def stream(self, produce: ServerStreamMethod) -> grpc.RpcMethodHandler:
        """Wrap a server-streaming method."""

        async def handle(request: bytes, context: Any) -> None:
            await self._serve(context, lambda call: produce(call, request))

        return grpc.unary_stream_rpc_method_handler(handle)

    def intake(self, consume: ClientStreamMethod) -> grpc.RpcMethodHandler:
        """Wrap a client-streaming method."""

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
                # No status can follow a blocked write, so have gRPC reset the stream.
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
        """Send one message, subject to the caller's bandwidth limit and to flow control."""
        self.wrapper.gate.reauthorize(self.caller)
        await self.pause(self.wrapper.limiter.spend_bytes(self.caller.key, len(data), self.now))
        self.is_writing = True
        await self.context.write(data)
        self.is_writing = False

    async def pause(self, seconds: float) -> None:
        """Delay the response without counting the delay as a stall of the caller."""
        if seconds > 0:
            self.watchdog.suspend()
            await asyncio.sleep(seconds)
        self.watchdog.reset()

    async def received(self) -> AsyncIterator[bytes]:
        """Yield the messages of the caller's stream, subject to the stall timeout."""
        while True:
            self.watchdog.reset()
            message = await self.context.read()
            if message is grpc.aio.EOF:
                return
            self.wrapper.gate.reauthorize(self.caller)
            yield message
