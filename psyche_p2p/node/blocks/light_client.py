"""A light client: it finds a run and verifies its block log without taking part.

It uses an ephemeral identity, announces nothing and stores nothing. It verifies from genesis: past
epochs by their anchors, and the rest block by block. The owner's orders are sent through it
(`orders.py`).
"""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import Height, PeerId, RunId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import (
    State,
    compute_block_hash,
)
from psyche_p2p.coordinator.log_format import begin_log
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.ask import ask_peers
from psyche_p2p.net.bulk.auth import MemberTrust
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download.anchor_fetch import fetch_epochs
from psyche_p2p.net.download.run_description import median_losses, most_common_head
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.network import Network
from psyche_p2p.node.blocks.catch_up import catch_up
from psyche_p2p.node.host import Host
from psyche_p2p.node.joining.find_run import describe, fetch_config, find_run
from psyche_p2p.node.peer_directory import PeerDirectory
from psyche_p2p.wire.requests import LossReport

_COMPARED_PEERS = 4
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Verified:
    """How far a log has been verified."""

    epoch_start: State
    """The state at the start of `state`'s epoch, against which that epoch's anchor is verified."""
    state: State

    def advance(self, state: State) -> _Verified:
        is_new_epoch = state.epoch > self.epoch_start.epoch
        return _Verified(state if is_new_epoch else self.epoch_start, state)


@dataclass
class LightClient:
    """A light client's view of a run, as of the last `look`."""

    run_id: RunId
    config: RunConfig
    network: Network
    _client: BulkClient
    _directory: PeerDirectory
    _verified: _Verified | None = None
    heights: dict[PeerId, Height] = field(default_factory=dict)
    """The log height that each responding peer reports."""
    losses: tuple[LossReport, ...] = ()
    """The median of the losses that peers report."""

    async def look(self, on_state: Callable[[State], None] = lambda _: None) -> State | None:
        """Query all peers, verify the log up to its head, and return the state there.

        Returns None before genesis. `on_state` receives the state after each block or anchor that
        is new to this client.
        """
        await self._directory.look()
        endpoints = list(self._directory.join_endpoints().values())
        described = await describe(self._client, endpoints, self.run_id)
        self.heights = {description.contact.peer: description.height for description in described}
        self.losses = median_losses(described)
        if self._verified is None:
            if (head := most_common_head(described)) is None:
                return None
            genesis = begin_log(head)
            self._verified = _Verified(genesis, genesis)
        known = self._verified

        def note(state: State) -> None:
            assert self._verified is not None, "it begins at genesis"
            self._verified = self._verified.advance(state)
            on_state(state)

        contacts = [description.contact for description in described]
        ahead = [other for other in contacts if self.heights[other.peer] > known.state.height]
        # Anchors first: the peers may have pruned the blocks of those epochs.
        async for epoch in fetch_epochs(self._client, ahead, known.epoch_start):
            if epoch.end.height > self._verified.state.height:
                note(epoch.end)
        state = await catch_up(
            self._verified.state, self._client, contacts, lambda _, after: note(after)
        )
        await ask_peers(contacts[:_COMPARED_PEERS], lambda other: self._compare(other, state))
        return state

    async def _compare(self, contact: Contact, state: State) -> None:
        """Warn if a peer has a different block at our height: we may be on a fork."""
        theirs = await self._client.log(contact, state.height, 1) if state.height else ()
        for decided in theirs:
            their_hash = compute_block_hash(decided.block)
            if decided.block.height == state.height and their_hash != state.block_hash:
                _log.warning(
                    "a peer has a conflicting log of this run: ask the other participants which "
                    "log they use",
                    peer=short_id(contact.peer),
                    height=state.height,
                    ours=state.block_hash.hex()[:16],
                    theirs=their_hash.hex()[:16],
                )


@asynccontextmanager
async def visit(
    bootstrap: tuple[Multiaddr, ...], wanted: str | None, host: Host
) -> AsyncIterator[LightClient]:
    """Open a light client for a run's name or id; raise Unavailable if it is not found."""
    async with AsyncExitStack() as stack:
        identity = Identity.generate(host.entropy)
        trust = MemberTrust(host.clock)
        network = await host.visit_network(stack, bootstrap, identity)
        run_id = await find_run(network.discovery, wanted)
        bulk = await stack.enter_async_context(network.rpc.make_client())
        directory = PeerDirectory(run_id, identity.peer_id, network.discovery, trust, host.entropy)
        run_config = await fetch_config(bulk, directory, run_id)
        yield LightClient(run_id, run_config, network, bulk, directory)


async def require_begun(client: LightClient) -> State:
    """Return the state at the head of the log. Raises Unavailable before genesis."""
    state = await client.look()
    if state is None:
        raise Unavailable("the run has not begun", "wait until its founder has loaded the model")
    return state
