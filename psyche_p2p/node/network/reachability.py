"""Whether others can reach this machine, and how: found out at the start, mended through a relay.

One line says what two peers found that were asked to dial us. Where that is bad news, or the
operator says so, the peer keeps nothing for the DHT and has others come through a relay.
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
from psyche_p2p.net.relay.client import LocalDoors, RelayListener, RelayUser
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
"""The same record with where this peer is at present."""
_PATIENCE_S = 60.0
_LOOK_AGAIN_S = 30.0
_TEST_AGAIN_S = {Reach.UNREACHABLE: 600.0, Reach.UNKNOWN: 60.0}
_log = get_logger(__name__)


class SelfTest:
    """Asks peers to dial us back."""

    def __init__(self, directory: PeerDirectory, fingerprint: bytes, port: int) -> None:
        self._directory = directory
        self._request = DialBackRequest(BlobHash(fingerprint), (port,))
        self._port = port

    async def run(self) -> Reachability | None:
        """What they found; None while nobody is there. One line says it."""
        helpers = await self._wait_for_helpers()
        if not helpers:
            return None
        found = await find_reachability(helpers, self._ask, self._port)
        say = _log.warning if found.reach is Reach.UNREACHABLE else _log.info
        say("reachability", verdict=found.reach.value, why=str(found))
        return found

    async def _ask(self, helper: Contact) -> DialBackReport:
        require_direct(helper)
        return await ask_over_grpc(helper, self._request)

    async def _wait_for_helpers(self) -> list[Contact]:
        """Two peers that we can dial, or however many there are when patience ends."""
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(
                self._directory.find_join_endpoints(AGREEING_ANSWERS), _PATIENCE_S
            )
        doors = self._directory.join_endpoints().values()
        # who is reached through a relay itself sees us come from its own machine
        return sorted(doors, key=lambda door: is_relay_address(door.address))


async def reaching(
    options: PeerOptions,
    user: RelayUser,
    record: PeerRecord,
    locate: Locate,
    discovery: Discovery,
    directory: PeerDirectory,
    bulk: BulkEndpoint,
    own: TlsCertificate,
) -> None:
    """Have others reach this machine, through our bootstrap peers' relays first if at all."""
    test = SelfTest(directory, own.fingerprint, bulk.members.ports[0])
    known = frozenset(one.peer for one in options.bootstrap if one.peer is not None)

    async def stay(here: PeerRecord) -> None:
        detour = Detour(user, discovery, here, bulk.doors, options.reach.relay, known)
        await stay_reachable(options, test, detour, discovery.become_client)

    await follow_moves(record, locate, partial(discovery.revise, user.run_id), stay)


async def follow_moves(
    record: PeerRecord,
    locate: Locate,
    revise: Callable[[PeerRecord], Awaitable[None]],
    stay: Callable[[PeerRecord], Coroutine[None, None, None]],
) -> None:
    """Have `stay` keep others able to reach us, and begin anew whenever our address is another.

    A laptop is taken along, a router gives out addresses anew.
    """
    while True:
        staying = asyncio.create_task(stay(record), name="stay-reachable")
        try:
            record = await _until_moved(record, locate, staying)
        finally:
            await cancel_all([staying])
        _log.info("this machine has another address", address=", ".join(record.bulk_addresses))
        await revise(record)


async def _until_moved(
    record: PeerRecord, locate: Locate, staying: asyncio.Task[None]
) -> PeerRecord:
    while True:
        done, _ = await asyncio.wait({staying}, timeout=_LOOK_AGAIN_S)
        if done:
            staying.result()
            await asyncio.sleep(_LOOK_AGAIN_S)
        with suppress(Unavailable):  # the daemon is started again
            found = await locate(record)
            if found.bulk_addresses and has_moved(_host_of(record), _host_of(found)):
                return found


def _host_of(record: PeerRecord) -> str:
    host, _, _ = record.bulk_addresses[0].rpartition(":")
    return host.strip("[]")


async def stay_reachable(
    options: PeerOptions,
    test: SelfTest,
    detour: Detour,
    become_client: Callable[[], Awaitable[None]],
) -> None:
    """Have others reach this machine, for as long as this runs.

    Who relays for others is told to be dialled by them: bad news changes nothing.
    """
    how = Reached.DIRECT if options.relay else options.reach.how
    if how is Reached.RELAY:
        await detour.run()
        return
    found = await test.run()
    if how is Reached.DIRECT:
        return
    if found is None:
        _log.info("nobody is there yet to tell whether this machine can be reached")
    while found is None:
        found = await test.run()
    if not found.needs_relay:
        return
    if found.reach is Reach.UNREACHABLE:
        await become_client()
    going = asyncio.create_task(detour.run(), name="detour")
    try:
        await _until_reachable(test, found, going)
    finally:
        going.cancel()
        await asyncio.gather(going, return_exceptions=True)
    await detour.end()


async def _until_reachable(
    test: SelfTest, found: Reachability | None, going: asyncio.Task[None]
) -> None:
    """Test again now and then; what the detour cannot bear is raised here."""
    pause_s = 0.0
    while found is None or found.needs_relay:
        pause_s = pause_s if found is None else _TEST_AGAIN_S[found.reach]
        await asyncio.wait({going}, timeout=pause_s)
        if going.done():
            going.result()
        found = await test.run()


REGISTER_S = 10.0
LOST_AFTER_S = 10.0
"""A relay that is started again within this is waited for."""
TRY_AGAIN_S = 300.0
_FIRST_PAUSE_S = 0.5
_LONGEST_PAUSE_S = 10.0


class Announcements(Protocol):
    """The part of discovery that this needs."""

    async def find_relays(self) -> tuple[str, ...]:
        """Addresses of relays."""

    async def revise(self, run_id: RunId, record: PeerRecord) -> None:
        """Publish another record of this peer."""


class Detour:
    """Keeps this peer reachable through a relay while `run` runs."""

    def __init__(
        self,
        user: RelayUser,
        discovery: Announcements,
        record: PeerRecord,
        doors: LocalDoors,
        relay: RelayAddress | None,
        preferred: frozenset[PeerId],
    ) -> None:
        """What `record` says holds when this peer can be dialled.

        `relay` is the only one to use; `preferred` are those whose relays are tried first.
        """
        self._user = user
        self._discovery = discovery
        self._record = record
        self._doors = doors
        self._relay = relay
        self._preferred = preferred
        self._said = ""

    async def run(self) -> None:
        """Be at one relay or on the way to one, until cancelled."""
        pause_s = _FIRST_PAUSE_S
        while True:
            relays = await self._find_relays()
            if relays == [] and pause_s > _FIRST_PAUSE_S:
                self._say("no relay is known: who cannot dial this machine fetches nothing from it")
            for relay in relays or ():
                if await self._stay_at(relay):
                    pause_s = _FIRST_PAUSE_S
                    break  # there may be others by now
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    async def end(self) -> None:
        """Say that this machine can be dialled after all."""
        await self._discovery.revise(self._user.run_id, self._record)
        _log.info("others dial this machine, and need no relay any more")

    async def _stay_at(self, relay: RelayAddress) -> bool:
        """Whether the relay took us; returns when it is lost."""
        async with RelayListener(self._user, relay, self._doors) as listener:
            try:
                await asyncio.wait_for(listener.is_listening.wait(), REGISTER_S)
            except asyncio.TimeoutError:
                self._warn("a relay is no help", relay, listener.last_problem)
                return False
            if not await self._carries(relay):
                return False
            here = (str(relay),)
            record = replace(self._record, bulk_addresses=here, joiner_addresses=here)
            await self._discovery.revise(self._user.run_id, record)
            _log.info("others reach this machine through a relay", relay=str(relay))
            self._said = ""
            await self._until_useless(listener, relay)
            return True

    async def _until_useless(self, listener: RelayListener, relay: RelayAddress) -> None:
        """Wait until the relay is lost, or does not carry enough any more."""
        lost = asyncio.create_task(listener.lost(LOST_AFTER_S))
        try:
            while not lost.done():
                await asyncio.wait({lost}, timeout=TRY_AGAIN_S)
                if listener.is_listening.is_set() and not await self._carries(relay):
                    return
        finally:
            lost.cancel()
        self._warn("the relay is lost, looking for one", relay, listener.last_problem)

    def _warn(self, what: str, relay: RelayAddress, cause: str) -> None:
        """Once, and not each time that the same is tried and fails again."""
        self._say(what, relay=str(relay), cause=cause)

    def _say(self, what: str, **details: str) -> None:
        line = f"{what} {details}"
        if line != self._said:
            self._said = line
            _log.warning(what, **details)

    async def _carries(self, relay: RelayAddress) -> bool:
        verdict = await try_relay(self._user, relay)
        if not verdict.is_trusted:
            self._warn("a relay is no help", relay, str(verdict))
        return verdict.is_trusted

    async def _find_relays(self) -> list[RelayAddress] | None:
        """Those to try, our bootstrap peers' first, the others differently for each peer.

        None if that cannot be told now.
        """
        if self._relay is not None:
            return [self._relay]
        try:
            found = [parse_relay_address(text) for text in await self._discovery.find_relays()]
        except PsycheError as error:
            _log.debug("no relays can be looked for", cause=str(error))
            return None
        own = public_key_from_peer_id(self._user.identity.peer_id)
        others = [one for one in found if one.peer != self._user.identity.peer_id]

        def rank(one: RelayAddress) -> tuple[bool, bytes]:
            key = public_key_from_peer_id(one.peer)
            return one.peer not in self._preferred, hash_parts("relay choice", own, key)

        return sorted(others, key=rank)
