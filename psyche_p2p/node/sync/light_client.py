"""A light client: it finds a run and verifies its block log without taking part.

It uses an ephemeral identity, announces nothing, and can bookmark the last verified state. The
owner's commands are sent through it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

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
from psyche_p2p.ids import Height, PeerId, RunId, Signature, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.ask import ask_peers
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.gossip.pubsub import Gossip, Validation, ignore
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.network import Network
from psyche_p2p.net.sync.anchor_fetch import fetch_epochs
from psyche_p2p.net.sync.run_description import median_losses, most_common_head
from psyche_p2p.net.transport.auth import MemberTrust
from psyche_p2p.node.host import Host
from psyche_p2p.node.network.find_run import describe, fetch_config, find_run
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.node.sync.catch_up import catch_up
from psyche_p2p.wire import Envelope, FrameDecoder, encode_frame, open_envelope, seal
from psyche_p2p.wire.commands import OwnerCommand, Revoke
from psyche_p2p.wire.messages import OwnerOrder, Revocation, SignedInvitation
from psyche_p2p.wire.requests import LossReport

_COMPARED = 4


@dataclass(frozen=True, slots=True)
class Bookmark:
    """The last verified state, and that at its epoch's start, which verifies the next anchor."""

    start: State
    state: State


@dataclass
class LightClient:
    """A light client's view of a run, as of the last `look`."""

    run_id: RunId
    config: RunConfig
    network: Network
    _client: BulkClient
    _directory: PeerDirectory
    _bookmarks: Bookmarks
    _head: LogHead | None = None
    _mark: Bookmark | None = None
    heights: dict[PeerId, Height] = field(default_factory=dict)
    """The log height that each responding peer reports."""
    losses: tuple[LossReport, ...] = ()
    """The median of the losses that peers report."""

    @property
    def state(self) -> State | None:
        """The state after the last verified block; None before genesis."""
        return None if self._mark is None else self._mark.state

    async def look(self, on_state: Callable[[State], None] = lambda _: None) -> State | None:
        """Query all peers, then fetch and verify the log up to its head."""
        await self._directory.look()
        endpoints = list(self._directory.join_endpoints().values())
        described = await describe(self._client, endpoints, self.run_id)
        self.heights = {description.contact.peer: description.height for description in described}
        self.losses = median_losses(described)
        if self._head is None:
            self._head = most_common_head(described)
        if self._head is not None:
            known = self._mark = self._mark or self._load_bookmark(self._head)

            def note(state: State) -> None:
                start = (self._mark or known).start
                self._mark = Bookmark(state if state.epoch > start.epoch else start, state)
                on_state(state)

            contacts = [description.contact for description in described]
            ahead = [other for other in contacts if self.heights[other.peer] > known.state.height]
            async for epoch in fetch_epochs(self._client, ahead, known.start):
                if epoch.end.height > self._mark.state.height:
                    note(epoch.end)
            state = await catch_up(self._mark.state, self._client, contacts, lambda _, s: note(s))
            if self._mark is not known:
                self._bookmarks.keep(self._head, self._mark)
            await ask_peers(contacts[:_COMPARED], lambda other: self._compare(other, state))
        return self.state

    def _load_bookmark(self, head: LogHead) -> Bookmark:
        """Return the bookmark, or one at genesis."""
        return self._bookmarks.find(head) or Bookmark(genesis := begin_log(head), genesis)

    async def _compare(self, contact: Contact, state: State) -> None:
        """Warn if a peer has a different block at our height: we may be on a fork."""
        theirs = await self._client.log(contact, state.height, 1) if state.height else ()
        for decided in theirs:
            their_hash = compute_block_hash(decided.block)
            if decided.block.height == state.height and their_hash != state.block_hash:
                _log.warning(
                    "a peer has another log of this run: ask people of the run which is theirs",
                    peer=short_id(contact.peer),
                    height=state.height,
                    ours=state.block_hash.hex()[:16],
                    theirs=their_hash.hex()[:16],
                )


@asynccontextmanager
async def visit(
    bootstrap: tuple[Multiaddr, ...],
    wanted: str | None,
    host: Host,
    bookmarks: Bookmarks | None = None,
) -> AsyncIterator[LightClient]:
    """Open a light client for a run's name or id; raise Unavailable if it is not found."""
    async with AsyncExitStack() as stack:
        guest, trust = Identity.generate(host.entropy), MemberTrust(host.clock)
        network = await host.visit_network(stack, bootstrap, guest)
        run_id = await find_run(network.discovery, wanted)
        bulk = await stack.enter_async_context(network.rpc.make_client())
        directory = PeerDirectory(run_id, guest.peer_id, network.discovery, trust, host.entropy)
        run_config = await fetch_config(bulk, directory, run_id)
        kept = bookmarks or Bookmarks(None)
        yield LightClient(run_id, run_config, network, bulk, directory, kept)


_POLL_S = 0.5
_RESEND_S = 2.0
_NO_SIGNATURE = Signature(bytes(64))
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class DecidedOrder:
    """Confirmation that an order is in the log."""

    height: Height
    """The height of the block that holds the order."""
    state: State
    """The state at the head of the log."""
    envelope: Envelope


def require_owner(config: RunConfig, key: Identity) -> None:
    """Raise Rejected unless `key` is the run owner's."""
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


def sign_order(state: State, key: Identity, order: OwnerOrder) -> Envelope:
    """Sign an order with a nonce above the last. Raises Rejected if the log would refuse it."""
    order = replace(order, nonce=max(order.nonce, state.owner_nonce + 1))
    envelope = open_envelope(seal(order, state.run_id, key, state.genesis), state.run_id)
    apply_owner_command(state, OwnerCommand(order, envelope.signature), trust)
    return envelope


async def give_order(
    client: LightClient, key: Identity, order: OwnerOrder, wait_s: float
) -> DecidedOrder:
    """Gossip an owner's order and wait until a block holds it. Its nonce should be the time in ms.

    Raises:
        Rejected: the log would refuse the order.
        Unavailable: the run has not begun, or did not decide it within `wait_s`.
    """
    require_owner(client.config, key)
    envelope = sign_order(await require_begun(client), key, order)
    command = OwnerCommand(envelope.message, envelope.signature)

    def is_obeyed(later: State) -> bool:
        if later.owner_nonce > command.order.nonce:
            raise Rejected("a newer order of the owner overtook this one", "look at: run status")
        if later.owner_nonce < command.order.nonce:
            apply_owner_command(later, command, trust)  # raises if it has come too late
        return later.owner_nonce == command.order.nonce

    return await _submit(client, envelope, is_obeyed, wait_s)


async def revoke_invitation(
    client: LightClient, key: Identity, signed: SignedInvitation, clock: Clock, wait_s: float
) -> DecidedOrder:
    """Have the log void an invitation, with the key of the run's owner or of its inviter.

    Raises:
        Rejected: the log would refuse the revocation.
        Unavailable: the run has not begun, or did not decide it within `wait_s`.
    """
    state, revocation = await require_begun(client), Revocation(signed)
    at_now = replace(state, time_ms=max(state.time_ms, clock.time_ms()))
    apply_revoke(at_now, Revoke(key.peer_id, revocation, _NO_SIGNATURE), trust)

    def is_revoked(later: State) -> bool:
        return later.roster.find_record(signed.invitation).is_revoked

    sealed = open_envelope(seal(revocation, state.run_id, key, state.genesis), state.run_id)
    return await _submit(client, sealed, is_revoked, wait_s)


async def require_begun(client: LightClient) -> State:
    """Return the state at the head of the log. Raises Unavailable before genesis."""
    state = await client.look()
    if state is None:
        raise Unavailable("the run has not begun", "wait until its founder has loaded the model")
    return state


async def _submit(
    client: LightClient,
    sealed: Envelope,
    is_done: Callable[[State], bool],
    wait_s: float,
) -> DecidedOrder:
    """Gossip a signed statement repeatedly, until a decided block has its effect."""
    heights: list[Height] = []

    def note(state: State) -> None:
        if not heights and is_done(state):
            heights.append(state.height)

    clock = asyncio.get_running_loop().time
    give_up_at, sent_at = clock() + wait_s, float("-inf")
    mesh = client.network.open_mesh(client.run_id)
    async with Gossip(mesh, sealed.sender, client.run_id, _ignore_all) as gossip:
        while True:
            if clock() - sent_at >= _RESEND_S and await _ensure_connected(client, gossip):
                sent_at = clock()
                await gossip.pass_on(sealed.raw)
            state = await client.look(note)
            if heights and state is not None:
                return DecidedOrder(heights[0], state, sealed)
            if clock() >= give_up_at:
                raise Unavailable(
                    f"the log does not hold the order after {wait_s:.0f} s",
                    "it was sent and may still take effect: check psyche-peer run status",
                )
            await asyncio.sleep(_POLL_S)


async def _ensure_connected(client: LightClient, gossip: Gossip) -> bool:
    """Return whether a gossip peer is connected, dialling some of the run's peers if none is."""
    try:
        if await gossip.peers():
            return True
        await client.network.discovery.meet(client.run_id)
        return bool(await gossip.peers())
    except Unavailable as error:
        _log.debug("not connected yet", cause=str(error))
        return False


def _ignore_all(_envelope: Envelope) -> Validation:
    return ignore("a light client only sends")


class Bookmarks:
    """Cache of the last verified state per genesis; disabled if `folder` is None."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder

    def find(self, head: LogHead) -> Bookmark | None:
        """Load the bookmark; None if it is missing or corrupt."""
        if self._folder is None:
            return None
        try:
            data = self._path(self._folder, head).read_bytes()
            check, kept = data[:DIGEST_BYTES], data[DIGEST_BYTES:]
            if check != _check(kept):
                return None
            frames = FrameDecoder(len(kept)).split(kept)
            return Bookmark(*(decode_state(frame, head.config) for frame in frames))
        except (OSError, PsycheError) as error:
            _log.debug("no bookmark", cause=str(error))
            return None

    def keep(self, head: LogHead, mark: Bookmark) -> None:
        """Store a bookmark. A write error is ignored, since it only costs time later."""
        if self._folder is None:
            return
        kept = b"".join(encode_frame(encode_state(state)) for state in (mark.start, mark.state))
        try:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            write_atomically(self._path(self._folder, head), _check(kept) + kept, mode=0o600)
        except (OSError, PsycheError) as error:
            _log.debug("no bookmark kept", cause=str(error))

    def _path(self, folder: Path, head: LogHead) -> Path:
        return folder / genesis_hash(head.genesis).hex()[:32]


def _check(kept: bytes) -> bytes:
    return hash_parts("bookmark of two states", kept)
