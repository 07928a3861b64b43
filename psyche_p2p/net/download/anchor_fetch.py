"""Download of whole epochs of the block log: by their anchors, or by blocks where there is none.

An *anchor* is a certified snapshot of the replicated state at an epoch's end. It replaces that
epoch's blocks.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass

from psyche_p2p.common.errors import RemoteError, Unavailable
from psyche_p2p.common.ids import Height, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus import SignatureChecker
from psyche_p2p.consensus.anchors import find_first_needed_round, verify_anchor
from psyche_p2p.coordinator import State
from psyche_p2p.net.ask import ask_peers
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import MAX_ANCHORS_PER_CALL
from psyche_p2p.net.download.log_fetch import fetch_log
from psyche_p2p.wire import DecidedBlock
from psyche_p2p.wire.messages import Anchor

_ASKED_PEERS = 16
"""The most peers that are asked whether they have later anchors."""
_CALL_S = 30.0
_STRAGGLER_S = 2.0
"""The seconds to wait for another peer's answer, once one peer has answered."""
_FAILURES = (RemoteError, Unavailable, asyncio.TimeoutError)
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Epoch:
    """An epoch's verified log entries, and the state at its end."""

    entries: Sequence[DecidedBlock | Anchor]
    end: State


async def fetch_epochs(
    client: BulkClient, contacts: Sequence[Contact], start: State, kept_height: int = 0
) -> AsyncGenerator[Epoch]:
    """Yield the epochs from the one that begins in `start`, up to the sources' newest anchor.

    The block at `kept_height` is always among the yielded entries of its epoch: if an anchor would
    hide it, that epoch is fetched as blocks. 0 keeps no block.

    Sources take turns, so a slow source delays only its own turn. A source that fails, or sends an
    invalid anchor, is dropped.
    """
    sources = await _find_sources(client, contacts, start)
    checker = SignatureChecker(start.genesis)
    while sources:
        contact = sources.popleft()
        before = start
        try:
            request = client.anchors(contact, Height(start.height + 1), MAX_ANCHORS_PER_CALL)
            for anchor in await asyncio.wait_for(request, _CALL_S):
                is_kept = start.height < kept_height < anchor.block.height
                is_after_gap = anchor.start_height > start.height
                if is_kept or is_after_gap:  # this epoch needs its blocks; then ask anew
                    epoch = await _fetch_blocks(client, contacts, start)
                    yield epoch
                    start = epoch.end
                    break
                start = await asyncio.to_thread(verify_anchor, start, anchor, checker)
                yield Epoch([anchor], start)
        except _FAILURES as error:
            cause = str(error) or f"no answer within {_CALL_S:g} s"
            _log.warning("source of anchors dropped", peer=short_id(contact.peer), cause=cause)
        else:
            if start is not before:  # a source that had nothing new gets no further turn
                sources.append(contact)


async def fetch_old_epochs(
    client: BulkClient, contacts: Sequence[Contact], start: State, kept_height: int = 0
) -> AsyncGenerator[Epoch]:
    """Like `fetch_epochs`, but leave out the latest epochs, whose rounds may still be audited.

    An epoch is yielded only once a later, verified state proves that no audit needs its rounds. So
    no source can make this peer skip blocks that it needs for an audit.
    """
    recent: deque[Epoch] = deque()
    async with aclosing(fetch_epochs(client, contacts, start, kept_height)) as epochs:
        async for epoch in epochs:
            recent.append(epoch)
            while recent[0].end.closed_count <= find_first_needed_round(epoch.end):
                yield recent.popleft()


async def _find_sources(
    client: BulkClient, contacts: Sequence[Contact], start: State
) -> deque[Contact]:
    """Ask a sample of the contacts for an anchor after `start`, and return those that sent one."""
    answers = await ask_peers(
        client.entropy.sample(contacts, min(len(contacts), _ASKED_PEERS)),
        lambda contact: client.anchors(contact, Height(start.height + 1), 1),
        lambda answers: _STRAGGLER_S if answers.results else math.inf,
        timeout_s=_CALL_S,
    )
    for contact, error in answers.errors.items():
        if isinstance(error, RemoteError):
            _log.warning("no anchors", peer=short_id(contact.peer), cause=str(error))
    return deque(contact for contact, anchors in answers.results.items() if anchors)


async def _fetch_blocks(client: BulkClient, contacts: Sequence[Contact], start: State) -> Epoch:
    """Fetch and verify the blocks from `start` to the end of its epoch."""
    entries = []
    state = start
    async with aclosing(fetch_log(client, contacts, start)) as blocks:
        async for decided, state in blocks:
            entries.append(decided)
            if state.epoch != start.epoch:
                return Epoch(entries, state)
    raise Unavailable(f"no peer has block {state.height + 1}, or an anchor that may replace it")
