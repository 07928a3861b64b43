"""Peer discovery: publishes this peer's records in the DHT and looks up those of others.

A background task republishes records after a third of their TTL, restores the DHT node, connections
and records after a daemon restart, and redials unreachable bootstrap peers so that partitioned
swarms merge. Peers known from earlier sessions replace bootstrap peers that are gone.
"""

import asyncio
import random
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from typing import Self

from psyche_p2p.common.clock import Clock, SystemClock
from psyche_p2p.common.errors import (
    ConfigError,
    PsycheError,
    RemoteError,
    ResourceError,
    Unavailable,
)
from psyche_p2p.common.ids import PeerId, RunId, public_key_from_peer_id, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus import compute_spacing
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.net.dht.attempts import (
    Attempt,
    bootstrap_error,
    require_clock,
    try_addresses,
)
from psyche_p2p.net.dht.node import Dht
from psyche_p2p.net.dht.records import (
    MAX_RECORD_LIFE_S,
    RUNS_KEY,
    FoundPeer,
    FoundRun,
    RecordValidator,
    owner_of,
    parse_peer_record,
    parse_run_listings,
    run_key,
    subkey_of,
)
from psyche_p2p.net.libp2p.control import daemon_gone
from psyche_p2p.net.libp2p.daemon import Daemon, may_be_at
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.streams.paths import MAX_ADDRESSES, Paths
from psyche_p2p.net.tasks import cancel_all, report_bug
from psyche_p2p.wire import PeerRecord, RunListing, encode

JOIN_TIMEOUT_S = 10.0
"""The seconds after which no further attempt to reach a bootstrap peer is begun at start-up."""
REDIAL_INTERVAL_S = 5.0
"""The seconds between redials of disconnected bootstrap peers and neighbours, in a small run."""
NEIGHBOURS = 12
"""The number of a run's peers to which this peer tries to stay connected, for gossip."""
KNOWN_PEER_TIMEOUT_S = 3.0
"""The timeout, in seconds, of a redial and of a dial to a peer known from an earlier session."""
KNOWN_PEER_INTERVAL_S = 60.0
"""The seconds between redials of peers known from earlier sessions, while others are connected."""
MAX_KNOWN_ADDRESSES = 128
"""The most addresses that are remembered for later sessions. One peer may have several."""
_PROBE_TIMEOUT_S = 1.0
_FIRST_BACKOFF_S = 0.25
_RETRY_S = 1.0
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Announcement:
    record: PeerRecord
    name: str
    life_s: float
    expires_at_s: float | None = None
    """The expiry of our last published record, in Unix seconds; None before the first.

    A record under our key that expires later than this was written after ours.
    """


class Discovery:
    """This peer's DHT node, its records and its paths to other peers, inside `async with`."""

    def __init__(
        self,
        daemon: Daemon,
        bootstrap: Sequence[Multiaddr] = (),
        *,
        met_before: Sequence[Multiaddr] = (),
        on_met: Callable[[Sequence[Multiaddr]], None] = lambda _: None,
        clock: Clock | None = None,
        redial_interval_s: float = REDIAL_INTERVAL_S,
    ) -> None:
        self.paths = Paths(daemon, bootstrap)
        self._daemon = daemon
        self._bootstrap = tuple(a for a in bootstrap if a.peer != daemon.peer_id)
        self._met_before = tuple(a for a in met_before if a.peer != daemon.peer_id)
        self._on_met = on_met
        self._ourselves = tuple(a for a in bootstrap if a.peer == daemon.peer_id)
        """The bootstrap addresses that name this peer itself."""
        self._is_seed = bool(self._ourselves) or not bootstrap
        """True if this peer may start alone: its bootstrap list is empty, or names this peer."""
        self._clock = clock or SystemClock()
        self.clock_offset_s: float | None = None
        """The bootstrap peers' clock minus ours, as measured on joining; None if none answered."""
        self._redial_interval_s = redial_interval_s
        self._validator = RecordValidator(daemon.config.identity, self._clock)
        self._announcements: dict[RunId, _Announcement] = {}
        self._due_at: dict[RunId, float] = {}
        """When each run's record must be published again, in monotonic seconds; 0 is at once."""
        self._redial_known_at = 0.0
        self._stack = AsyncExitStack()
        self._dht: Dht | None = None

    async def __aenter__(self) -> Self:
        """Join the DHT, which requires a reachable bootstrap peer and synchronized clocks.

        A peer in its own bootstrap list is a seed and may start alone. So may one that knows peers
        from an earlier session, because all of them may have left since.
        """
        generation = self._daemon.generation
        self._dht = await self._start_dht()
        async with AsyncExitStack() as stack:
            stack.callback(self._abandon)
            await stack.enter_async_context(self.paths)
            await self._require_no_duplicate_host(self._ourselves)
            if self._bootstrap:  # otherwise this is the first peer
                attempt = await self._join_with_retries(self._dht)
                require_clock(attempt)
                self.clock_offset_s = attempt.clock_offset_s
                self.paths.lost -= set(attempt.reached)
                await self._dht.explore()
            elif self._met_before:
                await self._redial()
            supervisor = asyncio.create_task(self._supervise(generation), name="discovery")
            supervisor.add_done_callback(report_bug)
            stack.push_async_callback(cancel_all, [supervisor])
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    def _abandon(self) -> None:
        if self._dht is not None:
            self._dht.abandon()

    async def announce(
        self, run_id: RunId, record: PeerRecord, life_s: float, name: str = ""
    ) -> None:
        """Publish our record of a run and the run's name, and keep republishing them.

        Raises ResourceError if another process with our identity is already in the run.
        """
        await self._require_identity_free(run_id, record)
        self._announcements[run_id] = _Announcement(record, name, min(life_s, MAX_RECORD_LIFE_S))
        try:
            await self._publish(run_id)
        except Unavailable as error:  # e.g. on a busy machine; maintenance retries
            _log.warning("our record is not published yet", cause=str(error))

    async def revise(self, run_id: RunId, record: PeerRecord) -> None:
        """Replace our record of an announced run; a failed publish is retried."""
        self._announcements[run_id] = replace(self._announcements[run_id], record=record)
        self._due_at[run_id] = 0.0
        with suppress(Unavailable):
            await self._publish(run_id)

    async def find_runs(self) -> tuple[FoundRun, ...]:
        """Return the runs that peers of this network list, by descending peer count."""
        entries = await self._require_dht().get(RUNS_KEY)
        return parse_run_listings(value for value, _ in entries.values())

    async def lookup(self, run_id: RunId) -> dict[PeerId, FoundPeer]:
        """Return the records of a run's peers, including our own, and tell `paths` of them."""
        peers = {}
        entries = await self._require_dht().get(run_key(run_id))
        for subkey, (value, expires_at_s) in entries.items():
            peer = owner_of(subkey)
            if peer is None or not isinstance(value, bytes):
                continue
            with suppress(RemoteError):
                peers[peer] = parse_peer_record(peer, value, expires_at_s)
        for peer, found in peers.items():
            self.paths.learn(peer, found.addresses, is_hub=found.record.is_hub)
        return peers

    async def meet(self, run_id: RunId) -> None:
        """Connect to some peers of a run without announcing it, so that our gossip reaches them."""
        await self._connect_neighbours(await self.lookup(run_id))

    def _require_dht(self) -> Dht:
        if self._dht is None:
            raise daemon_gone()
        return self._dht

    async def _join_with_retries(self, dht: Dht) -> Attempt:
        """Dial all bootstrap addresses with backoff, until one works or the timeout expires."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + JOIN_TIMEOUT_S
        backoff_s = _FIRST_BACKOFF_S
        # libp2p reports the real cause once, then only "dial backoff" for 5 s
        failures: tuple[PsycheError, ...] = ()
        while True:
            attempt = await try_addresses(self.paths, dht, self._bootstrap, self._clock)
            if attempt.reached or self._is_seed:
                return attempt
            failures = failures or attempt.failures
            again = await self._dial_known_peers(dht)
            if again.reached:
                return again
            if self._met_before:
                _log.warning("no known peer is reachable yet; retrying")
                return again
            is_permanent = all(isinstance(f, ConfigError) for f in failures)
            if is_permanent or clock() + backoff_s > deadline:
                raise bootstrap_error(failures)
            await asyncio.sleep(backoff_s)
            backoff_s *= 2

    async def _supervise(self, generation: int) -> None:
        """Run maintenance for each successive generation of the daemon."""
        while True:
            stopped = asyncio.create_task(self._daemon.stopped(generation))
            upkeep = asyncio.create_task(self._maintain())
            try:
                await asyncio.wait({stopped, upkeep}, return_when=asyncio.FIRST_COMPLETED)
                if upkeep.done():
                    upkeep.result()  # re-raises a bug: the task never returns
            finally:
                await cancel_all([stopped, upkeep])
            generation = await self._restart_dht(generation)

    async def _restart_dht(self, generation: int) -> int:
        """Replace a dead daemon's DHT node with one on the restarted daemon."""
        self._abandon()
        self._dht = None
        while self._dht is None:
            generation = await self._daemon.running(generation)
            with suppress(Unavailable):
                self._dht = await self._start_dht()
        self._publish_all_soon()
        return generation

    def _publish_all_soon(self) -> None:
        self._due_at = dict.fromkeys(self._announcements, 0.0)

    async def _start_dht(self) -> Dht:
        """Start a DHT node on the running daemon; raise Unavailable as soon as that dies."""
        control = self._daemon.control
        stopped = asyncio.create_task(self._daemon.stopped(self._daemon.generation))
        starting = asyncio.create_task(Dht.start(control.path, self._validator))
        is_wanted = False
        try:
            await asyncio.wait({stopped, starting}, return_when=asyncio.FIRST_COMPLETED)
            is_wanted = starting.done()
        finally:
            stopped.cancel()
            if not is_wanted:
                await cancel_all([starting])
                if not starting.cancelled() and starting.exception() is None:  # started just now
                    starting.result().abandon()
        if not is_wanted:
            raise daemon_gone()
        return starting.result()

    async def _maintain(self) -> None:
        """Redial peers and refresh records until the daemon dies."""
        while True:
            try:
                await self._redial()
                for run_id in list(self._announcements):
                    await self._refresh(run_id)
                pause_s = self._pause_s()
            except PsycheError as error:
                _log.debug("discovery failed; retrying", cause=str(error))
                pause_s = min(_RETRY_S, self._redial_interval_s)
            await asyncio.sleep(pause_s)

    def _pause_s(self) -> float:
        """Return the seconds until the next redial or publication, whichever is due first."""
        now = self._clock.monotonic_s()
        spacing = compute_spacing(len(self.paths.host.connections))
        due_in = [due_at - now for due_at in self._due_at.values()]
        return max(0.1, min([self._redial_interval_s * spacing, *due_in]))

    async def _redial(self) -> None:
        """Redial disconnected bootstrap peers; on success, merge with their swarm."""
        dht = self._require_dht()
        connected = frozenset(await self.paths.host.refresh())
        if await dht.set_client_mode(self.paths.own.is_hidden):
            await dht.explore()
        # With an empty routing table, the DHT has dropped even the connected peers as unresponsive.
        # So treat all of them as disconnected.
        if dht.is_alone:
            connected = frozenset()
        # a peer whose connection ended may have restarted, and lost its records
        unbroken = connected - self.paths.lost
        missing = [address for address in self._bootstrap if address.peer not in unbroken]
        attempt = await try_addresses(self.paths, dht, missing, self._clock, KNOWN_PEER_TIMEOUT_S)
        self.paths.lost -= set(attempt.reached)
        if not attempt.reached and dht.is_alone:
            attempt = await self._dial_known_peers(dht)
        elif not attempt.reached and self._clock.monotonic_s() >= self._redial_known_at:
            # known peers may have restarted and formed a separate swarm
            self._redial_known_at = self._clock.monotonic_s() + KNOWN_PEER_INTERVAL_S
            attempt = await self._dial_known_peers(dht, connected)
        if attempt.reached:
            await dht.explore()
            self._publish_all_soon()
            reached = ", ".join(short_id(peer) for peer in attempt.reached)
            _log.debug("connected to peers", peers=reached)
        try:
            require_clock(attempt)
        except ResourceError as error:
            _log.error("clock skew detected", cause=str(error))

    async def _dial_known_peers(
        self, dht: Dht, connected: Collection[PeerId] = frozenset()
    ) -> Attempt:
        """Dial the peers known from earlier sessions that are not connected."""
        addresses = [address for address in self._met_before if address.peer not in connected]
        return await try_addresses(self.paths, dht, addresses, self._clock, KNOWN_PEER_TIMEOUT_S)

    async def _refresh(self, run_id: RunId) -> None:
        peers = await self.lookup(run_id)
        await self._connect_neighbours(peers)
        await self._record_known_peers(peers)
        ours = peers.get(self._daemon.peer_id)
        if ours and self._is_overwritten(run_id, ours):
            _log.error("another process uses this identity", peer=self._daemon.peer_id)
        if self._clock.monotonic_s() >= self._due_at.get(run_id, 0.0) or ours is None:
            await self._publish(run_id)

    async def _record_known_peers(self, peers: dict[PeerId, FoundPeer]) -> None:
        """Pass the addresses of the run's connected peers to `on_met`, to be kept for a restart.

        A connection proves that its peer is alive, so those addresses come first. Previously known
        addresses follow as far as there is room, because their peers may return.
        """
        connected = await self._daemon.control.connected_peers()
        near = (peer for peer in self._rank_others(peers) if peer in connected)
        met = tuple(
            address.with_peer(peer)
            for peer in near
            for address in peers[peer].addresses[:MAX_ADDRESSES]
        )
        here = {address.peer for address in met}
        met += tuple(address for address in self._met_before if address.peer not in here)
        if here and met[:MAX_KNOWN_ADDRESSES] != self._met_before:
            self._met_before = met[:MAX_KNOWN_ADDRESSES]
            self._on_met(self._met_before)

    def _is_overwritten(self, run_id: RunId, ours: FoundPeer) -> bool:
        """Return whether another process with our key has published a record after our last one.

        An older record of another process is no conflict: this peer may have left it before a
        restart.
        """
        announcement = self._announcements[run_id]
        if announcement.expires_at_s is None:
            return False
        is_later = announcement.expires_at_s < ours.expires_at_s
        return is_later and ours.record.instance != announcement.record.instance

    async def _publish(self, run_id: RunId) -> None:
        announcement = self._announcements[run_id]
        life_s = announcement.life_s
        name = announcement.name
        expires_at_s = self._clock.time_ms() / 1000 + life_s
        if not await self._store(run_key(run_id), announcement.record, life_s):
            raise Unavailable("no DHT node stored our record", "it is republished automatically")
        announcement = self._announcements[run_id]  # `revise` may have replaced it meanwhile
        self._announcements[run_id] = replace(announcement, expires_at_s=expires_at_s)
        if name:
            await self._store(RUNS_KEY, RunListing(run_id, name), life_s)
        self._due_at[run_id] = self._clock.monotonic_s() + life_s / 3

    async def _store(self, key: str, message: object, life_s: float) -> bool:
        expires_at_s = self._clock.time_ms() / 1000 + life_s
        subkey = subkey_of(self._daemon.peer_id)
        return await self._require_dht().store(key, subkey, encode(message), expires_at_s)

    async def _connect_neighbours(self, peers: dict[PeerId, FoundPeer]) -> None:
        """Connect to some peers of the run, so that its gossip forms one mesh.

        Random others replace unreachable ones: an attacker may have published hundreds of records.
        """
        connected = await self.paths.host.refresh()
        others = self._rank_others(peers)
        reached = await asyncio.gather(*map(self.paths.connect, others[:NEIGHBOURS]))
        rest = [peer for peer in others[NEIGHBOURS:] if peer not in connected]
        unreached = len(reached) - sum(reached)
        stand_ins = random.SystemRandom().sample(rest, min(len(rest), unreached))
        await asyncio.gather(*map(self.paths.connect, stand_ins))

    def _rank_others(self, peers: Iterable[PeerId]) -> list[PeerId]:
        """Return the other peers in a pseudorandom order that is specific to this peer."""
        own_key = public_key_from_peer_id(self._daemon.peer_id)
        return sorted(
            (peer for peer in peers if peer != self._daemon.peer_id),
            key=lambda peer: hash_parts("neighbour", own_key, public_key_from_peer_id(peer)),
        )

    async def _require_identity_free(self, run_id: RunId, record: PeerRecord) -> None:
        """Raise ResourceError if another process that is still alive has a record under our key."""
        ours = (await self.lookup(run_id)).get(self._daemon.peer_id)
        if ours is None or ours.record.instance == record.instance:
            return
        await self._require_no_duplicate_host(ours.addresses)

    async def _require_no_duplicate_host(self, addresses: Iterable[Multiaddr]) -> None:
        """Raise ResourceError if a host with our key answers at one of our listed addresses."""
        us = self._daemon.peer_id
        # At one of our own ports, the host that answers could be this very process.
        ports_here = {address.port for address in self._daemon.listen}
        for address in addresses:
            if address.port not in ports_here and await may_be_at(us, address, _PROBE_TIMEOUT_S):
                raise ResourceError(
                    f"the identity {us} is in use by the peer at {address}",
                    "stop that peer, or use a new --home, which gets a key of its own",
                )
