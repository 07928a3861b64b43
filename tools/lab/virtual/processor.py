"""The CPU time that virtual peers pay, on the virtual clock, for their work on the network.

The costs are fitted to the CPU time of 4 to 32 real peers with their daemons. The model reproduces
what happens under overload, but it is no forecast of a round's duration.
"""

from dataclasses import dataclass, field

MESSAGE_S = 0.0011
"""Receiving, verifying and handling a signed message, from gossip or from anti-entropy."""
CALL_S = 0.0022
"""One side of a call. The caller and the called peer both pay it."""
CHUNK_S = 0.006
"""Verifying and storing a downloaded chunk, which is all of a small blob."""


@dataclass
class Processor:
    """Cores that the busy processes share equally. One process uses at most one core."""

    cores: float | None = None
    """None makes all work free. A scenario may change it at any time."""
    _busy_until_s: list[float] = field(default_factory=list)

    def run(self, now_s: float, cpu_s: float) -> float:
        """Begin some work of an idle process, and return the time at which it is done."""
        if self.cores is None:
            return now_s
        others = [until_s for until_s in self._busy_until_s if until_s > now_s]
        share = min(1.0, self.cores / (len(others) + 1))
        done_s = now_s + cpu_s / share
        self._busy_until_s = [*others, done_s]
        return done_s
