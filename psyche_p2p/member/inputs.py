"""What a member is told. Signatures of envelopes have been checked before they come here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from psyche_p2p.coordinator import Signed
from psyche_p2p.ids import EpochIndex, Height, ParamRoot, PeerId, RoundIndex
from psyche_p2p.wire import Commitment, DecidedBlock, Envelope

Roots: TypeAlias = tuple[ParamRoot, ...]
"""One a tier, the smallest model's first."""


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A vote, a proposal or a statement, by gossip or from a member that had kept it."""

    envelope: Envelope


@dataclass(frozen=True, slots=True)
class BlocksReceived:
    """Decided blocks that somebody had and we lacked."""

    blocks: Sequence[DecidedBlock]


@dataclass(frozen=True, slots=True)
class HeightTold:
    """A member told us, over a channel of its own, which height it is deciding."""

    peer: PeerId
    height: Height


@dataclass(frozen=True, slots=True)
class BlobHeld:
    """The blob of a commitment is on our disk, and it is what it has to be."""

    signed: Signed
    fetch_s: float = 0.0
    check_s: float = 0.0


@dataclass(frozen=True, slots=True)
class BlobRefused:
    """The blob of a commitment is no good, whoever brings it."""

    signed: Signed
    reason: str


@dataclass(frozen=True, slots=True)
class BlobMissing:
    """Nobody gave us the blob of a commitment; it may be had later."""

    signed: Signed


@dataclass(frozen=True, slots=True)
class UpdateTrained:
    """Our trainer is done with a batch; its update is on our disk."""

    commitment: Commitment


@dataclass(frozen=True, slots=True)
class TargetsMade:
    """Our trainer has made a student's targets; they are on our disk."""

    commitment: Commitment


@dataclass(frozen=True, slots=True)
class SuspectFound:
    """Whose votes look least like work in the rounds from this one on."""

    first_round: RoundIndex
    peer: PeerId


@dataclass(frozen=True, slots=True)
class WorkRepeated:
    """A trainer's audited rounds were done again. Who cannot do them says nothing."""

    peer: PeerId
    first_round: RoundIndex
    is_failed: bool


@dataclass(frozen=True, slots=True)
class ParametersChanged:
    """How many rounds our parameters have had, and the roots they had after each of the last.

    Without any roots they are not known: they are being brought back.
    """

    applied: RoundIndex
    roots: Mapping[RoundIndex, Roots]


@dataclass(frozen=True, slots=True)
class ParametersRecounted:
    """What the parameters of the largest known model come to at the end of an epoch."""

    epoch: EpochIndex
    roots: Roots


@dataclass(frozen=True, slots=True)
class TimerFired:
    """The time of the last `SetTimer` has come."""


@dataclass(frozen=True, slots=True)
class LeaveRequested:
    """The operator wants this peer out of the run."""

    reason: str


Input: TypeAlias = (
    MessageReceived
    | BlocksReceived
    | HeightTold
    | BlobHeld
    | BlobRefused
    | BlobMissing
    | UpdateTrained
    | TargetsMade
    | SuspectFound
    | WorkRepeated
    | ParametersChanged
    | ParametersRecounted
    | TimerFired
    | LeaveRequested
)
