"""Parallel download of the block log from several peers, verified block by block."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from dataclasses import dataclass, field

from psyche_p2p.errors import RemoteError, Unavailable
from psyche_p2p.ids import Height, PeerId, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.wire import DecidedBlock

RANGE_BLOCKS = 32
WINDOW_BLOCKS = 256
"""Blocks buffered ahead of the verified prefix: 24 MiB at the maximum block size."""
MAX_FAILURES = 3
ORDER_S = 60.0
"""Deadline of one request, so that a source that trickles blocks cannot stall the download."""
HEDGE_S = 2.0
"""Delay after which the next needed block is also requested from another source."""
END_GRACE_S = 5.0
"""Time given to a source that never responded, once another has reported the end of the log."""
_FIRST_RETRY_S = 0.25
_log = get_logger(__name__)
Check = Callable[[DecidedBlock], None]
"""Verifies and applies the next block (`verify_chain` on it alone), or raises RemoteError."""


async def fetch_log(
    client: BulkClient, contacts: Sequence[Contact], first_height: Height, check: Check
) -> AsyncGenerator[DecidedBlock, None]:
    """Yield decided blocks in order from `first_height`, each after `check` accepted it.

    Ends when no responsive contact has more. Close the generator (`aclosing`) when leaving early.

    Raises:
        Unavailable: All contacts were dropped; the message gives the reason for each.
    """
    fetch = _LogFetch(client, contacts, first_height)
    try:
        while (arrived := await fetch.next_block()) is not None:
            source, decided = arrived
            try:
                check(decided)
            except RemoteError as error:
                fetch.drop(source, str(error))
                continue
            fetch.plan.advance()
            yield decided
            await asyncio.sleep(0)  # verification is CPU-bound: let other tasks run
    finally:
        await fetch.close()


class _LogFetch:
    """IO driver of a `LogPlan`, with one task per request."""

    def __init__(
        self, client: BulkClient, contacts: Sequence[Contact], first_height: Height
    ) -> None:
        self._client = client
        self._contacts = {contact.peer: contact for contact in contacts}
        self.plan = LogPlan.begin(first_height, self._contacts)
        self._requests: dict[PeerId, asyncio.Task[None]] = {}
        self._wake = asyncio.Event()

    async def next_block(self) -> tuple[PeerId, DecidedBlock] | None:
        """Return the next unverified block with its source, or None at the end of the log."""
        plan = self.plan
        while True:
            self._start_orders()
            arrived = plan.peek()
            if arrived is not None:
                return arrived
            now = asyncio.get_running_loop().time()
            if plan.is_over(now):
                break
            await self._wait(plan.next_deadline(now))
        if not plan.sources:
            cause = plan.explain() or "no peer is known to have it"
            raise Unavailable(
                f"the log from height {plan.next_height} on: {cause}", "try again with other peers"
            )
        for peer, problem in plan.unresponsive().items():
            self.drop(peer, problem)
        return None

    def drop(self, peer: PeerId, reason: str) -> None:
        """Stop using a peer that sent an invalid block or failed too often."""
        self.plan.drop(peer, reason)
        self._note_dropped(peer)

    async def close(self) -> None:
        """Cancel all requests."""
        await cancel_all(self._requests.values())

    def _start_orders(self) -> None:
        for order in self.plan.next_orders(asyncio.get_running_loop().time()):
            self._requests[order.source] = asyncio.create_task(self._execute(order))

    async def _wait(self, until: float | None) -> None:
        """Wait for a response, or until the given loop time."""
        alarm = None
        if until is not None:
            alarm = asyncio.get_running_loop().call_at(until, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            if alarm is not None:
                alarm.cancel()
        self._wake.clear()

    async def _execute(self, order: LogOrder) -> None:
        peer = order.source
        try:
            request = self._client.log(self._contacts[peer], order.first, order.count)
            self.plan.on_blocks(order, await asyncio.wait_for(request, ORDER_S))
        except asyncio.TimeoutError:
            self.plan.drop(peer, f"it did not give {order.count} blocks within {ORDER_S:g} s")
        except RemoteError as error:
            self.plan.drop(peer, str(error))
        except Unavailable as error:
            self.plan.on_failure(peer, str(error), asyncio.get_running_loop().time())
        finally:
            self._note_dropped(peer)
            self._wake.set()

    def _note_dropped(self, peer: PeerId) -> None:
        """Cancel a peer's request if the plan has dropped the peer."""
        reason = self.plan.dropped.get(peer)
        if reason is None or self._contacts.pop(peer, None) is None:
            return
        task = self._requests.get(peer)
        if task is not None and task is not asyncio.current_task():
            task.cancel()
        _log.warning("source of the log dropped", peer=short_id(peer), cause=reason)


@dataclass(frozen=True, slots=True)
class LogOrder:
    """A request for a range of blocks from one source."""

    source: PeerId
    first: Height
    count: int


@dataclass(slots=True)
class _Source:
    order: LogOrder | None = None
    asked_at: float = 0.0
    first_asked_at: float = math.inf
    has_answered: bool = False
    ends_at: Height | None = None
    """The first height that the source reported as missing."""
    failures: int = 0
    problem: str = "it did not answer"
    """The cause of the last failure."""
    retry_at: float = 0.0


@dataclass(slots=True)
class LogPlan:
    """Sans-IO scheduler of a log download: assigns ranges to sources and reorders the blocks.

    Blocks arrive in any order but are verified in order of height, because only then is the
    committee that decided each one known. A Byzantine source is detected only at that point, so
    dropping a source also discards its buffered blocks. `now` is any monotonic time in seconds.
    """

    next_height: Height
    sources: dict[PeerId, _Source]
    dropped: dict[PeerId, str] = field(default_factory=dict)
    _arrived: dict[Height, tuple[PeerId, DecidedBlock]] = field(default_factory=dict)

    @staticmethod
    def begin(first: Height, peers: Iterable[PeerId]) -> LogPlan:
        """Plan the download of all blocks from height `first` on."""
        return LogPlan(first, {peer: _Source() for peer in peers})

    def next_orders(self, now: float) -> list[LogOrder]:
        """Return the requests to send now: one per source at a time, with disjoint ranges.

        If the next needed block is overdue, it is also requested from another source (hedging), so
        that a slow source does not stall the download.
        """
        orders = []
        for peer, source in self.sources.items():
            if source.order is None and source.retry_at <= now:
                order = self._choose(peer, source, now)
                if order is not None:
                    source.order, source.asked_at = order, now
                    source.first_asked_at = min(source.first_asked_at, now)
                    orders.append(order)
        return orders

    def next_deadline(self, now: float) -> float | None:
        """Return when to act even without a response, or None if there is no such time."""
        waited_for = self._waited_for(now)
        idle = [
            max(source.retry_at, self._hedge_at()) for source in waited_for if source.order is None
        ]
        given_up = [
            source.first_asked_at + END_GRACE_S
            for source in waited_for
            if self._is_end_known and not source.has_answered
        ]
        return min([*idle, *given_up], default=None)

    def is_over(self, now: float) -> bool:
        """Return whether no source is left that may have the next block."""
        return not self._waited_for(now)

    def unresponsive(self) -> dict[PeerId, str]:
        """Return the sources that never responded, with the last failure of each."""
        silent = {peer: source for peer, source in self.sources.items() if not source.has_answered}
        return {peer: source.problem for peer, source in silent.items()}

    def on_blocks(self, order: LogOrder, blocks: Sequence[DecidedBlock]) -> None:
        """Record a response. Fewer blocks than requested mean that the source's log ends."""
        source = self.sources.get(order.source)
        if source is None:
            return
        source.order, source.failures, source.has_answered = None, 0, True
        for offset, decided in enumerate(blocks):
            height = Height(order.first + offset)
            if decided.block.height != height:
                sent_height = decided.block.height
                self.drop(order.source, f"sent block {sent_height} in the place of block {height}")
                return
            if height >= self.next_height:
                self._arrived.setdefault(height, (order.source, decided))
        if len(blocks) < order.count:
            source.ends_at = Height(order.first + len(blocks))

    def on_failure(self, peer: PeerId, problem: str, now: float) -> None:
        """Record a transient failure: back off, and drop the source after `MAX_FAILURES`."""
        source = self.sources.get(peer)
        if source is None:
            return
        source.order = None
        source.retry_at = now + _FIRST_RETRY_S * 2.0**source.failures
        source.failures += 1
        source.problem = problem
        if source.failures >= MAX_FAILURES:
            self.drop(peer, problem)

    def drop(self, peer: PeerId, reason: str) -> None:
        """Remove a source and discard its buffered blocks."""
        if self.sources.pop(peer, None) is not None:
            self.dropped[peer] = reason
        self._arrived = {
            height: (source, decided)
            for height, (source, decided) in self._arrived.items()
            if source != peer
        }

    def peek(self) -> tuple[PeerId, DecidedBlock] | None:
        """Return the next block with its source, if it has arrived."""
        return self._arrived.get(self.next_height)

    def advance(self) -> None:
        """Move past the next block, which has been verified."""
        del self._arrived[self.next_height]
        self.next_height = Height(self.next_height + 1)

    def explain(self) -> str:
        """List the dropped sources with their reasons."""
        return "; ".join(f"peer {short_id(peer)}: {why}" for peer, why in self.dropped.items())

    def _choose(self, peer: PeerId, source: _Source, now: float) -> LogOrder | None:
        asked = self._asked_heights()
        window = range(self.next_height, self.next_height + WINDOW_BLOCKS)
        order = self._first_run(peer, source, [h for h in window if h not in asked])
        is_late = self.next_height not in self._arrived and self._hedge_at() <= now
        return self._first_run(peer, source, window) if order is None and is_late else order

    def _first_run(self, peer: PeerId, source: _Source, heights: Sequence[int]) -> LogOrder | None:
        """Request the first contiguous range of missing `heights` that the source may have."""
        missing = [height for height in heights if height not in self._arrived]
        if not missing or (source.ends_at is not None and missing[0] >= source.ends_at):
            return None
        first, count = missing[0], 1
        while count < min(RANGE_BLOCKS, len(missing)) and missing[count] == first + count:
            count += 1
        return LogOrder(peer, Height(first), count)

    def _asked_heights(self) -> set[int]:
        orders = [source.order for source in self.sources.values() if source.order is not None]
        return {order.first + offset for order in orders for offset in range(order.count)}

    def _hedge_at(self) -> float:
        """Return when to request the next block from another source; 0 if none was asked."""
        hedge_times = [
            source.asked_at + HEDGE_S
            for source in self.sources.values()
            if source.order is not None
            and source.order.first <= self.next_height < source.order.first + source.order.count
        ]
        return max(hedge_times, default=0.0)

    def _waited_for(self, now: float) -> list[_Source]:
        return [
            source
            for source in self.sources.values()
            if self._may_have(source)
            and not (
                self._is_end_known
                and not source.has_answered
                and source.first_asked_at + END_GRACE_S <= now
            )
        ]

    @property
    def _is_end_known(self) -> bool:
        """True if a source has reported that there is no next block."""
        return not all(map(self._may_have, self.sources.values()))

    def _may_have(self, source: _Source) -> bool:
        return source.ends_at is None or source.ends_at > self.next_height
