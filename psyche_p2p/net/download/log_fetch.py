"""Download of the block log from one peer at a time, verified block by block.

All sources are asked for the next block, and the first that has it serves the following ranges. It
is replaced when its log ends, when it fails, or when a hedged request to another overtakes it.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from functools import partial

from psyche_p2p.common.errors import RemoteError, Unavailable
from psyche_p2p.common.ids import Height, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus import SignatureChecker, verify_chain
from psyche_p2p.consensus.run_application import make_follower
from psyche_p2p.coordinator import State
from psyche_p2p.net.ask import Answers, ask_peers
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import Unreachable
from psyche_p2p.wire import DecidedBlock

RANGE_BLOCKS = 32
"""The number of blocks that one request asks of the current source."""
REQUEST_S = 60.0
"""The seconds that one request may take, so that a trickling source cannot stall the download."""
HEDGE_S = 2.0
"""The seconds without an answer after which a range is also requested from another source."""
END_GRACE_S = 5.0
"""The seconds to wait for sources that never answered, once another has reported the log's end."""
_RETRY_DELAYS_S = (0.25, 0.5)
_log = get_logger(__name__)


async def fetch_log(
    client: BulkClient, contacts: Sequence[Contact], start: State
) -> AsyncGenerator[tuple[DecidedBlock, State]]:
    """Yield the verified blocks after `start`, each with the state after it.

    Ends when no responsive contact has more.

    Raises:
        Unavailable: All contacts were dropped; the message gives the reason for each.
    """
    follower = make_follower(start)
    checker = SignatureChecker(start.genesis)
    sources = _Sources(client, contacts)
    while (found := await sources.fetch(follower.height)) is not None:
        source, blocks = found
        for decided in blocks:
            try:
                verify_chain(follower, [decided], checker)
            except RemoteError as error:
                sources.drop(source, str(error))
                break
            yield decided, follower.state
            await asyncio.sleep(0)  # verification is CPU-bound: let other tasks run


class _Sources:
    """The sources of one download, and what they have answered."""

    def __init__(self, client: BulkClient, contacts: Sequence[Contact]) -> None:
        self._client = client
        self._contacts = list(contacts)
        self._current: Contact | None = None
        self._ends: dict[Contact, float] = {}
        """The first height that each responsive source lacks; infinite until it says so."""
        self._faults: list[str] = []

    async def fetch(self, first: Height) -> tuple[Contact, list[DecidedBlock]] | None:
        """Return unverified blocks from `first` on with their source; None at the log's end."""
        while ahead := self._list_ahead(first):
            is_serving = self._current in ahead
            if is_serving:
                answers = await self._ask_current(ahead, first)
            else:
                answers = await self._ask_all(ahead, first)
            for contact, error in answers.errors.items():
                self.drop(contact, str(error), is_offline=isinstance(error, Unreachable))
            self._move_to_end(answers.pending)  # they were overtaken
            holders = [contact for contact, blocks in answers.results.items() if blocks]
            self._current = holders[0] if holders else None
            if self._current is not None:
                return self._current, answers.results[self._current]
            if not is_serving:  # all were asked, so the pending ones missed `END_GRACE_S`
                for contact in answers.pending:
                    self.drop(contact, "it did not answer")
        if not self._contacts:
            cause = "; ".join(self._faults) or "no peer is known to have it"
            raise Unavailable(
                f"the log from height {first} on: {cause}", "try again with other peers"
            )
        return None

    def drop(self, contact: Contact, reason: str, *, is_offline: bool = False) -> None:
        """Stop using a source that sent an invalid block or failed too often."""
        self._contacts.remove(contact)
        self._ends.pop(contact, None)
        self._faults.append(f"peer {short_id(contact.peer)}: {reason}")
        # The log also names peers that have left, so an offline source is routine.
        log = _log.debug if is_offline else _log.warning
        log("source of the log dropped", peer=short_id(contact.peer), cause=reason)

    def _list_ahead(self, first: Height) -> list[Contact]:
        """List the sources that may have block `first`: they have not said that they lack it."""
        return [contact for contact in self._contacts if self._ends.get(contact, math.inf) > first]

    def _move_to_end(self, contacts: Sequence[Contact]) -> None:
        self._contacts.sort(key=lambda contact: contact in contacts)

    async def _ask_all(
        self, ahead: list[Contact], first: Height
    ) -> Answers[Contact, list[DecidedBlock]]:
        """Ask all of `ahead` for block `first`, until one of them sends it.

        Any peer can falsely claim that the log ends, so such an answer does not end the wait for
        the others.
        """

        def patience_s(answers: Answers[Contact, list[DecidedBlock]]) -> float:
            if any(answers.results.values()):
                return 0
            is_end_reported = first in self._ends.values()
            # A source that has answered before is waited for. One that never did may be dead.
            are_all_silent = self._ends.keys().isdisjoint(answers.pending)
            return END_GRACE_S if is_end_reported and are_all_silent else math.inf

        request = partial(self._request, first, 1)
        return await ask_peers(ahead, request, patience_s, timeout_s=REQUEST_S)

    async def _ask_current(
        self, ahead: list[Contact], first: Height
    ) -> Answers[Contact, list[DecidedBlock]]:
        """Request a range from the current source, and from others if that is slow or fails."""
        return await ask_peers(
            sorted(ahead, key=lambda contact: contact != self._current),
            partial(self._request, first, RANGE_BLOCKS),
            lambda answers: 0 if answers.results else math.inf,
            timeout_s=REQUEST_S,
            hedge_s=HEDGE_S,
            # The hedge delay must not grow, or each Sybil key that hangs would soon cost a whole
            # deadline.
            backoff=1,
        )

    async def _request(self, first: Height, count: int, contact: Contact) -> list[DecidedBlock]:
        """Fetch blocks, and note that the source's log ends if it sends fewer than `count`."""
        blocks = await self._call_with_retries(contact, first, count)
        self._ends[contact] = first + len(blocks) if len(blocks) < count else math.inf
        return blocks

    async def _call_with_retries(
        self, contact: Contact, first: Height, count: int
    ) -> list[DecidedBlock]:
        for delay_s in _RETRY_DELAYS_S:
            with suppress(Unavailable):
                return await self._client.log(contact, first, count)
            await asyncio.sleep(delay_s)
        return await self._client.log(contact, first, count)
