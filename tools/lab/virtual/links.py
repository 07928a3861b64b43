"""The links between virtual machines: latency, bandwidth, loss, relays and partitions."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from lab.virtual.loop import Timeline, VirtualLoop

_RETRANSMIT_S = 0.2
_BACKLOG_S = 30.0
"""Connections to a suspended process last this long; it reads their backlog when it resumes."""


@dataclass
class Link:
    """One machine's access to the internet. A scenario may change it at any time."""

    mbit: float = 100.0
    """The bandwidth of each direction."""
    delay_s: float = 0.005
    """The least delay of a message on this link; the mean is twice that."""
    loss: float = 0.0
    """The chance of losing a message: gossip is then gone, and an RPC's is sent again."""
    side: int = 0
    """Only machines on the same side of a partition reach each other."""
    tamper: Callable[[str, bytes], bytes | None] | None = None
    """Changes or drops what the machine sends: "Gossip", or its responses to the named RPC."""
    down_mbit: float | None = None
    """The bandwidth of the downlink, if it is not `mbit`."""
    scale_bulk: Callable[[str, bytes, int], int | None] | None = None
    """Maps an RPC's name, request and response size to the bytes of bulk data that the response
    stands for; None for an ordinary message.
    """
    bulk_segment_bytes: int = 1 << 19
    """Scaled bulk data takes turns on the links with other such data, in parts of this size."""
    queue_s: float = 0.05
    """The delay of every message while scaled bulk data fills the uplink's buffer (bufferbloat)."""
    hub: Link | None = None
    """The link of the machine that relays all of this one's streams, as behind a symmetric NAT."""
    sent_bytes: int = 0
    received_bytes: int = 0
    calls: Counter[str] = field(default_factory=Counter)
    """The calls that the machine has made, by the RPC's name."""
    port: Port | None = field(default=None, repr=False, compare=False)
    """The end of the machine's latest process."""


@dataclass
class _Lane:
    """The times until which one class of traffic occupies a link's two directions."""

    sends_until_s: float = 0.0
    receives_until_s: float = 0.0


class Port:
    """One process's end of its machine's link."""

    def __init__(self, link: Link, loop: VirtualLoop, timeline: Timeline, rng: Random) -> None:
        link.port = self
        self.link = link
        self.loop = loop
        self.timeline = timeline
        self.is_open = True
        self._rng = rng
        self._messages = _Lane()
        self._bulk = _Lane()

    def find_hub(self, other: Port) -> Port | None:
        """Return the process that relays the streams to another; None if the path is direct."""
        hub = self.link.hub or other.link.hub
        if hub is None or hub is self.link or hub is other.link or self.link is other.link:
            return None
        return hub.port

    def reaches(self, other: Port) -> bool:
        """Return whether a message sent now gets to the other process."""
        if (hub := self.find_hub(other)) is not None:
            return self.reaches(hub) and hub.reaches(other)
        since_s = other.loop.suspended_at_s
        is_away = since_s is not None and self.timeline.now_s > since_s + _BACKLOG_S
        return self.is_open and other.is_open and self.link.side == other.link.side and not is_away

    def transmit(self, other: Port, size_bytes: int, *, is_bulk: bool = False) -> float:
        """Queue bytes on our uplink and the other's downlink; return the seconds until both end."""
        if (hub := self.find_hub(other)) is not None:
            # A hub forwards a stream as it arrives, so the slower of the two hops sets the pace.
            first_s = self.transmit(hub, size_bytes, is_bulk=is_bulk)
            return max(first_s, hub.transmit(other, size_bytes, is_bulk=is_bulk))
        now_s, mbit = self.timeline.now_s, 8e-6 * size_bytes
        self.link.sent_bytes += size_bytes
        other.link.received_bytes += size_bytes
        ours = self._bulk if is_bulk else self._messages
        theirs = other._bulk if is_bulk else other._messages
        down_mbit = other.link.down_mbit or other.link.mbit
        ours.sends_until_s = max(now_s, ours.sends_until_s) + mbit / self.link.mbit
        theirs.receives_until_s = max(now_s, theirs.receives_until_s) + mbit / down_mbit
        return max(ours.sends_until_s, theirs.receives_until_s) - now_s

    def draw_loss(self, other: Port) -> bool:
        return self._rng.random() >= (1 - self.link.loss) * (1 - other.link.loss)

    def draw_delay_s(self, other: Port, *, retransmits: bool = False) -> float:
        if (hub := self.find_hub(other)) is not None:
            first_s = self.draw_delay_s(hub, retransmits=retransmits)
            return first_s + hub.draw_delay_s(other, retransmits=retransmits)
        delay_s = (self.link.delay_s + other.link.delay_s) * (1 + self._rng.expovariate(1.0))
        if self._bulk.sends_until_s > self.timeline.now_s:
            delay_s += self.link.queue_s
        if retransmits and self.draw_loss(other):
            delay_s += _RETRANSMIT_S
        return delay_s

    def deliver(self, at_s: float, action: Callable[[], object]) -> None:
        """Have this process perform an action at that time, if it is still online."""
        self.timeline.schedule(at_s, lambda: self.is_open and self.loop.call_soon(action))
