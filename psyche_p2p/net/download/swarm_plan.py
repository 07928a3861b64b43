"""Sans-IO scheduler of a multi-source download: which chunk to request from which peer.

Chunks are requested rarest first, so that the last copy of one is replicated before its holder
leaves (BitTorrent; Cohen, 2003). The fastest sources choose first, and each gets a share of the
remainder in proportion to its bandwidth. Once all chunks are requested, idle sources duplicate the
ones expected last (endgame mode), and the first copy to arrive is kept.
"""

from collections.abc import Callable, Collection, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from heapq import nsmallest
from math import ceil

from psyche_p2p.common.ids import PeerId

MAX_REMEMBERED = 4096
"""The most sources, and separately the most bans, that a `SourceBook` remembers."""
LONGEST_STALL_S = 30.0
"""The most seconds that a slow source gets to deliver one chunk."""
_STALL_FACTOR = 4
"""A source may take this many times its usual time for a chunk, up to `LONGEST_STALL_S`."""
_STANDBY_S = 120.0
"""The seconds after a long stall in which a source is used only if no other is sending.

The cause may be our own downlink, split among so many streams that none completes a chunk.
"""
_FIRST_ORDER_CHUNKS = 2
"""The chunks in an order to a source that is not measured yet. A short order measures it soon."""
_SMOOTHING = 0.2
"""The weight of the newest measurement in the moving average of a source's time per byte."""
_FIRST_RETRY_S = 0.5
_LONGEST_RETRY_S = 60.0
_UNKNOWN_SPEED = 4 << 20
"""The bytes per second that are assumed of a source that has not been measured yet."""
_HEDGE_GAIN = 0.7
"""A second source is asked for a chunk only if it needs under this share of the expected wait."""


@dataclass(slots=True)
class SourceRecord:
    """One source's measured bandwidth and failure history."""

    bytes_per_s: float | None = None
    failures: int = 0
    retry_at: float = 0.0
    last_problem: str | None = None
    standby_until: float = 0.0


@dataclass(slots=True)
class SourceBook:
    """Bandwidth estimates, backoff timers and bans of download sources.

    All downloads of a peer share one book, so each benefits from what the others measured.
    """

    records: dict[PeerId, SourceRecord] = field(default_factory=dict)
    banned: dict[PeerId, str] = field(default_factory=dict)
    relayed: frozenset[PeerId] = frozenset()
    """The peers that are reached through a hub."""
    on_ban: Callable[[PeerId, str], None] = lambda _peer, _problem: None
    """Called once for each peer that is banned."""
    on_chunk: Callable[[PeerId], None] = lambda _peer: None
    """Called with the source of each verified new chunk of a planned download."""

    def of(self, peer: PeerId) -> SourceRecord:
        """Return a peer's record, and mark it as most recently used; the oldest are forgotten."""
        record = self.records.pop(peer, None) or SourceRecord()
        self.records[peer] = record
        if len(self.records) > MAX_REMEMBERED:
            del self.records[next(iter(self.records))]
        return record

    def is_usable(self, peer: PeerId, now: float) -> bool:
        """Return whether a peer is neither banned nor in backoff."""
        return peer not in self.banned and self.of(peer).retry_at <= now

    def note_speed(self, peer: PeerId, size_bytes: int, seconds: float) -> None:
        """Update a peer's EMA of seconds per byte with a chunk's inter-arrival time."""
        record = self.of(peer)
        measured_s = max(seconds, 1e-9) / size_bytes
        known_s = measured_s if record.bytes_per_s is None else 1 / record.bytes_per_s
        # Average times, not speeds: if two chunks arrive back to back, the second would seem
        # infinitely fast.
        record.bytes_per_s = 1 / (known_s + _SMOOTHING * (measured_s - known_s))
        self.note_delivery(peer)

    def note_delivery(self, peer: PeerId) -> None:
        """Clear the failures of a peer that has sent what was requested."""
        record = self.of(peer)
        record.failures = 0
        record.last_problem = None
        record.standby_until = 0.0

    def note_stall(self, peer: PeerId, size_bytes: int, seconds: float) -> None:
        """Record that a chunk has not arrived in `seconds`, so that the next one gets more time.

        Only whole chunks show progress, so a slow link looks like a dead one. Without this lower
        estimate of its speed, a slow source would be cut off before its first chunk, every time.
        """
        self.of(peer).bytes_per_s = size_bytes / seconds

    def note_failure(self, peer: PeerId, problem: str, now: float) -> None:
        """Record a disconnect, stall or refusal, and back off exponentially.

        Calls that fail during the backoff were concurrent with the one that began it. They do not
        extend it, or one brief outage under seven downloads would cost half a minute.
        """
        record = self.of(peer)
        record.last_problem = problem
        if now < record.retry_at:
            return
        doublings = min(record.failures, 10)  # a peer that left fails thousands of times
        wait_s = min(_FIRST_RETRY_S * 2.0**doublings, _LONGEST_RETRY_S)
        record.failures += 1
        record.retry_at = now + wait_s

    def note_answer(self, peer: PeerId) -> None:
        """End the backoff of a peer that has answered another call, and so is back.

        One failure stays on record, since an answer does not show that its link is fast.
        """
        record = self.of(peer)
        record.failures = min(record.failures, 1)
        record.retry_at = 0.0

    def ban(self, peer: PeerId, problem: str) -> None:
        """Ban a peer that sent invalid data. A ban ends only when newer bans crowd it out."""
        if peer not in self.banned:
            self.on_ban(peer, problem)
        self.banned[peer] = problem
        if len(self.banned) > MAX_REMEMBERED:
            del self.banned[next(iter(self.banned))]

    def forgive(self, peer: PeerId) -> None:
        """Reset a peer's backoff and bandwidth estimate, because its route has changed."""
        record = self.of(peer)
        record.failures = 0
        record.retry_at = 0.0
        record.standby_until = 0.0
        record.bytes_per_s = None

    def explain(self, peer: PeerId) -> str:
        """Return the reason why a peer is not being used."""
        return self.banned.get(peer) or self.of(peer).last_problem or "it has nothing we need"


@dataclass(frozen=True, slots=True)
class PlanRules:
    """Request sizes, pipelining depth and stall timeouts of a download."""

    orders_per_source: int = 2
    """The most open orders per source: one in transfer and one queued, so the link never idles."""
    max_order_chunks: int = 16
    order_s: float = 0.5
    """The seconds that one order should take, once a source's bandwidth is known."""
    stall_s: float = 5.0
    """The seconds without a chunk after which a source counts as stalled.

    A slow source gets longer: see `_STALL_FACTOR`.
    """
    copies: int = 2
    """Maximum number of sources that send the same chunk in the endgame."""


@dataclass(slots=True)
class Order:
    """A request to one source for a sequence of chunks."""

    number: int
    source: PeerId
    chunks: tuple[int, ...]
    last_progress_at: float
    remaining: list[int] = field(default_factory=list)


@dataclass(slots=True)
class _Source:
    chunks: set[int] | None  # None: all of them
    orders: dict[int, Order] = field(default_factory=dict)

    def has(self, chunk: int) -> bool:
        return self.chunks is None or chunk in self.chunks


class SwarmPlan:
    """The state of one download. Equally rare chunks are requested in the order of `missing`."""

    def __init__(
        self, chunk_bytes: int, missing: Sequence[int], book: SourceBook, rules: PlanRules
    ) -> None:
        self._chunk_bytes = chunk_bytes
        self._book = book
        self._rules = rules
        self._missing = set(missing)
        self._unrequested = set(self._missing)
        self._ranks = {chunk: (0, place) for place, chunk in enumerate(missing)}
        """Each chunk's number of partial holders, and its place in `missing`. The lowest is next.

        A source that has every chunk makes none rarer than another.
        """
        self._copies: dict[int, int] = {}
        """For each chunk in flight, the number of open orders that ask for it."""
        self._sources: dict[PeerId, _Source] = {}
        self._orders: dict[int, Order] = {}
        self._next_number = 0

    @property
    def missing(self) -> AbstractSet[int]:
        return self._missing

    @property
    def is_complete(self) -> bool:
        return not self._missing

    def has_all(self, peer: PeerId) -> bool:
        """Return whether a peer is a source that holds every chunk."""
        return peer in self._sources and self._sources[peer].chunks is None

    def sources(self) -> list[PeerId]:
        return list(self._sources)

    def add_source(self, peer: PeerId, chunks: Collection[int] | None = None) -> None:
        """Record the chunks that a peer holds; None means all of them."""
        source = self._sources.setdefault(peer, _Source(chunks=None))
        self._note_holding(source, None if chunks is None else set(chunks))

    def drop_source(self, peer: PeerId) -> list[int]:
        """Remove a source, and return the numbers of its orders, which the caller cancels."""
        source = self._sources.pop(peer, None)
        if source is None:
            return []
        self._note_holding(source, None)
        numbers = list(source.orders)
        for number in numbers:
            self.close_order(number)
        return numbers

    def next_orders(self, now: float) -> list[Order]:
        """Return the orders to send now."""
        orders: list[Order] = []
        ready = [peer for peer in self._sources if self._book.is_usable(peer, now)]
        for peer in sorted(ready, key=self._speed, reverse=True):
            if self._orders and self._is_standby(peer, now):
                continue
            while len(self._sources[peer].orders) < self._count_orders(peer):
                chunks = self._choose(peer) or self._choose_endgame(peer, now)
                if not chunks:
                    break
                orders.append(self._open_order(peer, chunks, now))
        return orders

    def on_chunk(self, number: int, chunk: int, now: float) -> list[int]:
        """Record a verified chunk, and return the numbers of orders that became redundant."""
        order = self._orders.get(number)
        if order is not None:
            self._book.note_speed(order.source, self._chunk_bytes, now - order.last_progress_at)
            # The source's other orders were queued behind this chunk, and have not stalled.
            for waiting in self._sources[order.source].orders.values():
                waiting.last_progress_at = now
            if chunk in order.remaining:
                order.remaining.remove(chunk)
        self._missing.discard(chunk)
        self._unrequested.discard(chunk)
        self._copies.pop(chunk, None)
        useless = [other.number for other in self._orders.values() if not self._is_useful(other)]
        for useless_number in useless:
            self.close_order(useless_number)
        return useless

    def close_order(self, number: int) -> None:
        """Close an order and requeue the chunks that it did not deliver."""
        order = self._orders.pop(number, None)
        if order is None:
            return
        source = self._sources.get(order.source)
        if source is not None:
            source.orders.pop(number, None)
        for chunk in order.remaining:
            if chunk in self._missing:
                self._copies[chunk] = self._copies.get(chunk, 1) - 1
                if self._copies[chunk] <= 0:
                    del self._copies[chunk]
                    self._unrequested.add(chunk)

    def next_deadline(self) -> float | None:
        """Return when to call `stalled` next."""
        return min((self._stalls_at(order) for order in self._orders.values()), default=None)

    def stalled(self, now: float) -> list[Order]:
        """Return the stalled orders, and note their sources as slow; the caller drops those."""
        orders = [order for order in self._orders.values() if self._stalls_at(order) <= now]
        for order in orders:
            # The wait is capped because this machine may have been suspended meanwhile.
            waited_s = min(now - order.last_progress_at, LONGEST_STALL_S)
            self._book.note_stall(order.source, self._chunk_bytes, waited_s)
            if 2 * waited_s > LONGEST_STALL_S:
                self._book.of(order.source).standby_until = now + _STANDBY_S
        return orders

    def _note_holding(self, source: _Source, held: set[int] | None) -> None:
        """Replace a source's chunks, and update the ranks of those that it has gained or lost.

        Counting all holders again for each order would take minutes of CPU for a large snapshot.
        """
        before = source.chunks or set()
        after = held or set()
        for chunk in (before ^ after) & self._missing:
            holders, place = self._ranks[chunk]
            self._ranks[chunk] = (holders + 1 if chunk in after else holders - 1, place)
        source.chunks = held

    def _choose(self, peer: PeerId) -> tuple[int, ...]:
        """Choose the rarest unrequested chunks, up to this peer's share."""
        source = self._sources[peer]
        candidates = (
            self._unrequested if source.chunks is None else self._unrequested & source.chunks
        )
        size = min(self._order_size(peer), self._share(peer, len(candidates)))
        return tuple(nsmallest(size, candidates, key=self._ranks.__getitem__))

    def _choose_endgame(self, peer: PeerId, now: float) -> tuple[int, ...]:
        """Choose the in-flight chunk that is expected last, if this peer should be faster."""
        source = self._sources[peer]
        if source.orders:  # only an idle source duplicates, so all open orders are others'
            return ()
        expected = []
        for order in self._orders.values():
            for position, chunk in enumerate(order.remaining):
                if source.has(chunk) and self._may_copy(chunk):
                    expected.append((self._expected_in_s(order, position, now), chunk))
        if not expected:
            return ()
        latest_s = max(wait_s for wait_s, _ in expected)
        latest = min(chunk for wait_s, chunk in expected if wait_s == latest_s)
        is_gain = self._chunk_s(peer) < latest_s * _HEDGE_GAIN
        return (latest,) if is_gain else ()

    def _may_copy(self, chunk: int) -> bool:
        return chunk in self._missing and self._copies.get(chunk, 0) < self._rules.copies

    def _open_order(self, peer: PeerId, chunks: tuple[int, ...], now: float) -> Order:
        order = Order(self._next_number, peer, chunks, now, list(chunks))
        self._next_number += 1
        self._orders[order.number] = order
        self._sources[peer].orders[order.number] = order
        for chunk in chunks:
            self._unrequested.discard(chunk)
            self._copies[chunk] = self._copies.get(chunk, 0) + 1
        return order

    def _is_standby(self, peer: PeerId, now: float) -> bool:
        """Return whether a source is used only while no other is sending.

        Relayed sources share their hub's uplink. Once that is full, further streams add nothing,
        and delay every chunk until all of them count as stalled.
        """
        is_congested = peer in self._book.relayed and self._is_slow(peer)
        return is_congested or now < self._book.of(peer).standby_until

    def _is_slow(self, peer: PeerId) -> bool:
        return 2 * self._chunk_s(peer) > self._rules.stall_s

    def _count_orders(self, peer: PeerId) -> int:
        """Return how many orders a source may have at once.

        Two orders share the link, which doubles the time of each chunk. A slow source would then
        seem to stall, so it gets one.
        """
        return 1 if self._is_slow(peer) else self._rules.orders_per_source

    def _order_size(self, peer: PeerId) -> int:
        """Return the number of chunks that a source is expected to deliver in `order_s`."""
        known = self._book.of(peer).bytes_per_s
        if known is None:
            return _FIRST_ORDER_CHUNKS
        wanted = int(known * self._rules.order_s / self._chunk_bytes)
        return max(1, min(wanted, self._rules.max_order_chunks))

    def _share(self, peer: PeerId, candidates: int) -> int:
        """Return a peer's share of the chunks, such that all sources finish together."""
        total = sum(self._speed(other) for other in self._sources)
        return ceil(candidates * self._speed(peer) / total)

    def _speed(self, peer: PeerId) -> float:
        return self._book.of(peer).bytes_per_s or _UNKNOWN_SPEED

    def _chunk_s(self, peer: PeerId) -> float:
        return self._chunk_bytes / self._speed(peer)

    def _expected_in_s(self, order: Order, position: int, now: float) -> float:
        """Estimate the seconds until the chunk at `position` of `order.remaining` arrives.

        The estimate is never less than the time for which the source has already been silent.
        """
        before = sum(
            len(other.remaining)
            for other in self._sources[order.source].orders.values()
            if other.number < order.number
        )
        silent_s = now - order.last_progress_at
        return max((before + position + 1) * self._chunk_s(order.source) - silent_s, silent_s)

    def _stalls_at(self, order: Order) -> float:
        patience_s = min(_STALL_FACTOR * self._chunk_s(order.source), LONGEST_STALL_S)
        return order.last_progress_at + max(self._rules.stall_s, patience_s)

    def _is_useful(self, order: Order) -> bool:
        return any(chunk in self._missing for chunk in order.remaining)
