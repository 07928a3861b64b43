"""Block log sync: replay the local log, fetch missing blocks from peers, and detect forks."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import NoReturn, Protocol

from psyche_p2p.consensus import SignatureChecker, verify_chain
from psyche_p2p.consensus.certificates import find_decided_fault
from psyche_p2p.consensus.run_application import RunApplication
from psyche_p2p.coordinator import State, Statements, apply, compute_block_hash
from psyche_p2p.coordinator.log_format import begin_log
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.errors import ExitCode, PsycheError, RemoteError, Unavailable
from psyche_p2p.ids import Height, PeerId, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.member.inputs import BlocksReceived, Input
from psyche_p2p.member.member import Member
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.sync.log_fetch import fetch_log
from psyche_p2p.node.network.bulk_endpoint import BulkEndpoint
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.node.options import TrustedBlock
from psyche_p2p.node.reporting import explain_stall
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.wire import DecidedBlock

_PULLED_BLOCKS = 64
_WATCH_S = 3.0
_log = get_logger(__name__)
_REPLAY_BATCH = 256
_COMPARED_PEERS = 8
_COMPARE_S = 10.0
_FORK_CHECK_DELAY_S = 60.0
"""Delay of the late fork check, so that peers that restart together have the same blocks."""
OnState = Callable[[State], None]


class BlockSink(Protocol):
    """Destination of fetched blocks."""

    def append(self, decided: DecidedBlock) -> None:
        """Store the next block."""


class JoinEndpoints(Protocol):
    """The subset of `PeerDirectory` that lists join endpoints."""

    async def find_join_endpoints(self, count: int) -> list[Contact]:
        """Wait for at least `count` endpoints, and return all."""

    def join_endpoints(self) -> Mapping[PeerId, Contact]:
        """Return the endpoints known now."""


def replay_own(log: BlockLog, on_state: OnState) -> State:
    """Replay the local log. Its signatures were verified before they were stored."""
    state = begin_log(log.head)
    on_state(state)
    follower = _follower(state, is_checked=True)
    first = 1
    while blocks := log.blocks(Height(first), _REPLAY_BATCH):
        for decided in blocks:
            follower.apply_block(decided.block)
            on_state(follower.state)
        first += len(blocks)
    return follower.state


async def catch_up(
    state: State,
    log: BlockSink,
    client: BulkClient,
    contacts: Sequence[Contact],
    on_state: OnState,
) -> State:
    """Fetch, verify and apply the blocks after `state`, and return the new state."""
    follower = _follower(state, is_checked=False)
    checker = SignatureChecker(state.genesis)

    def check(decided: DecidedBlock) -> None:
        verify_chain(follower, [decided], checker)

    fetched = fetch_log(client, contacts, Height(state.height + 1), check)
    try:
        async with aclosing(fetched) as blocks:
            async for decided in blocks:
                log.append(decided)
                on_state(follower.state)
    except Unavailable as error:
        _log.info("no peer to fetch the log from yet", cause=str(error))
    gained = follower.state.height - state.height
    if gained:
        _log.debug("log fetched", blocks=gained, height=follower.state.height)
    return follower.state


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
    if trusted is not None:
        contacts = await _find_peers_with(trusted, client, contacts)
        if not contacts and log.height < trusted.height:
            raise ForkedLog(
                f"none of the peers that answer has block {trusted}",
                "try again later, or through another --bootstrap",
            )
    if contacts:
        state = await catch_up(state, log, client, contacts, on_state)
        await require_one_log(log, client, contacts)
    if trusted is not None:
        require_trusted_block(log, trusted)
    return state


async def _find_peers_with(
    trusted: TrustedBlock, client: BulkClient, contacts: Sequence[Contact]
) -> list[Contact]:
    """Return the peers whose log contains the trusted block."""

    async def has_it(contact: Contact) -> bool:
        try:
            blocks = await asyncio.wait_for(client.log(contact, trusted.height, 1), _COMPARE_S)
        except (PsycheError, asyncio.TimeoutError) as error:
            _log.debug("no log to compare", peer=short_id(contact.peer), cause=str(error))
            return False
        found = [
            TrustedBlock(decided.block.height, compute_block_hash(decided.block))
            for decided in blocks
        ]
        if found and found != [trusted]:
            _log.warning("a peer has another log", peer=short_id(contact.peer), block=str(found[0]))
        return found == [trusted]

    answers = await asyncio.gather(*map(has_it, contacts))
    return [contact for contact, is_right in zip(contacts, answers, strict=True) if is_right]


class ForkedLog(RemoteError):
    """Two different logs of one run, each with valid certificates."""

    exit_code = ExitCode.INVALID


def require_trusted_block(log: BlockLog, trusted: TrustedBlock) -> None:
    """Raise ForkedLog unless the log contains the trusted block."""
    found = log.blocks(trusted.height, 1)
    if not found:
        cause = f"the log ends at height {log.height}, before the block that was given"
        raise ForkedLog(f"{cause}, {trusted}", "try again later, or through another --bootstrap")
    ours = TrustedBlock(trusted.height, compute_block_hash(found[0].block))
    if ours != trusted:
        raise ForkedLog(
            f"this is another log of the run: it has block {ours}, and not {trusted}",
            "move runs/ID out of --home, and join through the peer that gave the block",
        )


async def require_one_log(log: BlockLog, client: BulkClient, contacts: Sequence[Contact]) -> None:
    """Raise ForkedLog if one of these peers has a different log with valid certificates.

    This detects a long-range attack: a peer that once held a quorum alone can rewrite the run from
    there, even years after it left. The logs do not show which is genuine, so the serving peer is
    not blamed and the operator must choose.
    """
    if not log.height:
        return
    sampled = random.SystemRandom().sample(contacts, min(len(contacts), _COMPARED_PEERS))
    answers = await asyncio.gather(*(_find_difference(log, client, contact) for contact in sampled))
    others = [(contact, theirs) for contact, theirs in zip(sampled, answers, strict=True) if theirs]
    if not others:
        return
    follower = _follower(begin_log(log.head), is_checked=True)
    checker = SignatureChecker(follower.state.genesis)
    for contact, theirs in sorted(others, key=lambda other: other[1].block.height):
        height = theirs.block.height
        while follower.height < height:
            count = min(_REPLAY_BATCH, height - follower.height)
            for decided in log.blocks(follower.height, count):
                follower.apply_block(decided.block)
            await asyncio.sleep(0)
        fault = find_decided_fault(theirs, follower, checker)
        if fault is None:
            (ours,) = log.blocks(height, 1)
            raise ForkedLog(
                f"the run has two logs, and a quorum decided both: block {height} is "
                f"{compute_block_hash(ours.block).hex()} here, and "
                f"{compute_block_hash(theirs.block).hex()} for peer {contact.peer}",
                "ask people of the run which one is theirs; to follow the other, move runs/ID out "
                "of --home and join through them alone",
            )
        _log.warning("a peer has another log", peer=short_id(contact.peer), cause=fault)


async def compare_later(log: BlockLog, client: BulkClient, directory: JoinEndpoints) -> None:
    """Run the fork check once peers appear, for a peer that restarted before all others.

    It runs only once: otherwise a former founder could stop peers at any time.
    """
    await directory.find_join_endpoints(1)
    await asyncio.sleep(_FORK_CHECK_DELAY_S)
    await require_one_log(log, client, list(directory.join_endpoints().values()))


async def _find_difference(
    log: BlockLog, client: BulkClient, contact: Contact
) -> DecidedBlock | None:
    """Binary-search for the first block in which a peer's log differs; None if none does."""

    async def get(height: int) -> DecidedBlock | None:
        blocks = await client.log(contact, Height(height), 1)
        return blocks[0] if blocks and blocks[0].block.height == height else None

    def is_ours(theirs: DecidedBlock) -> bool:
        (ours,) = log.blocks(theirs.block.height, 1)
        return compute_block_hash(ours.block) == compute_block_hash(theirs.block)

    async def find_end(missing: int) -> DecidedBlock | None:
        """Binary-search for the last block of a log that is shorter than ours."""
        last: DecidedBlock | None = None
        height = 0
        while missing > height + 1:
            found = await get((height + missing) // 2)
            if found is None:
                missing = (height + missing) // 2
            else:
                last, height = found, found.block.height
        return last

    async def search() -> DecidedBlock | None:
        theirs = await get(log.height) or await find_end(log.height)
        if theirs is None:
            return None
        same = 0
        while not is_ours(theirs) and theirs.block.height > same + 1:
            middle = await get((same + theirs.block.height) // 2)
            if middle is None:
                return None
            if is_ours(middle):
                same = middle.block.height
            else:
                theirs = middle
        return None if is_ours(theirs) else theirs

    try:
        return await asyncio.wait_for(search(), _COMPARE_S)
    except (PsycheError, asyncio.TimeoutError) as error:
        _log.debug("no log to compare", peer=short_id(contact.peer), cause=str(error))
        return None


def _follower(state: State, *, is_checked: bool) -> RunApplication:
    apply_to = partial(apply, verify=trust) if is_checked else None
    return RunApplication(
        state, PeerId(""), _never_sign, Statements, clock_offset_ms=0, apply_to=apply_to
    )


def _never_sign(_context: str, _message: bytes) -> NoReturn:
    raise AssertionError("a follower never signs")


class BlockPuller:
    """Fetcher of the blocks that a running member lacks."""

    def __init__(
        self,
        member: Member,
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
        """Poll a random join endpoint for blocks while the log is stalled, and log why it is.

        Members learn of blocks from each other. A peer that was offline for long is no longer a
        member, and the peers in its old log may be gone.
        """
        logged = suspected = None
        while True:
            height = self._member.state.height
            await asyncio.sleep(_WATCH_S)
            state = self._member.state
            missing = None
            if state.height == height:
                missing = explain_stall(state, self._member.awaited)
            if missing == suspected and missing != logged:  # the same cause twice in a row
                logged = missing
                if missing is not None:
                    _log.info("run stalled", cause=missing)
            suspected = missing
            contacts = sorted(self._directory.join_endpoints())
            if contacts and state.height == height:
                self.pull_from(random.SystemRandom().choice(contacts))

    async def _pull(self, peer: PeerId) -> None:
        endpoint, directory = self._endpoint, self._directory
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
                await self._until_handled()
                if len(blocks) < _PULLED_BLOCKS or self._member.state.height < first:
                    return True
        except PsycheError as error:
            _log.debug("no blocks", peer=short_id(contact.peer), cause=str(error))
            return False
