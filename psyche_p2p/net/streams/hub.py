"""The hub protocols, both ends: hole punching, spliced streams and dial-back.

A *hub* is a peer that others can dial, and that helps two peers behind NAT to reach each other. In
a *hole punch* it tells each the other's address, and both dial at once. If that fails it *splices*:
it copies bytes between a stream to each. In a *dial-back* it tests whether a caller can be dialed.

A hub acts only on connections that it already has, and states only addresses that it observes, so
a caller cannot aim it or another peer at a third party (docs/reference/protocol.md, "Hubs").
"""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, closing

from psyche_p2p.common.errors import RemoteError, Unavailable
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, decode_multiaddr
from psyche_p2p.net.libp2p.ports import is_libp2p_at
from psyche_p2p.net.limits import CallLimiter, CallLimits
from psyche_p2p.net.streams.host import PeerStream, StreamHost
from psyche_p2p.net.streams.stream import splice
from psyche_p2p.wire.requests import HubReply, HubRequest, Introduction

# From a caller to a hub.
PUNCH = "/psyche/hub/punch/1"
SPLICE = "/psyche/hub/splice/1"
DIAL_BACK = "/psyche/hub/dial-back/1"
# From a hub to the peer that the caller wants to reach.
INTRODUCE_PUNCH = "/psyche/punch/1"
INTRODUCE_SPLICE = "/psyche/spliced/1"
HUB_PROTOCOLS = (PUNCH, SPLICE, DIAL_BACK, INTRODUCE_PUNCH, INTRODUCE_SPLICE)
PUNCH_LIMITS = CallLimits(calls_per_s=10.0, burst_s=5.0, concurrent_calls=32, total_calls=256)
SPLICE_LIMITS = CallLimits(
    calls_per_s=10.0,
    burst_s=5.0,
    concurrent_calls=128,
    total_calls=1024,
    bytes_per_s=32e6,
    total_bytes_per_s=128e6,
)
"""The limits on spliced streams, of which a caller needs two for each peer.

Each stream holds at most two reads of 128 KiB in memory.
"""
DIAL_BACK_LIMITS = CallLimits(calls_per_s=0.5, burst_s=16.0, concurrent_calls=8, total_calls=32)
_DIAL_BACK_S = 4.0


class Hub:
    """The service that a peer offers to pairs of peers that are both connected to it."""

    def __init__(self, host: StreamHost, is_listed: Callable[[PeerId], bool]) -> None:
        """`is_listed` says whether a peer is in one of this hub's runs; one of a pair must be."""
        self._host = host
        self._is_listed = is_listed
        self._splices = CallLimiter(SPLICE_LIMITS)
        self.forwarded_bytes = 0
        """The bytes of all streams that this peer has spliced for others."""

    def start(self) -> None:
        """Start answering requests."""
        self._host.handle(PUNCH, self._on_punch, CallLimiter(PUNCH_LIMITS))
        self._host.handle(SPLICE, self._on_splice, self._splices)
        self._host.handle(DIAL_BACK, self._on_dial_back, CallLimiter(DIAL_BACK_LIMITS))

    async def _on_punch(self, caller: PeerStream) -> None:
        with closing(await self._introduce(caller, INTRODUCE_PUNCH)) as callee:
            await asyncio.gather(caller.linger(), callee.linger())

    async def _on_splice(self, caller: PeerStream) -> None:
        key = self._host.key_of(caller.source, caller.peer)
        clock = asyncio.get_running_loop().time

        def meter(size_bytes: int) -> float:
            self.forwarded_bytes += size_bytes
            return self._splices.spend_bytes(key, size_bytes, clock())

        await splice(caller, await self._introduce(caller, INTRODUCE_SPLICE), meter)

    async def _introduce(self, caller: PeerStream, protocol: str) -> PeerStream:
        """Open a stream to the peer that the caller names, and tell each the other's address."""
        request = await caller.receive(HubRequest)
        target = request.peer
        is_admitted = target is not None and any(map(self._is_listed, (caller.peer, target)))
        if target is None or not is_admitted or target not in await self._host.refresh():
            await caller.send(HubReply(b"", is_granted=False))
            await caller.linger()
            raise Unavailable("the pair is in no run of this hub, or the target is not connected")
        callee = await self._host.open(target, protocol)
        with ExitStack() as undo:
            undo.callback(callee.close)
            await callee.send(Introduction(caller.peer, caller.remote.to_bytes(), request.service))
            await caller.send(HubReply(callee.remote.to_bytes(), is_granted=True))
            undo.pop_all()
        return callee

    async def _on_dial_back(self, caller: PeerStream) -> None:
        """Check for a libp2p host on the named TCP port of the caller's own source address."""
        port = (await caller.receive(HubRequest)).port
        is_reached = False
        if 0 < port <= 0xFFFF:
            is_reached = await is_libp2p_at(caller.remote.as_tcp.with_port(port), _DIAL_BACK_S)
        await caller.send(HubReply(caller.remote.to_bytes(), is_granted=is_reached))
        await caller.linger()


async def ask_hub(
    host: StreamHost, hub: PeerId, protocol: str, request: HubRequest
) -> tuple[PeerStream, HubReply]:
    """Send a request to a hub; return the stream, which the caller must close, and the reply."""
    stream = await host.open(hub, protocol)
    with ExitStack() as undo:
        undo.callback(stream.close)
        await stream.send(request)
        reply = await stream.receive(HubReply)
        undo.pop_all()
    return stream, reply


def require_observable(address: bytes, hub: PeerStream) -> Multiaddr:
    """Decode an address that a hub claims to observe; raise RemoteError if that is impossible.

    A hub on the internet sees no private address. Refusing one keeps the hub from making this peer
    dial machines in this peer's own LAN.
    """
    try:
        observed = decode_multiaddr(address)
    except ValueError as error:
        raise RemoteError(f"hub {short_id(hub.peer)} states a malformed address") from error
    # Only an IP address and a port: no name to resolve, and no further hop.
    is_plain = observed.ip is not None and observed in (observed.as_tcp, observed.as_quic)
    if not is_plain or (hub.remote.is_public and not observed.is_public):
        raise RemoteError(f"hub {short_id(hub.peer)} states an address that it cannot observe")
    return observed
