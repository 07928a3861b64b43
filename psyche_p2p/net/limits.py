"""Rate and concurrency limits for calls and bandwidth (pure).

Token buckets count bytes and calls per caller; the time is passed in. The number of tracked callers
is bounded, so an attacker with many addresses cannot exhaust memory.
"""

import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv6Address, IPv6Network, ip_address

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import BlobHash, PeerId

MIB = 1 << 20
MAX_REMEMBERED_CALLERS = 4096
YIELDED_CHUNK_S = 8.0
"""The seconds between two chunks of a download that yields. Far longer is a stall."""
_EXCHANGE_GAP_S = 0.5
"""An exchange is taken to go on so long after its last call, whose bytes may still be in buffers.
"""
_IPV6_NETWORK_BITS = 64  # one subscriber's prefix counts as one caller


@dataclass(frozen=True, slots=True)
class CallLimits:
    """The rate, concurrency and time limits of one service."""

    calls_per_s: float = 200.0
    """The average calls per second of one caller, with bursts of `burst_s` seconds' worth."""
    concurrent_calls: int = 16
    """Concurrent calls per caller."""
    total_calls: int = 256
    """The most concurrent calls of all callers, each of which costs up to 4 MiB of memory.

    *Strangers*, which are callers that any new identity can become, get at most half of them.
    """
    bytes_per_s: float = float("inf")
    """Upload bandwidth per caller."""
    total_bytes_per_s: float = float("inf")
    """Upload bandwidth for all callers together."""
    burst_s: float = 1.0
    """The seconds' worth of calls that a caller may make at once. For bytes, see `_burst_bytes`."""
    stall_s: float = 20.0
    """The seconds after which a call is aborted if its caller neither reads nor sends."""
    max_call_s: float = 600.0
    """The seconds after which a call is aborted even if it makes progress."""


class TokenBucket:
    """A token bucket with a constant refill rate."""

    def __init__(self, rate_per_s: float, capacity: float) -> None:
        self._rate_per_s = rate_per_s
        self._capacity = capacity
        self._tokens = capacity
        self._updated_s: float | None = None

    def try_take(self, amount: float, now: float) -> bool:
        """Take tokens if there are enough."""
        self._refill(now)
        if self._tokens < amount:
            return False
        self._tokens -= amount
        return True

    def spend(self, amount: float, now: float) -> float:
        """Take tokens, going into debt if needed; return the seconds until it is repaid."""
        self._refill(now)
        self._tokens -= amount
        return max(0.0, -self._tokens / self._rate_per_s)

    def _refill(self, now: float) -> None:
        # An infinite rate times an elapsed time of 0 would be NaN.
        if self._rate_per_s == float("inf"):
            self._tokens = self._capacity
            return
        elapsed_s = 0.0 if self._updated_s is None else max(0.0, now - self._updated_s)
        self._tokens = min(self._capacity, self._tokens + elapsed_s * self._rate_per_s)
        self._updated_s = now


class CallerBuckets:
    """One token bucket per caller, with LRU eviction."""

    def __init__(self, rate_per_s: float, capacity: float) -> None:
        self._rate_per_s = rate_per_s
        self._capacity = capacity
        self._buckets: OrderedDict[str, TokenBucket] = OrderedDict()

    def of(self, caller: str) -> TokenBucket:
        """Return a caller's bucket, a full one if it is new, and mark it as most recently used."""
        bucket = self._buckets.pop(caller, None) or TokenBucket(self._rate_per_s, self._capacity)
        self._buckets[caller] = bucket
        if len(self._buckets) > MAX_REMEMBERED_CALLERS:
            self._buckets.popitem(last=False)
        return bucket


class SyncLimiter:
    """Limits the uploads with which other peers catch up, for all callers and ports together.

    Snapshots *yield*, as does any blob for a peer that the run does not wait for: while this peer
    sends updates to members, those callers get only enough chunks not to give up. They yield for at
    most half of a round's usual duration, since an exchange that overlaps training may never pause.
    A round that has outlasted that duration is about to lose updates, so they yield again until it
    has lasted twice as long.
    """

    def __init__(self, is_snapshot: Callable[[BlobHash], bool]) -> None:
        self._is_snapshot = is_snapshot
        self._yielding = CallerBuckets(1 / YIELDED_CHUNK_S, capacity=1)
        self._members: Container[PeerId] = ()
        self._exchanging_calls = 0
        self._exchanged_at = -math.inf
        self._round: int | None = None
        self._yield_left_s = 0.0
        self._yielded_until = -math.inf
        self._late_from = math.inf
        self._late_until = math.inf

    def follow(self, members: Container[PeerId], index: int, round_s: float, now: float) -> None:
        """Note the peers that the run waits for, its oldest open round, and a round's duration."""
        self._members = members
        if index != self._round:
            self._round = index
            self._yield_left_s = round_s / 2
            self._late_from = now + round_s
            self._late_until = now + 2 * round_s

    def _is_exchange(self, blob_hash: BlobHash, peer: PeerId | None) -> bool:
        return peer in self._members and not self._is_snapshot(blob_hash)

    @contextmanager
    def serve(
        self, blob_hash: BlobHash, peer: PeerId | None, clock: Callable[[], float]
    ) -> Iterator[None]:
        """Note a call that sends chunks of this blob, for as long as it lasts."""
        if not self._is_exchange(blob_hash, peer):
            yield
            return
        self._exchanging_calls += 1
        try:
            yield
        finally:
            self._exchanging_calls -= 1
            self._exchanged_at = clock()

    def yield_s(self, blob_hash: BlobHash, peer: PeerId | None, now: float) -> float:
        """Return 0 if a chunk may be sent now, or else the delay before asking again.

        Callers without a peer id count as one, since their addresses cost nothing.
        """
        is_exchanging = self._exchanging_calls > 0 or now < self._exchanged_at + _EXCHANGE_GAP_S
        is_late = self._late_from <= now < self._late_until
        has_time = is_late or self._yield_left_s >= _EXCHANGE_GAP_S
        if not is_exchanging or not has_time or self._is_exchange(blob_hash, peer):
            return 0.0
        # A peer downloads many updates at once, and each download fails without progress.
        download = "snapshot" if self._is_snapshot(blob_hash) else blob_hash.hex()
        # But together their chunks can fill the uplink, so in a late round they count as one.
        key = str(peer) if is_late else f"{peer} {download}"
        if self._yielding.of(key).try_take(1, now):
            return 0.0
        # Time in which several calls wait counts once, or one caller could use it up with many.
        until = now + _EXCHANGE_GAP_S
        self._yield_left_s -= until - max(now, self._yielded_until)
        self._yielded_until = until
        return _EXCHANGE_GAP_S


class CallLimiter:
    """Enforcer of one service's `CallLimits`."""

    def __init__(self, limits: CallLimits) -> None:
        self.limits = limits
        self._calls = CallerBuckets(limits.calls_per_s, limits.calls_per_s * limits.burst_s)
        self._bytes = CallerBuckets(limits.bytes_per_s, _burst_bytes(limits.bytes_per_s, limits))
        self._total = TokenBucket(
            limits.total_bytes_per_s, _burst_bytes(limits.total_bytes_per_s, limits)
        )
        self._running: Counter[str] = Counter()
        self._strangers = 0
        """The number of strangers' running calls. Identities are free, so strangers get a quota."""

    @contextmanager
    def enter(self, caller: str, now: float, *, is_stranger: bool = False) -> Iterator[None]:
        """Hold a slot for one call; raise Unavailable if a limit is exceeded."""
        if not self._calls.of(caller).try_take(1, now):
            raise Unavailable("too many calls per second", "ask less often")
        if self._running[caller] >= self.limits.concurrent_calls:
            raise Unavailable("too many calls at once", "wait for the others to end")
        is_full = self._running.total() >= self.limits.total_calls
        if is_full or (is_stranger and self._strangers >= self.limits.total_calls // 2):
            raise Unavailable("this peer is busy", "ask another, or later")
        self._running[caller] += 1
        if is_stranger:
            self._strangers += 1
        try:
            yield
        finally:
            if is_stranger:
                self._strangers -= 1
            self._running[caller] -= 1
            if not self._running[caller]:
                del self._running[caller]

    def spend_bytes(self, caller: str, amount: int, now: float) -> float:
        """Account for bytes to a caller, and return the delay before they may be sent."""
        own_s = self._bytes.of(caller).spend(amount, now)
        return max(own_s, self._total.spend(amount, now))


def source_key(host: str) -> str:
    """Return the rate-limit key of an IP address: itself, or for IPv6 its /64 network."""
    address = ip_address(host)
    if not isinstance(address, IPv6Address):
        return host
    network = IPv6Network((int(address), _IPV6_NETWORK_BITS), strict=False)
    # An IPv4 caller of a dual-stack socket appears as ::ffff:a.b.c.d, all of which share one /64.
    return str(address.ipv4_mapped or network)


def _burst_bytes(rate_per_s: float, limits: CallLimits) -> float:
    """Return the capacity of a bucket of bytes: the traffic of a tenth of `burst_s`.

    It is at least one chunk of 1 MiB, because a smaller bucket would only make delays uneven.
    """
    return MIB if rate_per_s == float("inf") else max(MIB, rate_per_s * limits.burst_s / 10)
