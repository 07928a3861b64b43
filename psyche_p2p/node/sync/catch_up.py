"""Coming to the head of the log, from this disk and from others, and staying there."""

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
from psyche_p2p.node.reporting import what_is_missing
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.wire import DecidedBlock

_PULLED_BLOCKS = 64
_WATCH_S = 3.0
_log = get_logger(__name__)
_BLOCKS_AT_ONCE = 256
_COMPARED_DOORS = 8
_COMPARE_S = 10.0
_LATER_S = 60.0
"""So that those who come back together have the same blocks."""
OnState = Callable[[State], None]


class Keeper(Protocol):
    """Where fetched blocks go."""

    def append(self, decided: DecidedBlock) -> None:
        """Keep the next block."""


class Doors(Protocol):
    """The part of the directory that says who answers newcomers."""

    async def find_join_endpoints(self, count: int) -> list[Contact]:
        """Those who do, once there are so many."""

    def join_endpoints(self) -> Mapping[PeerId, Contact]:
        """Those who do now."""


def replay_own(log: BlockLog, on_state: OnState) -> State:
    """The state after the blocks on this disk, which were checked before they came there."""
    state = begin_log(log.head)
    on_state(state)
    follower = _follower(state, is_checked=True)
    first = 1
    while blocks := log.blocks(Height(first), _BLOCKS_AT_ONCE):
        for decided in blocks:
            follower.apply_block(decided.block)
            on_state(follower.state)
        first += len(blocks)
    return follower.state


async def catch_up(
    state: State,
    log: Keeper,
    client: BulkClient,
    contacts: Sequence[Contact],
    on_state: OnState,
) -> State:
    """The state after every block that others have; each one's certificate is checked."""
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
        _log.info("nobody to fetch the log from yet", cause=str(error))
    gained = follower.state.height - state.height
    if gained:
        _log.info("log fetched", blocks=gained, height=follower.state.height)
    return follower.state


async def follow_one_log(
    state: State,
    log: BlockLog,
    client: BulkClient,
    doors: Sequence[Contact],
    known: TrustedBlock | None,
    on_state: OnState,
) -> State:
    """The state at the head of the run's log; ForkedLog if nobody can tell which log that is.

    Doors that disagree are no reason to stop before a log was followed: anybody can make up a hash,
    and only who knows the log up to there can tell whether a quorum decided it. But where the
    operator was told a block, whoever has another in its place is left out from the beginning.
    """
    if known is not None:
        doors = await _find_doors_with(known, client, doors)
        if not doors and log.height < known.height:
            raise ForkedLog(
                f"none of the peers that answer has block {known}",
                "try again later, or through another --bootstrap",
            )
    if doors:
        state = await catch_up(state, log, client, doors, on_state)
        await require_one_log(log, client, doors)
    if known is not None:
        require_trusted_block(log, known)
    return state


async def _find_doors_with(
    known: TrustedBlock, client: BulkClient, doors: Sequence[Contact]
) -> list[Contact]:
    """Those in whose log this block is."""

    async def has_it(contact: Contact) -> bool:
        try:
            blocks = await asyncio.wait_for(client.log(contact, known.height, 1), _COMPARE_S)
        except (PsycheError, asyncio.TimeoutError) as error:
            _log.debug("no log to compare", peer=short_id(contact.peer), cause=str(error))
            return False
        found = [TrustedBlock(one.block.height, compute_block_hash(one.block)) for one in blocks]
        if found and found != [known]:
            _log.warning("a peer has another log", peer=short_id(contact.peer), block=str(found[0]))
        return found == [known]

    answers = await asyncio.gather(*map(has_it, doors))
    return [contact for contact, is_right in zip(doors, answers, strict=True) if is_right]


class ForkedLog(RemoteError):
    """Two logs of one run, each decided by those who could decide it."""

    exit_code = ExitCode.INVALID


def require_trusted_block(log: BlockLog, known: TrustedBlock) -> None:
    """ForkedLog if the log does not hold the block that the operator was told."""
    found = log.blocks(known.height, 1)
    if not found:
        cause = f"the log ends at height {log.height}, before the block that was given"
        raise ForkedLog(f"{cause}, {known}", "try again later, or through another --bootstrap")
    ours = TrustedBlock(known.height, compute_block_hash(found[0].block))
    if ours != known:
        raise ForkedLog(
            f"this is another log of the run: it has block {ours}, and not {known}",
            "move runs/ID out of --home, and join through the peer that gave the block",
        )


async def require_one_log(log: BlockLog, client: BulkClient, contacts: Sequence[Contact]) -> None:
    """ForkedLog if one of these peers has another log that was decided as rightly as ours.

    Whoever once decided alone can write the run anew from there on, also years after it left, and
    its certificates are good. Nobody can tell from two such logs which one is the run's, so it is
    no lie of whoever gives the other: a person has to say.
    """
    if not log.height:
        return
    asked = random.SystemRandom().sample(contacts, min(len(contacts), _COMPARED_DOORS))
    answers = await asyncio.gather(*(_find_difference(log, client, one) for one in asked))
    others = [(one, theirs) for one, theirs in zip(asked, answers, strict=True) if theirs]
    if not others:
        return
    follower = _follower(begin_log(log.head), is_checked=True)
    checker = SignatureChecker(follower.state.genesis)
    for contact, theirs in sorted(others, key=lambda other: other[1].block.height):
        height = theirs.block.height
        while follower.height < height:
            count = min(_BLOCKS_AT_ONCE, height - follower.height)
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


async def compare_later(log: BlockLog, client: BulkClient, directory: Doors) -> None:
    """The same for whoever came back first, and could ask nobody; once, when others are there.

    More often an earlier founder could stop peers whenever it likes.
    """
    await directory.find_join_endpoints(1)
    await asyncio.sleep(_LATER_S)
    await require_one_log(log, client, list(directory.join_endpoints().values()))


async def _find_difference(
    log: BlockLog, client: BulkClient, contact: Contact
) -> DecidedBlock | None:
    """The first block that a peer has in the place of another of ours; None if there is none."""

    async def get(height: int) -> DecidedBlock | None:
        blocks = await client.log(contact, Height(height), 1)
        return blocks[0] if blocks and blocks[0].block.height == height else None

    def is_ours(theirs: DecidedBlock) -> bool:
        (ours,) = log.blocks(theirs.block.height, 1)
        return compute_block_hash(ours.block) == compute_block_hash(theirs.block)

    async def find_end(missing: int) -> DecidedBlock | None:
        """The last block of a log that is shorter than ours."""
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
    raise AssertionError("whoever only follows a log signs nothing")


class BlockPuller:
    """Asks others for the blocks that a member lacks while it takes part."""

    def __init__(
        self,
        member: Member,
        endpoint: BulkEndpoint,
        directory: PeerDirectory,
        tree: TaskTree,
        tell: Callable[[Input], None],
        until_heard: Callable[[], Awaitable[object]],
    ) -> None:
        """`until_heard` waits until the member has handled what it was told."""
        self._member = member
        self._endpoint = endpoint
        self._directory = directory
        self._tree = tree
        self._tell = tell
        self._until_heard = until_heard
        self._pulling: set[PeerId] = set()

    def pull_from(self, peer: PeerId) -> None:
        """A peer may be ahead: ask it for the blocks we lack, once at a time."""
        if peer not in self._pulling:
            self._pulling.add(peer)
            self._tree.start(f"pull-from-{short_id(peer)}", self._pull(peer))

    async def watch(self) -> None:
        """Now and then ask somebody who answers anyone whether there is more of the log.

        Members tell each other. Whoever was away for long is no member any more, and those it
        knows from its old log may be gone.
        """
        told = suspected = None
        while True:
            height = self._member.state.height
            await asyncio.sleep(_WATCH_S)
            state = self._member.state
            missing = None
            if state.height == height:
                missing = what_is_missing(state, self._member.awaited)
            if missing == suspected and missing != told:  # it is no mere moment
                told = missing
                if missing is not None:
                    _log.info("the run waits", cause=missing)
            suspected = missing
            doors = sorted(self._directory.join_endpoints())
            if doors and state.height == height:
                self.pull_from(random.SystemRandom().choice(doors))

    async def _pull(self, peer: PeerId) -> None:
        endpoint, directory = self._endpoint, self._directory
        ways = (
            (endpoint.client, directory.members().get(peer)),
            # to it we may be a stranger
            (endpoint.joiner_client, directory.join_endpoints().get(peer)),
        )
        try:
            for client, contact in ways:
                if contact is not None and await self._pull_over(client, contact):
                    return
        finally:
            self._pulling.discard(peer)

    async def _pull_over(self, client: BulkClient, contact: Contact) -> bool:
        """All blocks that a peer has and we have not; whether it answered.

        It is asked for more only if the last ones were of use: a liar never runs out of blocks.
        """
        try:
            while True:
                first = Height(self._member.state.height + 1)
                blocks = await client.log(contact, first, _PULLED_BLOCKS)
                self._tell(BlocksReceived(blocks))
                await self._until_heard()
                if len(blocks) < _PULLED_BLOCKS or self._member.state.height < first:
                    return True
        except PsycheError as error:
            _log.debug("no blocks", peer=short_id(contact.peer), cause=str(error))
            return False
