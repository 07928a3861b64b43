"""All that a peer needs of a network, and its implementation by the libp2p daemon."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId, RunId
from psyche_p2p.consensus import compute_time_scale
from psyche_p2p.net.bulk.rpc import Rpc, StreamRpc
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.dht.records import FoundPeer, FoundRun
from psyche_p2p.net.gossip.mesh import Meshes, StreamMesh
from psyche_p2p.net.gossip.pubsub import Mesh
from psyche_p2p.net.libp2p.interfaces import InterfaceKind, find_own_ips
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.streams.paths import Paths
from psyche_p2p.wire import PeerRecord

_PATHS_POLL_S = 1.0
_TRAFFIC_REPORT_S = 4.5


@dataclass(frozen=True, slots=True)
class Location:
    """The ways in which other peers can reach this one at present."""

    peer: PeerId
    addresses: tuple[Multiaddr, ...]
    port: int
    is_hub: bool
    """True if any peer can dial one of `addresses`."""
    hubs: tuple[Multiaddr, ...] = ()
    """Other peers through which this one can be found, each address with its peer id."""
    in_vpn: tuple[Multiaddr, ...] = ()
    """Those of `addresses` that belong to a VPN."""

    @property
    def multiaddrs(self) -> tuple[Multiaddr, ...]:
        """This peer's addresses in the form that --bootstrap takes."""
        return tuple(address.with_peer(self.peer) for address in self.addresses)


class Registry(Protocol):
    """The records of runs and their peers. `Discovery` keeps them in a DHT, and has the details."""

    async def announce(
        self, run_id: RunId, record: PeerRecord, life_s: float, name: str = ""
    ) -> None: ...

    async def revise(self, run_id: RunId, record: PeerRecord) -> None: ...

    async def find_runs(self) -> tuple[FoundRun, ...]: ...

    async def lookup(self, run_id: RunId) -> dict[PeerId, FoundPeer]: ...

    async def meet(self, run_id: RunId) -> None: ...


class Network(Protocol):
    """One peer's access to the others: discovery, gossip and RPCs."""

    @property
    def discovery(self) -> Registry: ...

    @property
    def rpc(self) -> Rpc: ...

    def open_mesh(self, run_id: RunId) -> Mesh:
        """Return the mesh that carries a run's gossip."""

    def locate(self) -> Location:
        """Return this peer's current addresses."""

    def prefer(self, participants: frozenset[PeerId]) -> None:
        """Tell the network who belongs to the run.

        Each participant gets connection limits of its own, and this peer acts as a hub only for
        pairs that include one.
        """

    def watch_paths(self, on_new_path: Callable[[PeerId], None]) -> None:
        """Call `on_new_path` whenever a peer becomes reachable in another way."""

    def watch_deliveries(self, on_delivery: Callable[[PeerId], None]) -> None:
        """Call `on_delivery` while a peer sends much data, in place of an earlier callback."""

    async def report_traffic(self, emit: Callable[[events.Event], None]) -> None:
        """Emit this peer's paths and byte counts until cancelled."""


class Libp2pNetwork:
    """The `Network` of a running daemon and its DHT node."""

    def __init__(self, discovery: Discovery) -> None:
        self.discovery = discovery
        self.rpc = StreamRpc(discovery.paths)
        self._paths = discovery.paths
        self._meshes = Meshes(discovery.paths)

    def open_mesh(self, run_id: RunId) -> Mesh:
        return StreamMesh(self._meshes, run_id)

    def locate(self) -> Location:
        own = self._paths.own
        addresses = own.addresses()
        vpn_ips = {ip for ip, kind in find_own_ips().items() if kind is InterfaceKind.VPN}
        return Location(
            peer=self._paths.host.daemon.peer_id,
            addresses=addresses,
            port=own.port,
            is_hub=own.is_hub,
            hubs=tuple(self._paths.hub_addresses()),
            in_vpn=tuple(address for address in addresses if address.ip in vpn_ips),
        )

    def prefer(self, participants: frozenset[PeerId]) -> None:
        self._paths.host.members = participants

    def watch_paths(self, on_new_path: Callable[[PeerId], None]) -> None:
        self._paths.on_new_path.append(on_new_path)

    def watch_deliveries(self, on_delivery: Callable[[PeerId], None]) -> None:
        self._paths.host.on_delivery = on_delivery

    async def report_traffic(self, emit: Callable[[events.Event], None]) -> None:
        await report_traffic(self._paths, emit)


async def report_traffic(paths: Paths, emit: Callable[[events.Event], None]) -> None:
    """Emit changed paths, and the byte counts periodically and on cancellation."""
    host = paths.host
    reported = events.PathsChanged((), ())
    loop = asyncio.get_running_loop()
    report_at_s = loop.time() + _TRAFFIC_REPORT_S

    def emit_counts() -> None:
        emit(events.Traffic(host.sent_bytes, host.received_bytes, paths.hub.forwarded_bytes))

    try:
        while True:
            await asyncio.sleep(_PATHS_POLL_S * compute_time_scale(len(host.connections)))
            known = sorted(paths.describe().items())
            direct = tuple(peer for peer, path in known if path.hub is None)
            relayed = tuple(peer for peer, path in known if path.hub is not None)
            if (direct, relayed) != (reported.direct, reported.relayed):
                reported = events.PathsChanged(direct, relayed)
                emit(reported)
            if loop.time() >= report_at_s:
                report_at_s = loop.time() + _TRAFFIC_REPORT_S
                emit_counts()
    finally:
        emit_counts()
