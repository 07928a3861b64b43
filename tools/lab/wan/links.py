"""Link profiles (`50ms,0.5%,100mbit`) and a sans-IO traffic shaper.

The caller supplies the clock. A packet queues in its sender's uplink, may be lost, is delayed, and
queues in its receiver's downlink. Each link serves packets in order at its rate and drops what
overflows its queue. The downlink serves in order of arrival, so a nearby flow does not wait for a
distant flow's earlier packets.
"""

import heapq
import random
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

BYTES_PER_MBIT = 125_000
MAX_IN_FLIGHT_BYTES = 256 << 20
DEFAULT_QUEUE_MS = 200.0
MAX_DELAY_MS = 60_000.0
MAX_RATE_MBIT = 100_000.0
_NUMBER = re.compile(r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)([a-z%]*)")
_DELAY_UNITS = {"": 1.0, "ms": 1.0, "s": 1000.0}
_LOSS_UNITS = {"": 1.0, "%": 0.01}
_RATE_UNITS = {"": 1.0, "mbit": 1.0, "kbit": 0.001, "gbit": 1000.0}
_Queued: TypeAlias = tuple[float, int, int, bytes]
"""A packet's due time, its number in the order of sending, its target and its bytes."""


@dataclass(frozen=True, slots=True)
class PathProfile:
    """One-way path properties between two peers that both have this link."""

    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    """Uniform variation of the delay in either direction; packets keep their order."""
    loss: float = 0.0
    """The fraction of packets lost."""
    up_mbit: float | None = None
    down_mbit: float | None = None
    """None for unlimited bandwidth."""
    queue_ms: float = DEFAULT_QUEUE_MS
    """The queue's capacity, as time at the link's rate."""

    def __post_init__(self) -> None:
        _require(0 <= self.delay_ms <= MAX_DELAY_MS, f"a delay of {self.delay_ms} ms")
        _require(0 <= self.jitter_ms <= self.delay_ms, "a jitter above the delay")
        _require(0 <= self.loss < 1, f"a loss of {self.loss:g} (a share below 1, or a percentage)")
        for rate in (self.up_mbit, self.down_mbit):
            _require(rate is None or 0 < rate <= MAX_RATE_MBIT, f"a rate of {rate} Mbit/s")
        _require(0 < self.queue_ms <= MAX_DELAY_MS, f"a queue of {self.queue_ms} ms")


def parse_profile(text: str, queue_ms: float = DEFAULT_QUEUE_MS) -> PathProfile:
    """Parse `delay[,loss[,rate]]`, as in `50ms,0.5%,100mbit` or `50,0.005,100`, or raise
    ValueError.
    """
    parts = [part.strip().lower() for part in text.split(",")]
    if not 1 <= len(parts) <= 3:
        raise ValueError(f"{text!r} is not delay,loss,rate, like 50ms,0.5%,100mbit")
    delay_ms = _parse(parts[0], _DELAY_UNITS, "delay")
    loss = parse_loss(parts[1]) if len(parts) > 1 else 0.0
    rate = _parse(parts[2], _RATE_UNITS, "rate") if len(parts) > 2 else None
    return PathProfile(
        delay_ms=delay_ms, loss=loss, up_mbit=rate, down_mbit=rate, queue_ms=queue_ms
    )


def parse_loss(text: str) -> float:
    """Parse a fraction: `0.005` or `0.5%`."""
    return _parse(text, _LOSS_UNITS, "loss")


def _parse(text: str, units: dict[str, float], what: str) -> float:
    match = _NUMBER.fullmatch(text)
    if match is None or match[2] not in units:
        known = ", ".join(unit for unit in units if unit)
        raise ValueError(f"{text!r} is not a {what}: a number, and one of {known} or nothing")
    return float(match[1]) * units[match[2]]


def _require(is_met: bool, what: str) -> None:
    if not is_met:
        raise ValueError(f"{what} is not allowed")


class Delivery(NamedTuple):
    """A packet that has arrived."""

    target: int
    packet: bytes
    at_s: float


@dataclass(slots=True)
class Counters:
    """Cumulative packet counters."""

    sent: int = 0
    delivered: int = 0
    lost: int = 0
    """Dropped at random, at the profile's loss rate."""
    overflowed: int = 0
    """Dropped by a full queue."""


class Link:
    """One direction of an access link: a rate, and a queue in front of it."""

    __slots__ = ("_bytes_per_s", "_free_at_s", "_queue_s")

    def __init__(self, rate_mbit: float | None, queue_ms: float) -> None:
        self._bytes_per_s = None if rate_mbit is None else rate_mbit * BYTES_PER_MBIT
        self._queue_s = queue_ms / 1000
        self._free_at_s = 0.0

    def pass_through(self, size_bytes: int, now_s: float) -> float | None:
        """Queue a packet; return when its last byte leaves, or None if the queue is full."""
        if self._bytes_per_s is None:
            return now_s
        begin_s = max(now_s, self._free_at_s)
        if begin_s - now_s > self._queue_s:
            return None
        self._free_at_s = begin_s + size_bytes / self._bytes_per_s
        return self._free_at_s


@dataclass(slots=True)
class _Path:
    """The way from one peer's uplink to another's downlink."""

    delay_s: float
    jitter_s: float
    loss: float
    last_arrival_s: float = 0.0
    """Later packets do not overtake."""

    @classmethod
    def between(cls, first: PathProfile, second: PathProfile) -> _Path:
        """Let each end contribute half, so that equal links give their profile's figures."""
        return cls(
            delay_s=(first.delay_ms + second.delay_ms) / 2000,
            jitter_s=(first.jitter_ms + second.jitter_ms) / 2000,
            loss=1 - ((1 - first.loss) * (1 - second.loss)) ** 0.5,
        )


class ShapedNetwork:
    """All peers' links and the packets in flight.

    Eight home connections carry 20,000 packets a second, so nothing is computed per packet that
    can be computed once.
    """

    def __init__(self, profiles: Sequence[PathProfile], seed: int = 0) -> None:
        self._uplinks = [Link(profile.up_mbit, profile.queue_ms) for profile in profiles]
        self._downlinks = [Link(profile.down_mbit, profile.queue_ms) for profile in profiles]
        self._paths = [[_Path.between(first, second) for second in profiles] for first in profiles]
        self._random = random.Random(seed)
        self._travelling: list[_Queued] = []
        """A heap of the packets that have not reached their downlink."""
        self._arriving: list[_Queued] = []
        """A heap of the packets in downlinks."""
        self._in_flight_bytes = 0
        self.counters = Counters()

    @property
    def packets_in_flight(self) -> int:
        return len(self._travelling) + len(self._arriving)

    def send(self, source: int, target: int, packet: bytes, now_s: float) -> None:
        """Queue a packet on its sender's uplink."""
        self.counters.sent += 1
        if self._in_flight_bytes + len(packet) > MAX_IN_FLIGHT_BYTES:
            self.counters.overflowed += 1
            return
        path = self._paths[source][target]
        left_s = self._uplinks[source].pass_through(len(packet), now_s)
        if left_s is None:
            self.counters.overflowed += 1
        elif path.loss and self._random.random() < path.loss:
            self.counters.lost += 1
        else:
            self._in_flight_bytes += len(packet)
            arrival_s = left_s + path.delay_s
            if path.jitter_s:
                arrival_s += self._random.uniform(-path.jitter_s, path.jitter_s)
                arrival_s = path.last_arrival_s = max(arrival_s, path.last_arrival_s)
            heapq.heappush(self._travelling, (arrival_s, self.counters.sent, target, packet))

    def advance(self, now_s: float) -> list[Delivery]:
        """Return the packets that have arrived by now, in order of arrival."""
        while self._travelling and self._travelling[0][0] <= now_s:
            at_s, number, target, packet = heapq.heappop(self._travelling)
            arrived_s = self._downlinks[target].pass_through(len(packet), at_s)
            if arrived_s is None:
                self._in_flight_bytes -= len(packet)
                self.counters.overflowed += 1
            else:
                heapq.heappush(self._arriving, (arrived_s, number, target, packet))
        deliveries = []
        while self._arriving and self._arriving[0][0] <= now_s:
            at_s, _, target, packet = heapq.heappop(self._arriving)
            self._in_flight_bytes -= len(packet)
            deliveries.append(Delivery(target, packet, at_s))
        self.counters.delivered += len(deliveries)
        return deliveries

    def next_deadline(self) -> float | None:
        """Return when `advance` next has work, or None if no packet is in flight."""
        return min(
            (heap[0][0] for heap in (self._travelling, self._arriving) if heap), default=None
        )
