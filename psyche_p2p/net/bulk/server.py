"""gRPC server of the bulk plane, and the admission, limits and deadlines applied to every call.

Members and joiners use separate servers with separate limits, so a joiner cannot reach a
member method and a flood of joiners cannot starve members. A server listens on a Unix socket in a
private directory, to which it splices the streams of other peers.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Self

import grpc

from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import PsycheError, ResourceError
from psyche_p2p.common.log import get_logger
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.net.bulk.auth import Caller, Gate
from psyche_p2p.net.bulk.protocol import server_options, status_code
from psyche_p2p.net.limits import CallLimiter, CallLimits
from psyche_p2p.net.streams.stream import Stream, Transport, connect_unix, splice
from psyche_p2p.net.tasks import Watchdog, cancel_all, spawn
from psyche_p2p.wire.requests import Service

_STOP_GRACE_S = 0.5
_NAME_BYTES = 8
_MEMBER_STREAMS = CallLimits(burst_s=5.0, concurrent_calls=512, total_calls=4096)
_log = get_logger(__name__)
UnaryMethod = Callable[["Call", bytes], Awaitable[bytes]]
ServerStreamMethod = Callable[["Call", bytes], Awaitable[None]]
ClientStreamMethod = Callable[["Call"], Awaitable[bytes]]


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """Connection limits that apply before a caller is authenticated."""

    streams: CallLimits = _MEMBER_STREAMS
    """Limits on new and open connections, per caller and in total. Each counts as one call."""
    max_calls: int = 1024
    """The most calls in progress, queued ones included; further calls are refused immediately."""
    idle_s: float = 300.0
    handshake_s: float = 10.0
    linger_s: float = 10.0
    """The most seconds that a caller gets to read the last bytes of a connection that we closed."""
    drain_s: float = 60.0
    """The seconds that calls in progress get to finish when `renew` replaces the server."""


class BulkServer:
    """A gRPC server that listens inside `async with`."""

    def __init__(
        self,
        transport: Transport,
        service: Service,
        make_credentials: Callable[[], grpc.ServerCredentials],
        methods: grpc.GenericRpcHandler,
        limits: ServerLimits,
    ) -> None:
        self._transport = transport
        self._make_credentials = make_credentials
        self._service = service
        self._methods = methods
        self._limits = limits
        self._server: Any = None
        self._draining: set[asyncio.Task[None]] = set()
        self._path = transport.folder
        """The current gRPC server's socket. This value is a placeholder until `_start` has run."""

    async def __aenter__(self) -> Self:
        await self._start()
        self._transport.serve(self._service, self._serve, self._limits.streams)
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all(self._draining)
        await self._server.stop(_STOP_GRACE_S)

    async def _serve(self, stream: Stream) -> None:
        """Serve one connection. gRPC sees a hash of the stream's source as the caller's address."""
        name = self._transport.folder / hash_bytes(stream.source.encode())[:_NAME_BYTES].hex()
        clock = asyncio.get_running_loop().time
        began_s = clock()
        await splice(stream, Stream(connect_unix(self._path, name)))
        # Linger no longer than the connection has lasted, so that a refused handshake ends quickly.
        # The refused caller learns of it only when the stream ends, and its calls wait until then,
        # even if it has become a member meanwhile.
        await stream.linger(min(self._limits.linger_s, clock() - began_s))

    async def renew(self) -> None:
        """Reload the TLS credentials for all future handshakes.

        A new server takes the new streams. Calls in progress continue (each is still authorized),
        and clients reconnect for their next call.
        """
        old = self._server
        await self._start()
        stopped = asyncio.Event()
        spawn(self._draining, self._drain(old, stopped))
        await stopped.wait()

    async def _start(self) -> None:
        limits = self._limits
        server = grpc.aio.server(
            options=server_options(limits.idle_s, limits.handshake_s),
            maximum_concurrent_rpcs=limits.max_calls,
        )
        server.add_generic_rpc_handlers((self._methods,))
        path = self._transport.folder / f"s-{secrets.token_hex(_NAME_BYTES)}"
        try:
            server.add_secure_port(f"unix:{path}", self._make_credentials())
        except RuntimeError as error:
            raise ResourceError(
                f"cannot listen on {path}", "raise the limit of open files"
            ) from error
        await server.start()
        self._server = server
        self._path = path

    async def _drain(self, server: Any, stopped: asyncio.Event) -> None:
        """Stop listening immediately, and shut down once the calls in progress have ended.

        `stopped` is set as soon as the server has stopped listening, not when it has shut down.
        """
        stopping = asyncio.ensure_future(server.stop(self._limits.drain_s))
        await asyncio.sleep(0)  # `stop` closes the listeners before it first waits
        stopped.set()
        try:
            await asyncio.shield(stopping)
        except asyncio.CancelledError:
            await server.stop(None)
            await stopping


class JoinedServices(grpc.GenericRpcHandler):  # type: ignore[misc]
    """Several services on one server."""

    def __init__(self, *services: grpc.GenericRpcHandler) -> None:
        self._services = services

    def service(self, details: Any) -> Any:
        handlers = (service.service(details) for service in self._services)
        return next((handler for handler in handlers if handler is not None), None)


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

    async def _serve[ItemT](
        self, context: Any, run: Callable[[Call], Awaitable[ItemT]]
    ) -> ItemT | None:
        """Run one call within its gate, limits and deadlines; an error becomes its status."""
        is_stuck = False
        try:
            with Watchdog(self.limiter.limits.max_call_s), self._admitted(context) as call:
                try:
                    return await run(call)
                finally:
                    is_stuck = call.is_writing
        except (TimeoutError, PsycheError) as error:
            code = status_code(error)
            _log.debug("call refused", code=code.name, cause=str(error))
            if is_stuck:
                # No status can follow a blocked write, so have gRPC reset the stream.
                raise asyncio.CancelledError from error
            await context.abort(code, str(error) or "too slow")
        return None

    @contextmanager
    def _admitted(self, context: Any) -> Iterator[Call]:
        """Authorize a call, hold one of the limiter's slots for it, and watch it for stalls."""
        caller = self.gate.admit(context)
        with (
            self.limiter.enter(caller.key, self.clock.monotonic_s()),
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
    """True during a write. It stays True if a timeout interrupts the write."""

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
