"""Consensus timeouts, which grow with the view number and the size of the run."""

from dataclasses import dataclass
from enum import Enum

from psyche_p2p.common.ids import View

DUPLICATE_MS = 500
"""Gossip's deduplication window, in milliseconds.

It is short, so that a relayed proof or a repeated join reaches a peer that could not use the
message before.
"""


def compute_time_scale(peers: int) -> float:
    """Return the factor on timeouts and polls: 1 up to 16 peers, and 4 from 32 on.

    Every peer receives every broadcast, so at fixed periods its load would grow with the peers.
    Longer timeouts also make every turn of a Byzantine proposer cost more, so the factor stays 1 in
    small runs.
    """
    return min(max(1.0, (peers / 16) ** 2), 4.0)


def compute_spacing(peers: int) -> float:
    """Return the factor on the intervals of repetitions: 1 up to 8 peers, and 16 from 32 on.

    Repeated statements and lookups go from every peer to every other, and do not slow down when
    those are overloaded. A run without faults waits for neither, so they thin out before timeouts
    grow.
    """
    return min(max(1.0, (peers / 8) ** 2), 16.0)


class TimerKind(Enum):
    """The timers of the consensus core, each described by its action on expiry."""

    PROPOSE = "propose"
    """No proposal arrived: prevote nil."""
    PREVOTE = "prevote"
    """The prevotes do not agree: precommit nil."""
    PROOF = "proof"
    """Half of the precommit timeout: rebroadcast the valid block's proof for the next proposer."""
    PRECOMMIT = "precommit"
    """No block was decided: enter the next view."""


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Timeouts in milliseconds: a step of view v waits `min(base + v * growth, maximum)`.

    For liveness a view must outlast a few message delays; the growth reaches that length if the
    base is too low (docs/reference/peer-policy.md, "Consensus timeouts").
    """

    propose_ms: int = 1000
    vote_ms: int = 500
    growth_ms: int = 250
    maximum_ms: int = 60_000

    def duration_ms(self, kind: TimerKind, view: View, voters: int) -> int:
        """Return the timeout of this timer in this view, in a run with this many voters."""
        factor = compute_time_scale(voters)
        base_ms = self.propose_ms if kind is TimerKind.PROPOSE else self.vote_ms
        wait_ms = min(int((base_ms + view * self.growth_ms) * factor), self.maximum_ms)
        return wait_ms // 2 if kind is TimerKind.PROOF else wait_ms
