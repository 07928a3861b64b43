"""The links between virtual machines: latency, bandwidth, loss and partitions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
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
    sent_bytes: int = 0
    received_bytes: int = 0


class Port:
    """One process's end of its machine's link."""

    def __init__(self, link: Link, loop: VirtualLoop, timeline: Timeline, rng: Random) -> None:
        self.link = link
        self.loop = loop
        self.timeline = timeline
        self.is_open = True
        self._rng = rng
        self._sends_until_s = self._receives_until_s = 0.0

    def reaches(self, other: Port) -> bool:
        """Return whether a message sent now gets to the other process."""
        since_s = other.loop.suspended_at_s
        is_away = since_s is not None and self.timeline.now_s > since_s + _BACKLOG_S
        return self.is_open and other.is_open and self.link.side == other.link.side and not is_away

    def transmit(self, other: Port, size_bytes: int) -> float:
        """Queue bytes on our uplink and the other's downlink; return the seconds until both end."""
        now_s, mbit = self.timeline.now_s, 8e-6 * size_bytes
        self.link.sent_bytes += size_bytes
        other.link.received_bytes += size_bytes
        self._sends_until_s = max(now_s, self._sends_until_s) + mbit / self.link.mbit
        other._receives_until_s = max(now_s, other._receives_until_s) + mbit / other.link.mbit
        return max(self._sends_until_s, other._receives_until_s) - now_s

    def draw_loss(self, other: Port) -> bool:
        return self._rng.random() >= (1 - self.link.loss) * (1 - other.link.loss)

    def draw_delay_s(self, other: Port, *, retransmits: bool = False) -> float:
        delay_s = (self.link.delay_s + other.link.delay_s) * (1 + self._rng.expovariate(1.0))
        if retransmits and self.draw_loss(other):
            delay_s += _RETRANSMIT_S
        return delay_s

    def deliver(self, at_s: float, action: Callable[[], object]) -> None:
        """Have this process perform an action at that time, if it is still online."""
        self.timeline.schedule(at_s, lambda: self.is_open and self.loop.call_soon(action))
