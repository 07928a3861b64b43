"""Hosting a relay for all runs of a network; the DHT lists the relay and supplies the members."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass, replace

from psyche_p2p.clock import Clock, SystemClock
from psyche_p2p.errors import PsycheError, Unavailable
from psyche_p2p.ids import PeerId, RunId, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.dht.records import FoundPeer
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.libp2p.ports import has_moved
from psyche_p2p.net.limits import CallerBuckets, TokenBucket
from psyche_p2p.net.relay.server import RelayServer
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.net.transport.relay_address import RelayAddress

REFRESH_S = 30.0
FORGET_S = 600.0
MAX_RUNS = 64
MAX_PEERS_PER_RUN = 1024
_LOOKUPS_PER_S, _LOOKUPS_BURST = 1.0, 3.0
_NEW_RUNS_PER_S, _NEW_RUNS_BURST = 2.0, 16.0
_log = get_logger(__name__)
Lookup = Callable[[RunId], Awaitable[Mapping[PeerId, FoundPeer]]]


@dataclass(frozen=True, slots=True)
class RelayBinding:
    """A relay's listen address, and a callback that returns its current public host."""

    host: str
    port: int
    find_host: Callable[[], Awaitable[str]]


def best_host(addresses: Sequence[Multiaddr]) -> str:
    """Return the daemon's first non-loopback host, the likeliest to be reachable."""
    hosts = [address.host for address in addresses if not address.host.startswith(("127.", "::1"))]
    return hosts[0] if hosts else "127.0.0.1"


@asynccontextmanager
async def relaying(
    peer: PeerId, discovery: Discovery, binding: RelayBinding
) -> AsyncIterator[tuple[RelayServer, RelayAddress]]:
    """Run a relay and list it in the DHT, inside `async with`."""
    members = RunMembers(discovery.lookup, SystemClock())
    async with RelayServer(
        peer,
        members.is_member,
        host=binding.host,
        port=binding.port,
        refresh_members=members.refresh,
    ) as server:
        address = RelayAddress(await binding.find_host(), server.port, peer)
        await discovery.announce_relay(str(address))
        tasks = [
            asyncio.create_task(members.run(), name="relay-members"),
            asyncio.create_task(_follow_moves(discovery, binding, address), name="relay-address"),
        ]
        try:
            yield server, address
        finally:
            await cancel_all(tasks)
            await discovery.announce_relay(None)
            _log.info("stopped relaying", **asdict(server.counters))


async def _follow_moves(discovery: Discovery, binding: RelayBinding, address: RelayAddress) -> None:
    """Re-announce the relay whenever its address changes, for example by DHCP."""
    while True:
        await asyncio.sleep(REFRESH_S)
        with suppress(Unavailable):  # the daemon is restarting
            host = await binding.find_host()
            if has_moved(address.host, host):
                address = replace(address, host=host)
                await discovery.announce_relay(str(address))
                _log.info("relay address changed", relay=str(address))


class RunMembers:
    """Membership check of a relay that is in no run: any peer with a DHT record of the run.

    Records are signed and expire, but any key can write one, so this identifies users rather than
    excluding them; the relay's limits bound their cost. `run` refreshes the runs that were queried.
    """

    def __init__(self, lookup: Lookup, clock: Clock) -> None:
        self._lookup = lookup
        self._clock = clock
        self._expiries_s: OrderedDict[RunId, dict[PeerId, float]] = OrderedDict()
        self._asked_s: dict[RunId, float] = {}
        self._lookups = CallerBuckets(_LOOKUPS_PER_S, _LOOKUPS_BURST)
        self._new_runs = TokenBucket(_NEW_RUNS_PER_S, _NEW_RUNS_BURST)

    def is_member(self, run_id: RunId, peer: PeerId) -> bool:
        """Return whether the peer's latest fetched record is unexpired."""
        known = self._expiries_s.get(run_id)
        if known is None:
            return False
        self._asked_s[run_id] = self._clock.monotonic_s()
        return known.get(peer, 0.0) > self._clock.time_ms() / 1000

    async def refresh(self, run_id: RunId) -> None:
        """Refetch a run's records, subject to a rate limit."""
        now = self._clock.monotonic_s()
        if run_id not in self._expiries_s and not self._new_runs.try_take(1, now):
            return  # forged run ids cause few lookups, and known runs are unaffected
        if self._lookups.of(run_id.hex()).try_take(1, now):
            await self._read(run_id)

    async def run(self) -> None:
        """Periodically refetch the records of runs that are still being queried."""
        while True:
            await asyncio.sleep(REFRESH_S)
            now = self._clock.monotonic_s()
            for run_id in list(self._expiries_s):
                if now - self._asked_s.get(run_id, now) > FORGET_S:
                    self._forget(run_id)
                else:
                    await self._read(run_id)

    async def _read(self, run_id: RunId) -> None:
        try:
            records = await self._lookup(run_id)
        except PsycheError as error:
            _log.debug("a run's members cannot be read", run=short_id(run_id), cause=str(error))
            return
        if not records:
            return
        now_s = self._clock.time_ms() / 1000
        known = self._expiries_s.pop(run_id, {})
        known |= {peer: record.expires_at_s for peer, record in records.items()}
        unexpired = [(peer, expiry_s) for peer, expiry_s in known.items() if expiry_s > now_s]
        self._expiries_s[run_id] = dict(unexpired[-MAX_PEERS_PER_RUN:])
        self._asked_s.setdefault(run_id, self._clock.monotonic_s())
        if len(self._expiries_s) > MAX_RUNS:
            self._forget(min(self._expiries_s, key=self._asked_s.__getitem__))

    def _forget(self, run_id: RunId) -> None:
        self._expiries_s.pop(run_id, None)
        self._asked_s.pop(run_id, None)
