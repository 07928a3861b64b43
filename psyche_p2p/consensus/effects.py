"""Effects of the consensus core, which the driver performs strictly in order.

Safety depends on that order: a `Persist` precedes the `Broadcast` it covers (write-ahead), so a
driver that crashes between them has never sent more than it persisted.
"""

from dataclasses import dataclass
from functools import lru_cache
from typing import TypeAlias

from psyche_p2p.common.ids import Height, PeerId
from psyche_p2p.wire import DecidedBlock, Envelope
from psyche_p2p.wire.envelope import Outcome


@dataclass(frozen=True, slots=True)
class Validation:
    """The validation result of a message, with its reason and any evidence of equivocation."""

    outcome: Outcome
    reason: str
    evidence: EvidenceFound | None = None


ACCEPTED = Validation(Outcome.ACCEPT, "")


@lru_cache(maxsize=64)  # most messages are ignored, for a few reasons
def ignore(reason: str) -> Validation:
    return Validation(Outcome.IGNORE, reason)


def reject(reason: str, evidence: EvidenceFound | None = None) -> Validation:
    return Validation(Outcome.REJECT, reason, evidence)


@dataclass(frozen=True, slots=True)
class WalRecord:
    """A vote or proposal about to be sent, with the other peers' messages that justify it."""

    height: Height
    own: Envelope
    reasons: tuple[Envelope, ...]


@dataclass(frozen=True, slots=True)
class Persist:
    """Write this record to stable storage before performing any later effect."""

    record: WalRecord


@dataclass(frozen=True, slots=True)
class Broadcast:
    """Send this envelope to the height's committee; `is_repeat` marks a retransmission."""

    envelope: Envelope
    is_repeat: bool


@dataclass(frozen=True, slots=True)
class Decided:
    """A block is final; store it with its certificate before performing any later effect."""

    decided: DecidedBlock


@dataclass(frozen=True, slots=True)
class EvidenceFound:
    """Two conflicting signed statements of one peer: see `make_ejection`."""

    offender: PeerId
    first: Envelope
    second: Envelope


@dataclass(frozen=True, slots=True)
class FellBehind:
    """Another peer is at a later height: request the missing blocks from it."""

    peer: PeerId
    height: Height


@dataclass(frozen=True, slots=True)
class Halted:
    """A quorum decided a block that is invalid here; this peer stops voting and must resync."""

    height: Height
    reason: str


Effect: TypeAlias = Persist | Broadcast | Decided | EvidenceFound | FellBehind | Halted
