"""gRPC in memory: the shipped client calls the shipped methods, through their gates and limits."""

import asyncio
from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

import grpc
from grpc import StatusCode
from grpc.aio import EOF, AioRpcError, Metadata

from lab.virtual.links import Port
from lab.virtual.processor import CALL_S, CHUNK_S, MESSAGE_S
from psyche_p2p.common.ids import PeerId
from psyche_p2p.crypto.certificate import TlsCertificate
from psyche_p2p.net.bulk.auth import MemberTrust
from psyche_p2p.net.bulk.client import BulkClient, CallTimeouts, Contact, Lane, MakePass
from psyche_p2p.net.bulk.server import ServerLimits
from psyche_p2p.wire.requests import Service

_KINDS = ("unary_unary", "unary_stream", "stream_unary")
_SEGMENT_BYTES = 1 << 14
"""A long message takes turns on its links with other traffic, in parts of this size."""
_ITEM_COSTS_S = {"Fetch": CHUNK_S, "Pull": MESSAGE_S}
"""The CPU time that a caller pays for each item of these methods' responses."""


@dataclass(frozen=True)
class VirtualRpc:
    """One process's `Rpc`."""

    peer: PeerId
    port: Port
    entropy: Random
    servers: dict[tuple[PeerId, Service], VirtualServer]
    """The servers of all processes."""

    def make_client(
        self, own: TlsCertificate | None = None, make_pass: MakePass | None = None
    ) -> BulkClient:
        return BulkClient(_Channels(self, own), CallTimeouts(), self.entropy, make_pass)

    def make_server(
        self,
        methods: grpc.GenericRpcHandler,
        own: TlsCertificate,
        trust: MemberTrust | None,
        _limits: ServerLimits,
    ) -> VirtualServer:
        return VirtualServer(self, methods, own, trust)


@dataclass
class VirtualServer:
    """A server that checks certificates as mutual TLS would."""

    rpc: VirtualRpc
    methods: grpc.GenericRpcHandler
    own: TlsCertificate
    trust: MemberTrust | None
    _roots_pem: bytes = b""

    @property
    def _address(self) -> tuple[PeerId, Service]:
        return self.rpc.peer, Service.JOINERS if self.trust is None else Service.MEMBERS

    async def __aenter__(self) -> None:
        await self.renew()
        self.rpc.servers[self._address] = self

    async def __aexit__(self, *_: object) -> None:
        self.rpc.servers.pop(self._address, None)

    async def renew(self) -> None:
        self._roots_pem = b"" if self.trust is None else self.trust.roots_pem()

    def shakes_hands(self, contact: Contact, shown: TlsCertificate | None) -> bool:
        is_pinned = contact.certificate.fingerprint == self.own.fingerprint
        return is_pinned and (shown is None or shown.certificate_pem in self._roots_pem)


@dataclass(frozen=True)
class _Channels:
    """A client's `Channels`. They have no state: every call makes its own connection."""

    rpc: VirtualRpc
    own: TlsCertificate | None

    @property
    def service(self) -> Service:
        return Service.JOINERS if self.own is None else Service.MEMBERS

    def find(self, contact: Contact, _lane: Lane) -> SimpleNamespace:
        def bind(kind: str, method: str) -> Callable[..., _Call]:
            return partial(self._call, contact, kind, method)

        return SimpleNamespace(**{kind: partial(bind, kind) for kind in _KINDS})

    def on_status(self, contact: Contact, lane: Lane, code: StatusCode) -> None:
        pass

    async def close(self) -> None:
        pass

    def _call(
        self,
        contact: Contact,
        kind: str,
        method: str,
        request: bytes | Iterable[bytes],
        timeout: float | None = None,
        metadata: object = (),
    ) -> _Call:
        port, server = self.rpc.port, self.rpc.servers.get((contact.peer, self.service))
        name = method.rpartition("/")[2]
        port.link.calls[name] += 1
        port.loop.charge(CALL_S)
        call = _Call(port, timeout, _ITEM_COSTS_S.get(name, 0.0))
        if server is None or not server.shakes_hands(contact, self.own):
            call.answer(port.draw_delay_s(port), _make_error(StatusCode.UNAVAILABLE))
        elif port.reaches(remote := server.rpc.port):
            requests = [request] if isinstance(request, bytes) else list(request)
            context = _Context(call, self, remote, method, requests, metadata)
            handler = getattr(server.methods.service(context), kind)
            delay_s = port.transmit(remote, sum(map(len, requests)))
            delay_s += port.draw_delay_s(remote, retransmits=True)
            remote.deliver(port.timeline.now_s + delay_s, partial(context.start, handler, request))
        return call


class _Call:
    """The client's side of a call."""

    def __init__(self, port: Port, timeout_s: float | None, item_cost_s: float) -> None:
        self.is_cancelled = False
        self._port = port
        self._item_cost_s = item_cost_s
        self._answers = asyncio.Queue[object]()
        self._answered_s = 0.0
        self._timeout_s = timeout_s

    def answer(self, delay_s: float, message: object) -> None:
        """Deliver a message, an error or EOF, after all earlier ones."""
        self._answered_s = max(self._answered_s, self._port.timeline.now_s + delay_s)
        self._port.deliver(self._answered_s, partial(self._answers.put_nowait, message))

    async def read(self) -> object:
        try:
            message = await asyncio.wait_for(self._answers.get(), self._timeout_s)
        except TimeoutError:
            message = _make_error(StatusCode.DEADLINE_EXCEEDED)
        if isinstance(message, AioRpcError):
            raise message
        if message is not EOF:
            self._port.loop.charge(self._item_cost_s)
        return message

    def __await__(self) -> Generator[Any, None, object]:
        return self.read().__await__()

    def cancel(self) -> None:
        self.is_cancelled = True


@dataclass
class _Context:
    """The server's side of a call, with the methods of gRPC's `ServicerContext`."""

    call: _Call
    caller: _Channels
    port: Port
    method: str
    requests: list[bytes]
    metadata: object
    _task: asyncio.Task[None] | None = None

    def start(self, handler: Callable[..., Any], request: object) -> None:
        self.port.loop.charge(CALL_S)
        self._task = asyncio.create_task(self._serve(handler, request))

    async def _serve(self, handler: Callable[..., Any], request: object) -> None:
        try:
            if (response := await handler(request, self)) is None:
                self._send(EOF)
            else:
                await self.write(response)
        except AioRpcError as refusal:
            self._send(refusal)

    async def write(self, data: bytes) -> None:
        link = self.port.link
        name = self.method.rpartition("/")[2]
        sent = data if link.tamper is None else link.tamper(name, data)
        if sent is None:
            raise asyncio.CancelledError
        bulk_bytes = None
        if link.scale_bulk is not None and self.requests:
            bulk_bytes = link.scale_bulk(name, self.requests[0], len(sent))
        is_bulk = bulk_bytes is not None
        total_bytes = bulk_bytes or len(sent)
        segment_bytes = link.bulk_segment_bytes if is_bulk else _SEGMENT_BYTES
        for start in range(0, total_bytes, segment_bytes):
            self._require_connection()
            size_bytes = min(segment_bytes, total_bytes - start)
            wait_s = self.port.transmit(self.caller.rpc.port, size_bytes, is_bulk=is_bulk)
            await asyncio.sleep(wait_s)
        self._send(sent)

    def _send(self, message: object) -> None:
        self._require_connection()
        self.call.answer(self.port.draw_delay_s(self.caller.rpc.port, retransmits=True), message)

    def _require_connection(self) -> None:
        """End the handler as gRPC does; a caller that is cut off then runs into its timeout."""
        if self.call.is_cancelled or not self.port.reaches(self.caller.rpc.port):
            raise asyncio.CancelledError

    async def read(self) -> object:
        if not self.requests:
            return EOF
        self.port.loop.charge(MESSAGE_S)  # only `Push` streams its requests
        return self.requests.pop(0)

    async def abort(self, code: StatusCode, details: str) -> None:
        raise _make_error(code, details)

    def peer(self) -> str:
        return self.caller.rpc.peer

    def auth_context(self) -> dict[str, list[bytes]]:
        shown = self.caller.own
        return {} if shown is None else {"x509_pem_cert": [shown.certificate_pem]}

    def invocation_metadata(self) -> object:
        return self.metadata


def _make_error(code: StatusCode, details: str = "") -> AioRpcError:
    return AioRpcError(code, Metadata(), Metadata(), details)
