"""Block log sync: replay the local log, skip old epochs, and fetch the missing blocks."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing

from psyche_p2p.common.errors import PsycheError, Unavailable
from psyche_p2p.common.ids import Height, PeerId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus import compute_time_scale
from psyche_p2p.coordinator import State, apply
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.member.inputs import BlocksReceived, Input
from psyche_p2p.member.member import MemberCore
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download.anchor_fetch import fetch_old_epochs
from psyche_p2p.net.download.log_fetch import fetch_log
from psyche_p2p.node.blocks.forks import require_one_log, require_trusted_block, select_sources
from psyche_p2p.node.endpoints.bulk_endpoint import BulkEndpoint
from psyche_p2p.node.options import TrustedBlock
from psyche_p2p.node.peer_directory import PeerDirectory
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.wire import DecidedBlock

_PULLED_BLOCKS = 64
"""The most blocks that one request asks for."""
_WATCH_S = 3.0
"""Seconds without a new block after which a random peer is asked for blocks, in a small run."""
_ANCHOR_WATCH_S = 15.0
"""Seconds without a new block after which peers are asked for anchors, in a small run."""
_WATCHED_PEERS = 3
"""The peers that are asked each time. They are few, since every long round looks like a stall."""
_REPLAY_BATCH = 256
"""The number of blocks that a replay reads from the disk at a time."""
_log = get_logger(__name__)
OnState = Callable[[State], None]


class LeftBehind(Unavailable):
    """The run is so far ahead of a running member that its next blocks may be pruned."""


def replay_own(log: BlockLog, on_state: OnState) -> State:
    """Replay the local log from an anchor or genesis. It was verified before it was stored."""
    state = log.begin_replay()
    on_state(state)
    while blocks := log.blocks(Height(state.height + 1), _REPLAY_BATCH):
        for decided in blocks:
            state = apply(state, decided.block, trust)
            log.on_state(state)
            on_state(state)
    return state


async def catch_up(
    state: State,
    client: BulkClient,
    contacts: Sequence[Contact],
    on_block: Callable[[DecidedBlock, State], None],
) -> State:
    """Fetch, verify and apply the blocks after `state`, and return the new state."""
    head = state
    try:
        async with aclosing(fetch_log(client, contacts, state)) as blocks:
            async for decided, head in blocks:
                on_block(decided, head)
    except Unavailable as error:
        _log.debug("no peer to fetch the log from yet", cause=str(error))
    gained = head.height - state.height
    if gained:
        _log.debug("log fetched", blocks=gained, height=head.height)
    return head


async def follow_one_log(
    state: State,
    log: BlockLog,
    client: BulkClient,
    contacts: Sequence[Contact],
    trusted: TrustedBlock | None,
    on_state: OnState,
) -> State:
    """Catch up with peers and return the head state; raise ForkedLog on a fork.

    Logs are compared only after catching up: any peer can invent a hash, and checking that a quorum
    decided it takes the log up to that height. With a trusted block, peers that lack it are
    excluded from the start.
    """

    def store(decided: DecidedBlock, after: State) -> None:
        log.append(decided)
        log.on_state(after)
        on_state(after)

    if trusted is not None:
        contacts = await select_sources(log, trusted, client, contacts)
    if contacts:
        await _skip_old_epochs(log, client, contacts, trusted.height if trusted else 0)
        if log.height > state.height:  # it has skipped to an anchor
            state = replay_own(log, on_state)
        state = await catch_up(state, client, contacts, store)
        await require_one_log(log, client, contacts)
    if trusted is not None:
        require_trusted_block(log, trusted)
    return state


async def _skip_old_epochs(
    log: BlockLog, client: BulkClient, contacts: Sequence[Contact], kept_height: int
) -> None:
    """Append the old epochs after the log's head, unless they contradict its last epoch."""
    async with aclosing(fetch_old_epochs(client, contacts, log.epoch_start, kept_height)) as epochs:
        async for epoch in epochs:
            for entry in epoch.entries:
                if entry.block.height > log.height:
                    log.append(entry)
                elif [entry.block] != [ours.block for ours in log.blocks(entry.block.height, 1)]:
                    return  # the fork check reports it


async def watch_anchors(log: BlockLog, client: BulkClient, directory: PeerDirectory) -> None:
    """Raise LeftBehind once the local log is stalled, and anchors prove that the run has gone on.

    Raise DamagedLog once a damaged entry was read. The remedy for both is to start again.
    """
    while True:
        log.require_intact()
        height = log.height
        await asyncio.sleep(_ANCHOR_WATCH_S * compute_time_scale(len(directory.members())))
        if log.height != height:
            continue
        contacts = list(directory.join_endpoints().values())
        asked = client.entropy.sample(contacts, min(len(contacts), _WATCHED_PEERS))
        async with aclosing(fetch_old_epochs(client, asked, log.epoch_start)) as epochs:
            async for epoch in epochs:
                if epoch.end.height > log.height:
                    raise LeftBehind(
                        f"this peer's log ends at block {log.height}, too far behind the run"
                    )


class BlockPuller:
    """Fetcher of the blocks that a running member lacks."""

    def __init__(
        self,
        member: MemberCore,
        endpoint: BulkEndpoint,
        directory: PeerDirectory,
        tree: TaskTree,
        dispatch: Callable[[Input], None],
        until_handled: Callable[[], Awaitable[object]],
    ) -> None:
        """`until_handled` waits until the member has handled all dispatched inputs."""
        self._member = member
        self._endpoint = endpoint
        self._directory = directory
        self._tree = tree
        self._dispatch = dispatch
        self._until_handled = until_handled
        self._pulling: set[PeerId] = set()

    def pull_from(self, peer: PeerId) -> None:
        """Fetch missing blocks from a peer, unless that is already in progress."""
        if peer not in self._pulling:
            self._pulling.add(peer)
            self._tree.start(f"pull-from-{short_id(peer)}", self._pull(peer))

    async def watch(self) -> None:
        """Poll a random join endpoint for blocks while the log is stalled.

        Members learn of blocks from each other. A peer that was offline for long is no longer a
        member, and the peers in its old log may be gone.
        """
        while True:
            height = self._member.state.height
            await asyncio.sleep(_WATCH_S * compute_time_scale(len(self._directory.members())))
            contacts = sorted(self._directory.join_endpoints())
            if contacts and self._member.state.height == height:
                peer = self._endpoint.client.entropy.choice(contacts)
                if not self._member.is_answering(peer):  # else anti-entropy compares our logs
                    self.pull_from(peer)

    async def _pull(self, peer: PeerId) -> None:
        endpoint = self._endpoint
        directory = self._directory
        routes = (
            (endpoint.client, directory.members().get(peer)),
            # the peer may not regard this one as a member
            (endpoint.joiner_client, directory.join_endpoints().get(peer)),
        )
        try:
            for client, contact in routes:
                if contact is not None and await self._pull_over(client, contact):
                    return
        finally:
            self._pulling.discard(peer)

    async def _pull_over(self, client: BulkClient, contact: Contact) -> bool:
        """Fetch a peer's newer blocks, and return whether it responded.

        Stops when a batch brings no progress: a Byzantine peer never runs out of blocks.
        """
        try:
            while True:
                first = Height(self._member.state.height + 1)
                blocks = await client.log(contact, first, _PULLED_BLOCKS)
                self._dispatch(BlocksReceived(blocks))
                # The member verifies them. Its height then shows whether they were of any use.
                await self._until_handled()
                # Stop if the peer has no more blocks, or if the member has accepted none of them.
                if len(blocks) < _PULLED_BLOCKS or self._member.state.height < first:
                    return True
        except PsycheError as error:
            _log.debug("no blocks", peer=short_id(contact.peer), cause=str(error))
            return False
