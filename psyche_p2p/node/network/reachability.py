"""NAT detection and fallback to a relay.

At start-up two peers are asked to dial this one back. If they cannot, or with --reach relay, the
peer becomes a DHT client and accepts connections through a relay.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol, TypeAlias

from psyche_p2p.certificate import TlsCertificate
from psyche_p2p.errors import PsycheError, Unavailable
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import BlobHash, PeerId, RunId, public_key_from_peer_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.bulk.client import Contact, require_direct
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.dial_back import (
    AGREEING_ANSWERS,
    Reach,
    Reachability,
    ask_over_grpc,
    find_reachability,
)
from psyche_p2p.net.libp2p.ports import has_moved
from psyche_p2p.net.relay.client import LocalPorts, RelayListener, RelayUser
from psyche_p2p.net.relay.probe import try_relay
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.net.transport.relay_address import (
    RelayAddress,
    is_relay_address,
    parse_relay_address,
)
from psyche_p2p.node.network.bulk_endpoint import BulkEndpoint
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.node.options import PeerOptions, Reached
from psyche_p2p.wire import PeerRecord
from psyche_p2p.wire.requests import DialBackReport, DialBackRequest

Locate: TypeAlias = Callable[[PeerRecord], Awaitable[PeerRecord]]
"""Returns the given record with this peer's current addresses."""
_HELPER_TIMEOUT_S = 60.0
_ADDRESS_CHECK_S = 30.0
_TEST_AGAIN_S = {Reach.UNREACHABLE: 600.0, Reach.UNKNOWN: 60.0}
_log = get_logger(__name__)


class DialBackTest:
    """Dial-back test of this peer's reachability."""

    def __init__(self, directory: PeerDirectory, fingerprint: bytes, port: int) -> None:
        self._directory = directory
        self._request = DialBackRequest(BlobHash(fingerprint), (port,))
        self._port = port

    async def run(self) -> Reachability | None:
        """Run the test and log its verdict; None if there is no peer to ask."""
        helpers = await self._wait_for_helpers()
        if not helpers:
            return None
        result = await find_reachability(helpers, self._ask, self._port)
        log = _log.warning if result.reach is Reach.UNREACHABLE else _log.info
        log("reachability", verdict=result.reach.value, why=str(result))
        return result

    async def _ask(self, helper: Contact) -> DialBackReport:
        require_direct(helper)
        return await ask_over_grpc(helper, self._request)

    async def _wait_for_helpers(self) -> list[Contact]:
        """Wait for two peers to ask, and return those that are known at the timeout."""
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(
                self._directory.find_join_endpoints(AGREEING_ANSWERS), _HELPER_TIMEOUT_S
            )
        contacts = self._directory.join_endpoints().values()
        # last, peers behind a relay: to them this peer's calls come from their own machine
        return sorted(contacts, key=lambda contact: is_relay_address(contact.address))


async def maintain_reachability(
    options: PeerOptions,
    user: RelayUser,
    record: PeerRecord,
    locate: Locate,
    discovery: Discovery,
    directory: PeerDirectory,
    bulk: BulkEndpoint,
    own: TlsCertificate,
) -> None:
    """Keep this peer reachable until cancelled, preferring its bootstrap peers' relays."""
    test = DialBackTest(directory, own.fingerprint, bulk.members.ports[0])
    preferred = frozenset(address.peer for address in options.bootstrap if address.peer is not None)

    async def stay(here: PeerRecord) -> None:
        keepalive = RelayKeepalive(
            user, discovery, here, bulk.local_ports, options.reach.relay, preferred
        )
        await stay_reachable(options, test, keepalive, discovery.become_client)

    await follow_moves(record, locate, partial(discovery.revise, user.run_id), stay)


async def follow_moves(
    record: PeerRecord,
    locate: Locate,
    revise: Callable[[PeerRecord], Awaitable[None]],
    stay: Callable[[PeerRecord], Coroutine[None, None, None]],
) -> None:
    """Run `stay`, and restart it with a revised record whenever this peer's address changes.

    That happens when a laptop changes networks or a DHCP lease is replaced.
    """
    while True:
        staying = asyncio.create_task(stay(record), name="stay-reachable")
        try:
            record = await _until_moved(record, locate, staying)
        finally:
            await cancel_all([staying])
        _log.info("this machine's address changed", address=", ".join(record.bulk_addresses))
        await revise(record)


async def _until_moved(
    record: PeerRecord, locate: Locate, staying: asyncio.Task[None]
) -> PeerRecord:
    while True:
        done, _ = await asyncio.wait({staying}, timeout=_ADDRESS_CHECK_S)
        if done:
            staying.result()
            await asyncio.sleep(_ADDRESS_CHECK_S)
        with suppress(Unavailable):  # the daemon is restarting
            current = await locate(record)
            if current.bulk_addresses and has_moved(_host_of(record), _host_of(current)):
                return current


def _host_of(record: PeerRecord) -> str:
    host, _, _ = record.bulk_addresses[0].rpartition(":")
    return host.strip("[]")


async def stay_reachable(
    options: PeerOptions,
    test: DialBackTest,
    keepalive: RelayKeepalive,
    become_client: Callable[[], Awaitable[None]],
) -> None:
    """Test reachability and use a relay for as long as one is needed.

    A peer that is itself a relay stays direct, whatever the test finds.
    """
    how = Reached.DIRECT if options.relay else options.reach.how
    if how is Reached.RELAY:
        await keepalive.run()
        return
    result = await test.run()
    if how is Reached.DIRECT:
        return
    if result is None:
        _log.info("no peer is available yet to test this machine's reachability")
    while result is None:
        result = await test.run()
    if not result.needs_relay:
        return
    if result.reach is Reach.UNREACHABLE:
        await become_client()
    relay_task = asyncio.create_task(keepalive.run(), name="detour")
    try:
        await _until_reachable(test, result, relay_task)
    finally:
        relay_task.cancel()
        await asyncio.gather(relay_task, return_exceptions=True)
    await keepalive.end()


async def _until_reachable(
    test: DialBackTest, result: Reachability | None, relay_task: asyncio.Task[None]
) -> None:
    """Repeat the test until no relay is needed; re-raise a failure of the relay task."""
    pause_s = 0.0
    while result is None or result.needs_relay:
        pause_s = pause_s if result is None else _TEST_AGAIN_S[result.reach]
        await asyncio.wait({relay_task}, timeout=pause_s)
        if relay_task.done():
            relay_task.result()
        result = await test.run()


REGISTER_S = 10.0
LOST_AFTER_S = 10.0
"""Time that a relay has to come back after a restart."""
TRY_AGAIN_S = 300.0
_FIRST_PAUSE_S = 0.5
_LONGEST_PAUSE_S = 10.0


class Announcements(Protocol):
    """The subset of `Discovery` that `RelayKeepalive` uses."""

    async def find_relays(self) -> tuple[str, ...]:
        """Return the addresses of the network's relays."""

    async def revise(self, run_id: RunId, record: PeerRecord) -> None:
        """Publish a new record for this peer."""


class RelayKeepalive:
    """Keeper of this peer's registration at a relay."""

    def __init__(
        self,
        user: RelayUser,
        discovery: Announcements,
        record: PeerRecord,
        local_ports: LocalPorts,
        relay: RelayAddress | None,
        preferred: frozenset[PeerId],
    ) -> None:
        """`record` holds the direct addresses.

        `relay`, if given, is the only one to use; the relays of `preferred` peers are tried first.
        """
        self._user = user
        self._discovery = discovery
        self._record = record
        self._local_ports = local_ports
        self._relay = relay
        self._preferred = preferred
        self._last_warning = ""

    async def run(self) -> None:
        """Stay registered at a relay, failing over to others, until cancelled."""
        pause_s = _FIRST_PAUSE_S
        while True:
            relays = await self._find_relays()
            if relays == [] and pause_s > _FIRST_PAUSE_S:
                self._warn_once(
                    "no relay found: peers that cannot dial this machine cannot fetch from it"
                )
            for relay in relays or ():
                if await self._stay_at(relay):
                    pause_s = _FIRST_PAUSE_S
                    break  # there may be others by now
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    async def end(self) -> None:
        """Publish the direct addresses again."""
        await self._discovery.revise(self._user.run_id, self._record)
        _log.info("this machine is directly reachable; relay no longer needed")

    async def _stay_at(self, relay: RelayAddress) -> bool:
        """Use a relay until it is lost, and return whether it accepted this peer."""
        async with RelayListener(self._user, relay, self._local_ports) as listener:
            try:
                await asyncio.wait_for(listener.is_listening.wait(), REGISTER_S)
            except asyncio.TimeoutError:
                self._warn("relay unusable", relay, listener.last_problem)
                return False
            if not await self._passes_probe(relay):
                return False
            here = (str(relay),)
            record = replace(self._record, bulk_addresses=here, joiner_addresses=here)
            await self._discovery.revise(self._user.run_id, record)
            _log.info("others reach this machine through a relay", relay=str(relay))
            self._last_warning = ""
            await self._until_useless(listener, relay)
            return True

    async def _until_useless(self, listener: RelayListener, relay: RelayAddress) -> None:
        """Wait until the relay is lost or fails its throughput probe."""
        lost = asyncio.create_task(listener.lost(LOST_AFTER_S))
        try:
            while not lost.done():
                await asyncio.wait({lost}, timeout=TRY_AGAIN_S)
                if listener.is_listening.is_set() and not await self._passes_probe(relay):
                    return
        finally:
            lost.cancel()
        self._warn("relay lost; looking for another", relay, listener.last_problem)

    def _warn(self, message: str, relay: RelayAddress, cause: str) -> None:
        self._warn_once(message, relay=str(relay), cause=cause)

    def _warn_once(self, message: str, **details: str) -> None:
        line = f"{message} {details}"
        if line != self._last_warning:
            self._last_warning = line
            _log.warning(message, **details)

    async def _passes_probe(self, relay: RelayAddress) -> bool:
        verdict = await try_relay(self._user, relay)
        if not verdict.is_trusted:
            self._warn("relay unusable", relay, str(verdict))
        return verdict.is_trusted

    async def _find_relays(self) -> list[RelayAddress] | None:
        """List relays to try: the bootstrap peers' first, the rest in an order that differs per
        peer.

        Returns None if the DHT lookup fails.
        """
        if self._relay is not None:
            return [self._relay]
        try:
            relays = [parse_relay_address(text) for text in await self._discovery.find_relays()]
        except PsycheError as error:
            _log.debug("relay lookup failed", cause=str(error))
            return None
        own = public_key_from_peer_id(self._user.identity.peer_id)
        others = [relay for relay in relays if relay.peer != self._user.identity.peer_id]

        def rank(relay: RelayAddress) -> tuple[bool, bytes]:
            key = public_key_from_peer_id(relay.peer)
            return relay.peer not in self._preferred, hash_parts("relay choice", own, key)

        return sorted(others, key=rank)
