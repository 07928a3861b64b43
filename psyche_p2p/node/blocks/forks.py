"""Fork detection: comparing the local block log with other peers' and with a trusted block."""

import asyncio
import shlex
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from typing import Protocol

from psyche_p2p.common.errors import ExitCode, RemoteError
from psyche_p2p.common.ids import BlockHash, Height, PeerId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.coordinator import State, compute_block_hash
from psyche_p2p.coordinator.log_format import begin_log
from psyche_p2p.net.ask import ask_peers
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download.anchor_fetch import fetch_epochs
from psyche_p2p.net.download.log_fetch import fetch_log
from psyche_p2p.node.options import TrustedBlock
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.storage.home import RunFolder
from psyche_p2p.wire import Block

_COMPARED_PEERS = 8
_COMPARE_S = 10.0
_VERIFY_S = 60.0
_FORK_CHECK_DELAY_S = 60.0
"""Seconds that `compare_later` waits, so that peers that restart together have the same blocks."""
_TRY_AGAIN = "try again later, through another --bootstrap, or with a newer invite code"
_log = get_logger(__name__)


class ForkedLog(RemoteError):
    """Two different logs of one run, each with valid certificates."""

    exit_code = ExitCode.INVALID


class JoinEndpoints(Protocol):
    """The subset of `PeerDirectory` that lists join endpoints."""

    async def find_join_endpoints(self) -> list[Contact]:
        """Wait for an endpoint, and return all."""

    def join_endpoints(self) -> Mapping[PeerId, Contact]:
        """Return the endpoints known now."""


async def select_sources(
    log: BlockLog, trusted: TrustedBlock, client: BulkClient, contacts: Sequence[Contact]
) -> Sequence[Contact]:
    """Return the peers that have the trusted block.

    Raises ForkedLog if none has it, and the local log does not reach its height either.
    """

    async def has_it(contact: Contact) -> bool:
        found = await _fetch_hash(client, contact, trusted.height)
        if found not in (None, trusted.block_hash):
            _log.warning("a peer has a conflicting block log", peer=short_id(contact.peer))
        return found == trusted.block_hash

    # Height 0 is the genesis. Every block and anchor is signed for one genesis, so it is enough to
    # check our own.
    if not trusted.height:
        require_trusted_block(log, trusted)
        return contacts
    answers = await ask_peers(contacts, has_it, timeout_s=_COMPARE_S)
    sources = [contact for contact, is_right in answers.results.items() if is_right]
    if not sources and log.height < trusted.height:
        raise ForkedLog(f"no reachable peer has block {trusted}", _TRY_AGAIN)
    return sources


def require_trusted_block(log: BlockLog, trusted: TrustedBlock) -> None:
    """Raise ForkedLog unless the log contains the trusted block."""
    found = log.find_hash(trusted.height)
    if found is None and log.height < trusted.height:
        cause = f"the log ends at height {log.height}, before the block that was given"
        raise ForkedLog(f"{cause}, {trusted}", _TRY_AGAIN)
    if found is None:
        raise ForkedLog(
            f"block {trusted.height} is pruned here, so it cannot be compared",
            "use the block from an invite code, which is never pruned, or omit --trusted-block",
        )
    if found != trusted.block_hash:
        ours = TrustedBlock(trusted.height, found)
        raise ForkedLog(
            f"this peer's log conflicts with the trusted block: it has block {ours}, and not "
            f"{trusted}",
            f"move it aside: {_format_move(log)}; then join through the peer that gave the block",
        )


async def require_one_log(log: BlockLog, client: BulkClient, contacts: Sequence[Contact]) -> None:
    """Raise ForkedLog if one of these peers has a different log with valid certificates.

    This detects a long-range attack: a peer that once held a quorum alone can rewrite the run from
    there, even years after it left. The logs do not show which is genuine, so the serving peer is
    not blamed and the operator must choose.
    """

    async def compare(contact: Contact) -> None:
        # Only a peer that claims another log is verified, which takes long.
        if not await asyncio.wait_for(_is_prefix(log, client, contact), _COMPARE_S):
            await asyncio.wait_for(_verify_other(log, client, contact), _VERIFY_S)

    sampled = client.entropy.sample(contacts, min(len(contacts), _COMPARED_PEERS))
    answers = await ask_peers(sampled if log.height else (), compare)
    for error in answers.errors.values():
        if isinstance(error, ForkedLog):
            raise error


async def compare_later(log: BlockLog, client: BulkClient, directory: JoinEndpoints) -> None:
    """Run the fork check once peers appear, for a peer that could not ask them at its start.

    It runs only once: otherwise a former founder could stop peers at any time.
    """
    await directory.find_join_endpoints()
    await asyncio.sleep(_FORK_CHECK_DELAY_S)
    await require_one_log(log, client, list(directory.join_endpoints().values()))


async def _fetch_block(client: BulkClient, contact: Contact, height: int) -> Block | None:
    blocks = await client.log(contact, Height(height), 1)
    return blocks[0].block if blocks and blocks[0].block.height == height else None


async def _fetch_hash(client: BulkClient, contact: Contact, height: Height) -> BlockHash | None:
    """Return a peer's unverified hash of the block at a height, which may be in an anchor."""
    block = await _fetch_block(client, contact, height)
    if block is None:
        block = next((anchor.block for anchor in await client.anchors(contact, height, 1)), None)
    return compute_block_hash(block) if block is not None and block.height == height else None


async def _is_prefix(log: BlockLog, client: BulkClient, contact: Contact) -> bool:
    """Return True if a peer claims our head, or a log that ends in one of our blocks.

    Nothing is verified here: a peer that lies to seem in agreement only hides its own fork.
    """
    head = log.height
    last = await _find_last_block(client, contact, head)
    if last is None or log.find_hash(last.height) != compute_block_hash(last):
        return False
    # A peer that seems to end earlier may only have pruned its blocks: it then has later anchors.
    return last.height == head or not await client.anchors(contact, Height(last.height + 1), 1)


async def _find_last_block(client: BulkClient, contact: Contact, head: int) -> Block | None:
    """Find a peer's last block up to `head`: step back ever further, and then bisect."""
    missing = head + 1  # the lowest height that the peer is taken to lack
    step = 1
    while True:
        probe = max(1, missing - step)
        if (last := await _fetch_block(client, contact, probe)) is not None:
            break
        if probe == 1:
            return None
        missing = probe
        step *= 2
    while missing > last.height + 1:
        probe = (last.height + missing) // 2
        if (found := await _fetch_block(client, contact, probe)) is None:
            missing = probe
        else:
            last = found
    return last


async def _verify_other(log: BlockLog, client: BulkClient, contact: Contact) -> None:
    """Verify a peer's log from the last anchor in common; ForkedLog where it contradicts ours."""
    heights = log.anchor_heights
    # Bisect for the number of anchors in common: a block's hash covers all blocks before it. The
    # anchors below index `same` are shared, and those from index `other` on are not.
    same = 0
    other = len(heights)
    while same < other:
        middle = (same + other) // 2
        if await _fetch_hash(client, contact, heights[middle]) == log.find_hash(heights[middle]):
            same = middle + 1
        else:
            other = middle
    state = log.read_state(heights[same - 1]) if same else begin_log(log.head)
    async with aclosing(fetch_epochs(client, [contact], state)) as epochs:
        async for epoch in epochs:
            _require_same(log, contact, state, epoch.end)
            state = epoch.end
    async with aclosing(fetch_log(client, [contact], state)) as blocks:
        async for _, after in blocks:
            _require_same(log, contact, state, after)
            state = after


def _require_same(log: BlockLog, contact: Contact, before: State, theirs: State) -> None:
    """Raise ForkedLog if a peer's verified state `theirs` contradicts our log.

    `before` is that peer's previous state. Even a pruned log has the last block of every epoch.
    """
    ours = log.find_hash(theirs.height)
    # A block that we lack proves nothing, unless it ends an epoch that has ended here too.
    must_be_here = before.epoch < theirs.epoch <= log.epoch_start.epoch
    if ours != theirs.block_hash and (ours is not None or must_be_here):
        raise ForkedLog(
            f"the run has two logs, and a quorum decided both: block {theirs.height} is "
            f"{ours.hex() if ours else 'not the end of a period'} here, and "
            f"{theirs.block_hash.hex()} for peer {contact.peer}",
            # A joiner finds all of the run's peers, whichever it joins through. So does `run
            # invite`, whose code may therefore name a block of either log.
            "agree with the other participants on one log, and stop every peer that has the "
            f"other log; if this peer is one of them, move its log aside: {_format_move(log)}; "
            "then join with a new invite code",
        )


def _format_move(log: BlockLog) -> str:
    """Return the command after which a home no longer knows this run, but still has its files."""
    folder = RunFolder(log.path.absolute().parent)
    return shlex.join(["mv", str(folder.root), str(folder.home / f"forked-{folder.root.name}")])
