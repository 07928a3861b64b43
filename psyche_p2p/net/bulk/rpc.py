"""gRPC with TLS between peers, tunnelled through the byte streams of a `Transport`.

gRPC can dial only addresses, not peer ids. So each channel dials a local Unix socket, and every
connection to that socket is forwarded to the channel's peer in a stream of its own.
"""

import asyncio
import secrets
import socket
from collections import OrderedDict
from functools import partial
from typing import Protocol, TypeAlias

import grpc

from psyche_p2p.common.clock import SYSTEM_ENTROPY
from psyche_p2p.common.ids import short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.crypto.certificate import TlsCertificate
from psyche_p2p.net.bulk.auth import (
    MemberTrust,
    joiner_server_credentials,
    member_server_credentials,
    open_channel,
)
from psyche_p2p.net.bulk.client import BulkClient, CallTimeouts, Contact, Lane, MakePass
from psyche_p2p.net.bulk.protocol import Unreachable
from psyche_p2p.net.bulk.server import BulkServer, ServerLimits
from psyche_p2p.net.streams.stream import STREAM_ERRORS, Stream, Transport, UnixListener, splice
from psyche_p2p.net.tasks import spawn
from psyche_p2p.wire.requests import Service

MAX_CHANNELS = 640
"""The most channels that a pool keeps open; they are opened on demand.

If this were less than one for each member and lane, every round would close and reopen channels.
"""
_EVICTED_S = 10.0
"""The seconds that calls in progress get to finish, once their channel has left the pool."""
_log = get_logger(__name__)
_Key: TypeAlias = tuple[Contact, Lane]


class Server(Protocol):
    """A server that answers calls inside `async with`."""

    async def __aenter__(self) -> object: ...

    async def __aexit__(self, *_: object) -> None: ...

    async def renew(self) -> None:
        """Accept connections from the members that are trusted now."""


class Rpc(Protocol):
    """A peer's means to call other peers, and to be called."""

    def make_client(
        self, own: TlsCertificate | None = None, make_pass: MakePass | None = None
    ) -> BulkClient:
        """Return a client of the member service or, without a certificate, the joiner service."""

    def make_server(
        self,
        methods: grpc.GenericRpcHandler,
        own: TlsCertificate,
        trust: MemberTrust | None,
        limits: ServerLimits,
    ) -> Server:
        """Return the server for the members in `trust` or, without it, the one for joiners."""


class StreamRpc:
    """`Rpc` over the streams of a transport."""

    def __init__(self, transport: Transport, timeouts: CallTimeouts | None = None) -> None:
        self._transport = transport
        self._timeouts = timeouts or CallTimeouts()

    def make_client(
        self, own: TlsCertificate | None = None, make_pass: MakePass | None = None
    ) -> BulkClient:
        channels = ChannelPool(own, self._transport)
        return BulkClient(channels, self._timeouts, SYSTEM_ENTROPY, make_pass)

    def make_server(
        self,
        methods: grpc.GenericRpcHandler,
        own: TlsCertificate,
        trust: MemberTrust | None,
        limits: ServerLimits,
    ) -> BulkServer:
        if trust is None:
            service = Service.JOINERS
            credentials = partial(joiner_server_credentials, own)
        else:
            service = Service.MEMBERS
            credentials = partial(member_server_credentials, own, trust)
        return BulkServer(self._transport, service, credentials, methods, limits)


class ChannelPool:
    """A bounded pool of TLS channels, which present the certificate `own`."""

    def __init__(self, own: TlsCertificate | None, transport: Transport) -> None:
        self.service = Service.JOINERS if own is None else Service.MEMBERS
        self._own = own
        self._transport = transport
        self._channels: OrderedDict[_Key, tuple[grpc.aio.Channel, UnixListener]] = OrderedDict()
        self._broken: set[_Key] = set()
        """The channels on which a call has found no connection, and none has succeeded since."""
        self._closing: set[asyncio.Task[None]] = set()

    def find(self, contact: Contact, lane: Lane) -> grpc.aio.Channel:
        """Return the channel to a peer, and close the least recently used if there are too many."""
        key = (contact, lane)
        entry = self._channels.pop(key, None) or self._open_channel(contact, lane)
        self._channels[key] = entry
        if len(self._channels) > MAX_CHANNELS:
            evicted, oldest = self._channels.popitem(last=False)
            self._broken.discard(evicted)
            spawn(self._closing, _close(*oldest, grace_s=_EVICTED_S))
        return entry[0]

    def on_status(self, contact: Contact, lane: Lane, code: grpc.StatusCode) -> None:
        """Report a stall to the transport, which may change the path, and note a broken channel."""
        key = (contact, lane)
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            self._transport.suspect(contact.peer)
        elif code is grpc.StatusCode.UNAVAILABLE and key in self._channels:
            self._broken.add(key)
        elif code is grpc.StatusCode.OK:
            self._broken.discard(key)

    async def close(self) -> None:
        channels = [_close(*entry, grace_s=None) for entry in self._channels.values()]
        self._channels.clear()
        await asyncio.gather(*channels, *self._closing)

    def _open_channel(self, contact: Contact, lane: Lane) -> tuple[grpc.aio.Channel, UnixListener]:
        path = self._transport.folder / f"c-{secrets.token_hex(8)}"
        listener = UnixListener(path, partial(self._forward, contact, lane))
        try:
            listener.listen()
        except OSError as error:
            raise Unreachable(f"no socket for peer {short_id(contact.peer)}: {error}") from error
        return open_channel(f"unix:{path}", contact.certificate, self._own), listener

    async def _forward(self, contact: Contact, lane: Lane, connection: socket.socket) -> None:
        """Carry one of gRPC's connections to the peer, in a new stream."""
        # A broken channel is reported here, once per connection, and not for each call: gRPC fails
        # every call at once for as long as it is reconnecting.
        if (contact, lane) in self._broken:
            self._transport.suspect(contact.peer)
        try:
            await splice(Stream(connection), await self._open_stream(contact))
        except STREAM_ERRORS as error:
            _log.debug("no stream to a peer", peer=short_id(contact.peer), cause=str(error))

    async def _open_stream(self, contact: Contact) -> Stream:
        return await self._transport.open(contact.peer, self.service)


async def _close(channel: grpc.aio.Channel, listener: UnixListener, grace_s: float | None) -> None:
    """Close a channel, after its calls have ended or `grace_s` has passed."""
    await channel.close(grace_s)
    await listener.close()
