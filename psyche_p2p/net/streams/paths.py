"""The path to each peer: a direct connection, a hole punch, or a stream spliced by a hub.

A connection is used whichever side opened it. Without one, this peer dials the known addresses and
asks a hub for a hole punch. If neither succeeds quickly, streams go through a hub until a later
attempt does (docs/reference/protocol.md, "Streams").

`hub.py` explains hubs, hole punches and splices. The *seeds* are this peer's bootstrap peers. A
peer is *listed* if a DHT lookup has found its record in one of this peer's runs, and *known* if it
is listed or a seed.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self
from weakref import WeakSet

from psyche_p2p.common.errors import PsycheError, Unavailable
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus import compute_time_scale
from psyche_p2p.net.libp2p.control import CONNECT_TIMEOUT_S
from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.limits import CallLimiter, CallLimits, source_key
from psyche_p2p.net.streams import hub as hubs
from psyche_p2p.net.streams.host import PeerStream, StreamHost
from psyche_p2p.net.streams.own_address import OwnAddress
from psyche_p2p.net.streams.stream import STREAM_ERRORS, Handler, Stream
from psyche_p2p.net.tasks import cancel_all, spawn
from psyche_p2p.wire.requests import GOSSIP_PROTOCOL, HubRequest, Introduction, Service

TICK_S = 1.0
"""The seconds between two *ticks*, in which connections are checked and repaired."""
SILENT_TICKS = {"quic": 7, "tcp": 30}
"""Ticks without a byte after which a connection is dead, by its transport.

A tick needs this peer's event loop and its daemon, so a stall of either kills no connection. Over
TCP a ping waits behind queued data, and a lost NAT mapping resets the connection anyway.
"""
MAX_ADDRESSES = 8
"""The most addresses from one peer's record that are dialed."""
_SERVICES = {service: f"/psyche/{service.name.lower()}/1" for service in Service}
_PING = "/ipfs/ping/1.0.0"  # libp2p's echo, which the other daemon answers by itself
_PING_BYTES = 32
_PING_S = 2.0
_MEASURED_BYTES = 1 << 20
"""The bytes that `measure` has a peer echo, to estimate the bandwidth."""
_MAX_LISTED = 4096
_KEPT_HUBS = 4
"""The number of listed hubs to which this peer stays connected."""
_ASKED_TRUSTED = 4
"""The most trusted peers that are asked for one hole punch or one splice."""
_ASKED_STRANGERS = 2
"""The most other peers that are asked as well. They never take the place of a trusted one."""
_DIAL_HEAD_START_S = 0.3
"""The seconds that a plain dial gets before a hole punch is tried as well."""
_PUNCH_TIMEOUT_S = 4
"""The timeout of a hole punch's dial. After 5 s, libp2p would refuse that address for a while."""
_SPLICE_AFTER_S = 1.5
"""The seconds that `open` waits for a direct connection, if a hub could be used instead."""
# The backoff between attempts at a direct connection. It grows to `_MAX_RETRY_S` or, while a hub
# provides a path and there is less hurry, to `_MAX_UPGRADE_S`.
_FIRST_RETRY_S = 0.5
_MAX_RETRY_S = 4.0
_MAX_UPGRADE_S = 30.0
_REFUSED_PAUSE = 1 / 8
"""The pause before hubs are asked for a peer again, as a fraction of the time that they refused it.

gRPC redials a dead peer for ever. In a large run, all peers' requests would swamp the same hubs.
"""
_SUSPECT_AFTER_S = 5.0
"""The seconds after choosing or blaming a hub during which a failed call is not blamed on it."""
_STALE_S = 60.0
"""The seconds after which a hub that no lookup has found again is chosen last."""
_FORGET_S = 600.0
"""The seconds past its retry time after which an unused route is deleted."""
_SPLICED_LIMITS = CallLimits(burst_s=5.0, concurrent_calls=512, total_calls=4096)
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class PeerPath:
    """The current path to a peer."""

    address: Multiaddr
    """The remote end of the connection: the peer's address, or the hub's."""
    hub: PeerId | None
    """The hub that splices the streams; None if the path is direct."""


@dataclass(frozen=True, slots=True)
class _Listing:
    """The addresses in a peer's record, and the time of the last lookup that found it."""

    addresses: tuple[Multiaddr, ...]
    is_hub: bool
    seen_s: float = field(compare=False)


@dataclass(slots=True)
class _Route:
    """The state of the path to one peer."""

    attempt: asyncio.Task[None] | None = None
    """The latest attempt at a direct connection; the next may begin at `retry_at_s`."""
    retry_s: float = _FIRST_RETRY_S
    retry_at_s: float = 0.0
    hub: PeerId | None = None
    """The hub that splices the streams to this peer, while there is no direct connection."""
    spliced: WeakSet[Stream] = field(default_factory=WeakSet)
    spliced_at_s: float = 0.0
    """When `hub` was chosen, or was last blamed for a failed call."""
    failed_as_hub_at_s: float = -math.inf
    """When the route's peer last failed us as a hub."""
    refused_at_s: dict[PeerId, float] = field(default_factory=dict)
    """When each connected hub last refused a path to this peer."""
    refused_since_s: float | None = None
    """Since when the hubs have refused a path to this peer; None after any sign of life from it."""
    ask_hubs_at_s: float = 0.0
    pinging: asyncio.Task[None] | None = None
    """None while the peer is not connected."""
    pinged: Multiaddr | None = None
    """The remote address of the connection that carries the pings."""
    silent_ticks: int = 0

    def on_refused(self) -> None:
        """Pause the requests to hubs, for longer the longer they have been in vain."""
        if self.refused_since_s is None:
            self.refused_since_s = _now()
        pause_s = (_now() - self.refused_since_s) * _REFUSED_PAUSE
        self.ask_hubs_at_s = _now() + min(pause_s, _MAX_UPGRADE_S)

    def on_alive(self) -> None:
        self.refused_since_s = None
        self.ask_hubs_at_s = 0.0

    def leave_hub(self) -> None:
        """Abort the spliced streams, so that gRPC opens new ones."""
        self.hub = None
        for stream in self.spliced:
            stream.abort()


class Paths:
    """The `Transport` over the libp2p daemon, inside `async with`."""

    def __init__(self, daemon: Daemon, bootstrap: Sequence[Multiaddr] = ()) -> None:
        self._bootstrap = [address for address in bootstrap if address.peer != daemon.peer_id]
        self._seeds = frozenset(address.peer for address in self._bootstrap if address.peer)
        self._listed: OrderedDict[PeerId, _Listing] = OrderedDict()
        self._routes: dict[PeerId, _Route] = {}
        self._services: dict[Service | None, tuple[Handler, CallLimiter]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._stranger_failed_at_s = -math.inf
        """When a hub that is not trusted last failed us."""
        self.host = StreamHost(daemon)
        self.hub = hubs.Hub(self.host, self._is_served_as_hub)
        self.own = OwnAddress(self.host, self._is_known, is_seed=not self._seeds)
        self.on_new_path: list[Callable[[PeerId], None]] = []
        """Called when a peer is reached anew, so that earlier failures no longer count."""
        self.lost = set(self._seeds)
        """Bootstrap peers that are not met yet, or were disconnected; `Discovery` removes them."""

    async def __aenter__(self) -> Self:
        self.hub.start()
        self.host.handle(hubs.INTRODUCE_PUNCH, self._on_punch, CallLimiter(hubs.PUNCH_LIMITS))
        self.host.handle(hubs.INTRODUCE_SPLICE, self._on_spliced, CallLimiter(_SPLICED_LIMITS))
        spawn(
            self._tasks, self.host.run([*_SERVICES.values(), *hubs.HUB_PROTOCOLS, GOSSIP_PROTOCOL])
        )
        spawn(self._tasks, self.own.run())
        spawn(self._tasks, self._supervise())
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all(self._tasks)

    # The transport

    @property
    def folder(self) -> Path:
        return self.host.daemon.folder

    async def open(self, peer: PeerId, service: Service) -> Stream:
        route = self._route(peer)
        # Without a path, give a direct connection a moment, or all its time if there is no hub.
        if peer not in await self.host.refresh() and route.hub is None:
            route.retry_at_s = min(route.retry_at_s, _now() + _MAX_RETRY_S)
            timeout_s = _SPLICE_AFTER_S if self._rank_hubs(peer) else None
            await asyncio.wait([self._attempt(peer)], timeout=timeout_s)
        if peer not in self.host.connections:
            with suppress(Unavailable):
                return await self._open_spliced(peer, service)
            # No hub reaches the peer, so wait for the direct attempt after all.
            if not route.spliced:
                route.hub = None
            if not await self.connect(peer):
                raise Unavailable(f"peer {short_id(peer)} cannot be dialed, and no hub reaches it")
        return await self.host.open(peer, _SERVICES[service])

    def serve(self, service: Service, handler: Handler, limits: CallLimits) -> None:
        self._services[service] = handler, CallLimiter(limits)
        self.host.handle(_SERVICES[service], *self._services[service])

    def suspect(self, peer: PeerId) -> None:
        route = self._route(peer)
        if route.hub is None or _now() < route.spliced_at_s + _SUSPECT_AFTER_S:
            return
        # No warning: a suspended machine looks the same, and this peer changes its hub by itself.
        _log.info(
            "calls through a hub fail, or the peer is offline",
            hub=short_id(route.hub),
            peer=short_id(peer),
        )
        self._blame(route.hub)
        route.spliced_at_s = _now()
        # Leave the hub unless it still ranks first: a suspect hub is better than none.
        if self._rank_hubs(peer)[:1] != [route.hub]:
            route.leave_hub()

    # Known peers

    def learn(self, peer: PeerId, addresses: Sequence[Multiaddr], *, is_hub: bool = False) -> None:
        """Take note of a peer's record in one of this peer's runs."""
        listing = _Listing(tuple(addresses[:MAX_ADDRESSES]), is_hub, _now())
        earlier = self._listed.pop(peer, None)  # inserted again below, as the most recent
        if earlier != listing and peer in self._routes:
            self._routes[peer].retry_at_s = 0.0  # new addresses are worth a try at once
            self._routes[peer].on_alive()
        if peer != self.host.daemon.peer_id:
            self._listed[peer] = listing
        if len(self._listed) > _MAX_LISTED:
            self._listed.popitem(last=False)

    async def connect(self, peer: PeerId) -> bool:
        """Try for a direct connection, unless that just failed; return whether it exists."""
        if peer not in self.host.connections:
            await asyncio.wait([self._attempt(peer)])
        return peer in self.host.connections

    def describe(self) -> dict[PeerId, PeerPath]:
        """Return the path to each known peer that is connected, or reached through a hub."""
        connections = self.host.connections
        paths = {}
        for peer, route in self._routes.items():
            if peer in connections:
                paths[peer] = PeerPath(connections[peer], hub=None)
            elif route.hub is not None and route.hub in connections:
                paths[peer] = PeerPath(connections[route.hub], route.hub)
        return paths

    async def measure(self, peer: PeerId) -> tuple[float, float]:
        """Return a connected peer's round-trip time in seconds, and its echo's bytes per second."""
        with closing(await self.host.open(peer, _PING)) as stream:
            seconds = []
            # Two small echoes measure the round trip, and the last, large one the bandwidth.
            for size in (_PING_BYTES, _PING_BYTES, _MEASURED_BYTES):
                began_s = _now()
                await asyncio.gather(stream.write(bytes(size)), stream.read_exactly(size))
                seconds.append(_now() - began_s)
        return min(seconds), _MEASURED_BYTES / seconds[-1]

    def hub_addresses(self) -> list[Multiaddr]:
        """Return addresses with peer ids for an invite code, those of connected hubs first."""
        learned = [
            address.with_peer(peer)
            for peer in self._choose_hubs()
            for address in self._listed[peer].addresses
            if address.is_public and address.ip and peer in self.host.connections
        ]
        addresses = dict.fromkeys((*self._bootstrap, *learned))
        return sorted(addresses, key=lambda address: address.peer not in self.host.connections)

    def is_trusted(self, peer: PeerId) -> bool:
        """Return True for a participant of the run, and for a bootstrap peer."""
        return peer in self.host.members or peer in self._seeds

    def _is_served_as_hub(self, peer: PeerId) -> bool:
        # Any stranger can list itself in the DHT, so a peer of a run serves only its participants.
        return peer in (self.host.members or self._listed)

    def _is_known(self, peer: PeerId) -> bool:
        return peer in self._listed or peer in self._seeds

    def _is_hub(self, peer: PeerId) -> bool:
        return peer in self._seeds or (peer in self._listed and self._listed[peer].is_hub)

    def _choose_hubs(self) -> list[PeerId]:
        """Choose the hubs to stay connected to, in an order that all peers of a run share."""

        def rank(peer: PeerId) -> tuple[bool, bool, PeerId]:
            is_stale = _now() > self._listed[peer].seen_s + _STALE_S
            return is_stale, peer not in self.host.members, peer

        listed_hubs = [peer for peer, listing in self._listed.items() if listing.is_hub]
        return sorted(listed_hubs, key=rank)[:_KEPT_HUBS]

    def _rank_hubs(self, target: PeerId) -> list[PeerId]:
        """Return the connected peers to ask for a path to `target`, the most promising first.

        Hubs come before neighbours behind NAT, which rarely reach a peer that we cannot. Hubs take
        turns: one that fails or refuses goes to the back, so a working one always comes up again.
        """
        refused_at_s = self._route(target).refused_at_s

        def rank(peer: PeerId) -> tuple[bool, float, bool, float, PeerId]:
            own_s = max(self._route(peer).failed_as_hub_at_s, refused_at_s.get(peer, -math.inf))
            is_stranger = not self.is_trusted(peer)
            # Identities are free, so all strangers share one turn.
            turn_s = max(own_s, self._stranger_failed_at_s) if is_stranger else own_s
            return not self._is_hub(peer), turn_s, is_stranger, own_s, peer

        known = [peer for peer in self.host.connections if peer != target and self._is_known(peer)]
        known.sort(key=rank)
        trusted = [peer for peer in known if self.is_trusted(peer)]
        strangers = [peer for peer in known if not self.is_trusted(peer)]
        return sorted(trusted[:_ASKED_TRUSTED] + strangers[:_ASKED_STRANGERS], key=rank)

    def _blame(self, hub: PeerId) -> None:
        """Note that a hub did not answer, or that a call through it failed."""
        self._route(hub).failed_as_hub_at_s = _now()
        if not self.is_trusted(hub):
            self._stranger_failed_at_s = _now()

    def _route(self, peer: PeerId) -> _Route:
        if peer not in self._routes:
            self._routes[peer] = _Route()
        return self._routes[peer]

    def _notify(self, peer: PeerId) -> None:
        for callback in self.on_new_path:
            callback(peer)

    # Connecting

    def _attempt(self, peer: PeerId) -> asyncio.Task[None]:
        """Return the latest attempt to connect directly, starting a new one if that is due."""
        route = self._route(peer)
        if route.attempt is None or (route.attempt.done() and _now() >= route.retry_at_s):
            route.attempt = spawn(self._tasks, self._dial_and_punch(peer, route))
        return route.attempt

    async def _dial_and_punch(self, peer: PeerId, route: _Route) -> None:
        dialing = spawn(self._tasks, self._dial(peer))
        await asyncio.wait([dialing], timeout=_DIAL_HEAD_START_S)
        if peer not in self.host.connections:
            with suppress(*STREAM_ERRORS):
                stream, address = await self._ask_hubs(peer, hubs.PUNCH, HubRequest(peer))
                stream.close()
                await self._punch(peer, hubs.require_observable(address, stream))
        await asyncio.wait([dialing])
        route.retry_s = min(2 * route.retry_s, _MAX_UPGRADE_S if route.hub else _MAX_RETRY_S)
        route.retry_at_s = 0.0 if peer in self.host.connections else _now() + route.retry_s

    async def _dial(self, peer: PeerId) -> None:
        """Dial a peer's known addresses."""
        named = [address.without_peer for address in self._bootstrap if address.peer == peer]
        listed = self._listed[peer].addresses if peer in self._listed else ()
        is_online = any(address.is_public for address in self.host.connections.values())
        # Across the internet, a peer that is no hub is probably behind NAT. A long dial would
        # only delay the next hole punch.
        timeout_s = _PUNCH_TIMEOUT_S if is_online and not self._is_hub(peer) else CONNECT_TIMEOUT_S
        try:
            await self.host.dial(peer, [*dict.fromkeys((*named, *listed))], timeout_s)
        except PsycheError as error:
            _log.debug("no direct connection", peer=short_id(peer), cause=error.cause)

    async def _punch(self, peer: PeerId, observed: Multiaddr) -> None:
        """Dial a peer at the address that a hub observes, while that peer dials this one.

        A public address is dialed over QUIC, because only QUIC gets through NAT in this way.
        """
        address = observed.as_quic if observed.is_public else observed
        await self.host.dial(peer, [address], _PUNCH_TIMEOUT_S)

    async def _on_punch(self, stream: PeerStream) -> None:
        """Do the callee's half of a hole punch: dial the caller that a hub introduces.

        Only a trusted or chosen hub is obeyed. If this peer is a hub itself, it does nothing,
        because the caller can dial it.
        """
        introduction = await stream.receive(Introduction)
        stream.abort()
        is_chosen = self.is_trusted(stream.peer) or stream.peer in self._choose_hubs()
        if is_chosen and not self.own.is_hub:
            peer = introduction.peer
            observed = hubs.require_observable(introduction.address, stream)
            await asyncio.gather(
                self._dial(peer), self._punch(peer, observed), return_exceptions=True
            )

    async def _ask_hubs(
        self, peer: PeerId, protocol: str, request: HubRequest
    ) -> tuple[PeerStream, bytes]:
        """Return the stream of the first hub that grants a request, and where it sees `peer`."""
        route = self._route(peer)
        is_refused = False
        for hub in self._rank_hubs(peer) if _now() >= route.ask_hubs_at_s else ():
            try:
                stream, reply = await hubs.ask_hub(self.host, hub, protocol, request)
            except STREAM_ERRORS as error:
                _log.debug("a hub does not answer", hub=short_id(hub), cause=str(error))
                self._blame(hub)
                continue
            if reply.is_granted:
                route.on_alive()
                return stream, reply.address
            stream.close()
            route.refused_at_s[hub] = _now()
            for gone in route.refused_at_s.keys() - self.host.connections.keys():
                del route.refused_at_s[gone]
            is_refused = True
        if is_refused:  # and not merely unanswered, as when this peer itself is offline
            route.on_refused()
        raise Unavailable(f"no hub is connected to peer {short_id(peer)}")

    async def _open_spliced(self, peer: PeerId, service: Service) -> Stream:
        stream, _ = await self._ask_hubs(peer, hubs.SPLICE, HubRequest(peer, service))
        route = self._route(peer)
        if route.hub != stream.peer:
            _log.debug(
                "reaching a peer through a hub", peer=short_id(peer), hub=short_id(stream.peer)
            )
            route.hub = stream.peer
            route.spliced_at_s = _now()
            self._notify(peer)
        route.spliced.add(stream)
        return stream

    async def _on_spliced(self, stream: PeerStream) -> None:
        """Serve a stream that a hub has spliced.

        Any peer can pose as a hub, and invent callers to get a rate limit for each. So only a
        trusted hub is believed about its caller; other streams count against the hub's own limits.
        """
        introduction = await stream.receive(Introduction)
        caller = None
        if introduction.service not in self._services:
            return
        if introduction.peer in self._routes:
            self._routes[introduction.peer].on_alive()
        if self.is_trusted(stream.peer):
            caller = introduction.peer
            with suppress(PsycheError):  # the hub's own LAN shares the hub's limits
                observed = hubs.require_observable(introduction.address, stream)
                stream.source = f"{source_key(observed.host)} via {stream.source}"
        handler, limiter = self._services[introduction.service]
        with self.host.admitting(limiter, stream.source, caller):
            await handler(stream)

    # Liveness

    async def _supervise(self) -> None:
        """Watch the connections of known peers, and repair those that are needed."""
        while True:
            await asyncio.sleep(TICK_S)
            with suppress(Unavailable):  # the daemon is restarting or stalled
                await self._tick()

    async def _tick(self) -> None:
        connections = await self.host.refresh()
        dead = []
        for peer, address in connections.items():
            if self._is_known(peer) and not self._watch(peer, address):
                dead.append(peer)
        self.host.heard.clear()
        needed = set(self._seeds)
        if self._services:  # a peer that serves nothing need not be reachable through hubs
            needed.update(self._choose_hubs())
        for peer in (needed | self._routes.keys()) - connections.keys():
            self._repair(peer, is_needed=peer in needed)
        for peer in dead:
            _log.info("a connection went silent; reconnecting", peer=short_id(peer))
            await self.host.daemon.control.disconnect(peer)
        if dead:  # reconnect without waiting for the next tick
            await self._tick()

    def _watch(self, peer: PeerId, address: Multiaddr) -> bool:
        """Keep pinging a connected peer, and return whether its connection is alive."""
        route = self._route(peer)
        if route.hub is not None:
            _log.debug("the path to a peer is now direct", peer=short_id(peer))
            route.leave_hub()
        if route.pinging is None:  # newly connected
            self._notify(peer)
        if route.pinging is None or route.pinging.done():
            route.pinging = spawn(self._tasks, self._ping(peer, route))
        # Judge the connection that carries the pings. Bytes on a newer connection do not show that
        # an older one is alive, and libp2p would go on preferring the older one.
        address = route.pinged or address
        if (peer, address) in self.host.heard:
            route.silent_ticks = 0
        else:
            route.silent_ticks += 1
        is_alive = route.silent_ticks <= SILENT_TICKS["quic" if address.is_quic else "tcp"]
        route.retry_s = _FIRST_RETRY_S
        route.retry_at_s = 0.0
        route.on_alive()
        if not is_alive:
            route.silent_ticks = 0
            if peer in self._seeds:
                self.lost.add(peer)
        return is_alive

    def _repair(self, peer: PeerId, *, is_needed: bool) -> None:
        """Reconnect to a peer that is not connected, or forget one that is no longer used."""
        route = self._route(peer)
        was_connected = route.pinging is not None
        if peer in self._seeds:
            self.lost.add(peer)
        if route.pinging is not None:
            route.pinging.cancel()
            route.pinging = None
            route.pinged = None
            route.silent_ticks = 0
        if route.hub not in self.host.connections:
            route.leave_hub()
        is_attempting = route.attempt is not None and not route.attempt.done()
        if is_needed or route.spliced or (was_connected and peer in self.host.members):
            self._attempt(peer)
        elif _now() > route.retry_at_s + _FORGET_S and not is_attempting:
            del self._routes[peer]

    async def _ping(self, peer: PeerId, route: _Route) -> None:
        with suppress(*STREAM_ERRORS), closing(await self.host.open(peer, _PING)) as stream:
            route.pinged = stream.remote
            while True:
                await stream.write(bytes(_PING_BYTES))
                await stream.read_exactly(_PING_BYTES)
                # In a large run pings are rarer, but not over QUIC: its limit of silence is short.
                time_scale = compute_time_scale(len(self.host.connections))
                await asyncio.sleep(_PING_S if stream.remote.is_quic else _PING_S * time_scale)


def _now() -> float:
    return asyncio.get_running_loop().time()
