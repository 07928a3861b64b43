"""A run seen from outside: found, described, its log fetched and checked, and no part taken in it.

A visitor has an identity of the moment, and announces nothing. It may keep how far it has checked.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeAlias

from psyche_p2p.clock import Clock
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import (
    State,
    apply_owner_command,
    compute_block_hash,
    decode_state,
    encode_state,
    genesis_hash,
)
from psyche_p2p.coordinator.log_format import LogHead, begin_log
from psyche_p2p.coordinator.membership import apply_revoke
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.errors import PsycheError, Rejected, Unavailable
from psyche_p2p.files import write_atomically
from psyche_p2p.hashing import DIGEST_BYTES, hash_parts
from psyche_p2p.identity import Identity
from psyche_p2p.ids import Height, PeerId, RunId, Signature, View, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.bulk.client import BulkClient, Contact, Patience
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.gossip.pubsub import ACCEPTED, Gossip, Validation, ignore
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.relay.client import RelayPaths, RelayUser
from psyche_p2p.net.sync.run_description import most_described, typical_losses
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.net.transport.auth import MemberTrust
from psyche_p2p.node.network.find_run import describe, fetch_config, find_run
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.node.sync.catch_up import catch_up
from psyche_p2p.wire import DecidedBlock, Envelope, Vote, seal
from psyche_p2p.wire.commands import OwnerCommand, Revoke
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder, Revocation, SignedInvitation
from psyche_p2p.wire.requests import LossReport

Names: TypeAlias = dict[PeerId, str]
_COMPARED = 4
_LISTEN = (parse_multiaddr("/ip4/127.0.0.1/tcp/0"),)  # a visitor calls, and is not called


@dataclass
class Visitor:
    """What a visitor knows of the run, as far as it has looked."""

    run_id: RunId
    config: RunConfig
    daemon: Daemon
    discovery: Discovery
    _client: BulkClient
    _directory: PeerDirectory
    _bookmarks: Bookmarks
    _head: LogHead | None = None
    state: State | None = None
    """After the last block that was fetched and checked; None while the run has not begun."""
    heights: dict[PeerId, Height] = field(default_factory=dict)
    """How long each peer that answered says its log is."""
    losses: tuple[LossReport, ...] = ()
    """What most of them say of the loss."""
    names: Names = field(default_factory=dict)
    """What everybody in the ledger calls itself, those who have left included."""

    async def look(self, on_state: Callable[[State], None] = lambda _: None) -> State | None:
        """Ask everyone who answers, and follow the log to where they say it ends."""
        await self._directory.look()
        doors = list(self._directory.join_endpoints().values())
        described = await describe(self._client, doors, self.run_id)
        self.heights = {one.contact.peer: one.height for one in described}
        self.losses = typical_losses(described)
        if self._head is None:
            self._head = most_described(described)
        if self._head is not None:
            known = self.state or self._recall(self._head)

            def note(state: State) -> None:
                self.names |= find_names(state)
                on_state(state)

            contacts = [one.contact for one in described]
            self.state = await catch_up(known, _Nowhere(), self._client, contacts, note)
            if self.state is not known:
                self._bookmarks.keep(self._head, self.state, self.names)
            await asyncio.gather(*(self._compare(one, self.state) for one in contacts[:_COMPARED]))
        return self.state

    def _recall(self, head: LogHead) -> State:
        """Where the last look ended, or the beginning of the log."""
        state, self.names = self._bookmarks.find(head) or (begin_log(head), {})
        self.names |= find_names(state)
        return state

    async def _compare(self, contact: Contact, state: State) -> None:
        """Say so if a peer has another log: then what we saw may not be the run that is meant."""
        try:
            theirs = await self._client.log(contact, state.height, 1) if state.height else ()
        except PsycheError as error:
            _log.debug("no log to compare", peer=short_id(contact.peer), cause=str(error))
            return
        for decided in theirs:
            found = compute_block_hash(decided.block)
            if decided.block.height == state.height and found != state.block_hash:
                _log.warning(
                    "a peer has another log of this run: ask people of the run which is theirs",
                    peer=short_id(contact.peer),
                    height=state.height,
                    ours=state.block_hash.hex()[:16],
                    theirs=found.hex()[:16],
                )


def find_names(state: State) -> Names:
    """What everybody who is here calls itself; the state forgets it of those who leave."""
    names = {one.peer: one.join.name for one in state.members}
    return names | {one.peer: one.join.name for one in (*state.applicants, *state.entrants)}


class _Nowhere:
    """Keeps no blocks: what they lead to is all that a visitor wants."""

    def append(self, _decided: DecidedBlock) -> None:
        """Let it go."""


@asynccontextmanager
async def visit(
    bootstrap: tuple[Multiaddr, ...],
    wanted: str | None,
    clock: Clock,
    bookmarks: Bookmarks | None = None,
) -> AsyncIterator[Visitor]:
    """Enter the network and find a run by its name or id; Unavailable if it is not there."""
    async with AsyncExitStack() as stack:
        guest = Identity.generate()
        config = DaemonConfig(guest, listen=_LISTEN, is_private=True)
        daemon = await stack.enter_async_context(Daemon(config))
        discovery = await stack.enter_async_context(Discovery(daemon, bootstrap))
        run_id = await find_run(discovery, wanted)
        paths = await stack.enter_async_context(RelayPaths(RelayUser(guest, run_id)))
        client = await stack.enter_async_context(BulkClient(None, Patience(), paths=paths))
        directory = PeerDirectory(
            run_id, guest.peer_id, discovery, MemberTrust(clock), _trust_nobody
        )
        run_config = await fetch_config(client, directory, run_id)
        kept = bookmarks or Bookmarks(None)
        yield Visitor(run_id, run_config, daemon, discovery, client, directory, kept)


async def _trust_nobody() -> None:
    """A visitor serves no members, so there is nothing to renew."""


_LOOK_S = 0.5
_SAY_AGAIN_S = 2.0
_NO_SIGNATURE = Signature(bytes(64))
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Obeyed:
    """The order is in the log."""

    height: Height
    """Of the block that holds it."""
    state: State
    """At the end of the log as it is known by now."""


def require_owner(config: RunConfig, key: Identity) -> None:
    """Rejected, with the reason, unless this key's word counts in the run."""
    owner = config.run.owner
    if not owner:
        raise Rejected(
            f"run {config.run.name} has no owner",
            "only run.owner in its configuration gives it one",
        )
    if key.peer_id != owner:
        raise Rejected(
            f"the key is of {key.peer_id}, run {config.run.name} obeys {owner} alone",
            "give the owner's key with --key",
        )


async def give_order(
    visitor: Visitor,
    key: Identity,
    action: OwnerAction,
    clock: Clock,
    wait_s: float,
    peer: PeerId | None = None,
) -> Obeyed:
    """Have the run do this; Rejected if it would not, Unavailable if nobody decides it."""
    require_owner(visitor.config, key)
    state = await _require_begun(visitor)
    order = OwnerOrder(action, max(state.owner_nonce + 1, clock.time_ms()), peer)
    apply_owner_command(
        state, OwnerCommand(order, _NO_SIGNATURE), trust
    )  # says why it would change nothing

    def is_obeyed(later: State) -> bool:
        if later.owner_nonce > order.nonce:
            raise Rejected("a newer order of the owner overtook this one", "look at: run status")
        return later.owner_nonce == order.nonce

    return await _insist(
        visitor, key, seal(order, state.run_id, key, state.genesis), is_obeyed, wait_s
    )


async def revoke_invitation(
    visitor: Visitor, key: Identity, signed: SignedInvitation, clock: Clock, wait_s: float
) -> Obeyed:
    """Have the log void an invitation, with the key of the run's owner or of its inviter.

    Raises:
        Rejected: the log would refuse the revocation.
        Unavailable: the run has not begun, or did not decide it within `wait_s`.
    """
    state, revocation = await _require_begun(visitor), Revocation(signed)
    at_now = replace(state, time_ms=max(state.time_ms, clock.time_ms()))
    apply_revoke(at_now, Revoke(key.peer_id, revocation, _NO_SIGNATURE), trust)

    def is_revoked(later: State) -> bool:
        return later.roster.find_record(signed.invitation).is_revoked

    sealed = seal(revocation, state.run_id, key, state.genesis)
    return await _insist(visitor, key, sealed, is_revoked, wait_s)


async def _require_begun(visitor: Visitor) -> State:
    state = await visitor.look()
    if state is None:
        raise Unavailable("the run has not begun", "wait until its founders are there")
    return state


async def sign_founding(
    visitor: Visitor, key: Identity, trusted: Collection[PeerId], wait_s: float
) -> State:
    """Sign the beginning that one of these peers signs, as the run's owner, until it has begun.

    Only somebody who trains can tell what a run begins with, so the owner takes a peer's word.
    """
    require_owner(visitor.config, key)
    signed: set[View] = set()

    def judge(envelope: Envelope) -> Validation:
        vote = envelope.message
        is_wanted = isinstance(vote, Vote) and vote.height == 0 and vote.view not in signed
        return ACCEPTED if is_wanted and envelope.sender in trusted else ignore("not asked for")

    async def sign_along(gossip: Gossip) -> None:
        while True:
            vote = (await gossip.receive()).message
            if vote.view not in signed:  # two documents in one attempt would be refused
                signed.add(vote.view)
                await gossip.publish(vote)

    give_up_at = asyncio.get_running_loop().time() + wait_s
    async with Gossip(visitor.daemon, key, visitor.run_id, judge) as gossip:
        signing = asyncio.create_task(sign_along(gossip))
        try:
            while (state := await visitor.look()) is None:
                await _is_heard(visitor, gossip)
                if signing.done():
                    signing.result()
                if asyncio.get_running_loop().time() >= give_up_at:
                    raise Unavailable(*_why_not_founded(signed, trusted, wait_s))
                await asyncio.sleep(_LOOK_S)
        finally:
            await cancel_all([signing])
    return state


def _why_not_founded(
    signed: Collection[View], trusted: Collection[PeerId], wait_s: float
) -> tuple[str, str]:
    if signed:
        return f"the run has not begun after {wait_s:.0f} s", "wait until more founders are there"
    peers = ", ".join(map(short_id, trusted))
    cause = f"{peers} signed no beginning of the run within {wait_s:.0f} s"
    return cause, "give --bootstrap the address of a peer of yours that trains"


async def _insist(
    visitor: Visitor, key: Identity, sealed: bytes, is_done: Callable[[State], bool], wait_s: float
) -> Obeyed:
    """Gossip a signed statement again and again, until a decided block has its effect."""
    found: list[Height] = []

    def note(state: State) -> None:
        if not found and is_done(state):
            found.append(state.height)

    clock = asyncio.get_running_loop().time
    give_up_at, said_at = clock() + wait_s, float("-inf")
    async with Gossip(visitor.daemon, key, visitor.run_id, _deaf) as gossip:
        while True:
            if clock() - said_at >= _SAY_AGAIN_S and await _is_heard(visitor, gossip):
                said_at = clock()
                await gossip.pass_on(sealed)
            state = await visitor.look(note)
            if found and state is not None:
                return Obeyed(found[0], state)
            if clock() >= give_up_at:
                raise Unavailable(
                    f"the log does not hold the order after {wait_s:.0f} s",
                    "it was said and may still be obeyed: look at psyche-peer run status",
                )
            await asyncio.sleep(_LOOK_S)


async def _is_heard(visitor: Visitor, gossip: Gossip) -> bool:
    """Whether somebody of the run is connected; connects to some of its peers if not."""
    try:
        if await gossip.peers():
            return True
        await visitor.discovery.meet(visitor.run_id)
        return bool(await gossip.peers())
    except Unavailable as error:
        _log.debug("not connected yet", cause=str(error))
        return False


def _deaf(_envelope: Envelope) -> Validation:
    return ignore("whoever only gives an order listens to nobody")


class Bookmarks:
    """One for each beginning of a run; without a folder, none is kept."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder

    def find(self, head: LogHead) -> tuple[State, Names] | None:
        """The state to go on from, with all names; None if there is none, or it is damaged."""
        if self._folder is None:
            return None
        try:
            data = self._path(self._folder, head).read_bytes()
            check, kept = data[:DIGEST_BYTES], data[DIGEST_BYTES:]
            if check != _check(kept):
                return None
            names, _, encoded = kept.partition(b"\n")
            return decode_state(encoded, head.config), json.loads(names)
        except (OSError, PsycheError) as error:
            _log.debug("no bookmark", cause=str(error))
            return None

    def keep(self, head: LogHead, state: State, names: Names) -> None:
        """Go on from this state the next time; a folder that cannot be written costs only time."""
        if self._folder is None:
            return
        known = {one.peer: names[one.peer] for one in state.accounts if one.peer in names}
        kept = json.dumps(known).encode() + b"\n" + encode_state(state)
        try:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            write_atomically(self._path(self._folder, head), _check(kept) + kept, mode=0o600)
        except (OSError, PsycheError) as error:
            _log.debug("no bookmark kept", cause=str(error))

    def _path(self, folder: Path, head: LogHead) -> Path:
        return folder / genesis_hash(head.genesis).hex()[:32]


def _check(kept: bytes) -> bytes:
    return hash_parts("bookmark with names", kept)
