"""The `Network` of a virtual peer: a table in place of the DHT, and gossip sent directly."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

from lab.virtual.links import Port
from lab.virtual.processor import MESSAGE_S
from lab.virtual.rpc import VirtualRpc, VirtualServer
from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId, RunId
from psyche_p2p.net.dht.records import FoundPeer, FoundRun, parse_peer_record, parse_run_listings
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.network import Location
from psyche_p2p.wire import PeerRecord, RunListing, encode
from psyche_p2p.wire.requests import Service

ADDRESS = parse_multiaddr("/ip4/127.0.0.1/tcp/4001")
"""Every peer's address. Messages find their way by peer id."""
_PATHS_POLL_S = 10.0


@dataclass
class _Entry:
    """A peer's record, which outlives its last contact by `life_s`."""

    port: Port
    record: PeerRecord
    name: str
    life_s: float
    expires_at_s: float = 0.0


@dataclass(frozen=True)
class Internet:
    """Everything that the virtual peers share."""

    records: dict[tuple[RunId, PeerId], _Entry] = field(default_factory=dict)
    subscribers: list[_Mesh] = field(default_factory=list)
    servers: dict[tuple[PeerId, Service], VirtualServer] = field(default_factory=dict)


class VirtualNetwork:
    """One process's `Network`. It needs no bootstrap peer."""

    def __init__(self, internet: Internet, peer: PeerId, port: Port, entropy: Random) -> None:
        self.discovery = _Registry(internet, peer, port)
        self.rpc = VirtualRpc(peer, port, entropy, internet.servers)
        self._internet = internet

    def open_mesh(self, run_id: RunId) -> _Mesh:
        return _Mesh(self._internet, self.rpc.peer, self.rpc.port, run_id)

    def locate(self) -> Location:
        return Location(self.rpc.peer, (ADDRESS,), ADDRESS.port, is_hub=True)

    def prefer(self, participants: frozenset[PeerId]) -> None:
        """Do nothing: connections are not limited."""

    def watch_paths(self, on_new_path: Callable[[PeerId], None]) -> None:
        """Do nothing: no call fails for lack of a path."""

    def watch_deliveries(self, on_delivery: Callable[[PeerId], None]) -> None:
        """Do nothing: no call waits behind relayed streams."""

    async def report_traffic(self, emit: Callable[[events.Event], None]) -> None:
        """Emit the paths whenever the relayed peers change. The `Link` counts the bytes."""
        port = self.rpc.port
        reported: tuple[PeerId, ...] = ()
        while True:
            await asyncio.sleep(_PATHS_POLL_S)
            ports = {mesh.peer: mesh.port for mesh in self._internet.subscribers}
            reached = [p for p in sorted(ports) if p != self.rpc.peer and port.reaches(ports[p])]
            relayed = tuple(peer for peer in reached if port.find_hub(ports[peer]) is not None)
            if relayed != reported:
                reported = relayed
                direct = tuple(peer for peer in reached if peer not in relayed)
                emit(events.PathsChanged(direct, relayed))


@dataclass(frozen=True)
class _Registry:
    internet: Internet
    peer: PeerId
    port: Port

    async def announce(
        self, run_id: RunId, record: PeerRecord, life_s: float, name: str = ""
    ) -> None:
        await self._wait_for_dht()
        self.internet.records[run_id, self.peer] = _Entry(self.port, record, name, life_s)

    async def revise(self, run_id: RunId, record: PeerRecord) -> None:
        self.internet.records[run_id, self.peer].record = record

    async def find_runs(self) -> tuple[FoundRun, ...]:
        entries = (await self._read()).items()
        return parse_run_listings(
            encode(RunListing(run, entry.name)) for (run, _), entry in entries
        )

    async def lookup(self, run_id: RunId) -> dict[PeerId, FoundPeer]:
        return {
            peer: parse_peer_record(peer, encode(entry.record), entry.expires_at_s)
            for (run, peer), entry in (await self._read()).items()
            if run == run_id
        }

    async def meet(self, run_id: RunId) -> None:
        pass

    async def _read(self) -> dict[tuple[RunId, PeerId], _Entry]:
        await self._wait_for_dht()
        now_s, entries = self.port.timeline.time_ms() / 1000, {}
        for key, entry in self.internet.records.items():
            if self.port.reaches(entry.port):
                entry.expires_at_s = now_s + entry.life_s
            if entry.expires_at_s > now_s and entry.port.link.side == self.port.link.side:
                entries[key] = entry
        return entries

    async def _wait_for_dht(self) -> None:
        await asyncio.sleep(2 * self.port.draw_delay_s(self.port, retransmits=True))


@dataclass(eq=False)
class _Mesh:
    internet: Internet
    peer: PeerId
    port: Port
    run_id: RunId
    inbox: asyncio.Queue[tuple[PeerId, bytes]] = field(default_factory=asyncio.Queue)

    async def publish(self, data: bytes) -> None:
        port, tamper = self.port, self.port.link.tamper
        if (sent := data if tamper is None else tamper("Gossip", data)) is None:
            return
        for other in self._list_reachable():
            delay_s = port.transmit(other.port, len(sent)) + port.draw_delay_s(other.port)
            if not port.draw_loss(other.port):
                arrive = partial(other.inbox.put_nowait, (self.peer, sent))
                other.port.deliver(port.timeline.now_s + delay_s, arrive)

    async def listen(self, on_message: Callable[[PeerId, bytes], Awaitable[bool]]) -> None:
        self.internet.subscribers.append(self)
        try:
            while True:
                author, data = await self.inbox.get()
                self.port.loop.charge(MESSAGE_S)
                await on_message(author, data)
        finally:
            self.internet.subscribers.remove(self)

    async def peers(self) -> frozenset[PeerId]:
        return frozenset(other.peer for other in self._list_reachable())

    async def disconnect(self, peers: frozenset[PeerId]) -> None:
        pass

    def _list_reachable(self) -> list[_Mesh]:
        return [
            other
            for other in self.internet.subscribers
            if other is not self and other.run_id == self.run_id and self.port.reaches(other.port)
        ]
