"""Inputs of a member. The driver verifies envelope signatures before it delivers them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from psyche_p2p.common.ids import EpochIndex, Height, ParamRoot, PeerId, RoundIndex
from psyche_p2p.coordinator import Signed
from psyche_p2p.member.effects import AuditAtOnce
from psyche_p2p.wire import Commitment, DecidedBlock, Envelope, Verdict
from psyche_p2p.wire.messages import AttestedBlob, Difference, HeldoutLoss, ShardSum

Roots: TypeAlias = tuple[ParamRoot, ...]
"""One param root per tier, smallest model first."""
_NEAR_PERCENT = 25
"""Two throughputs or step times that differ by at most this percentage count as equal."""
_NEAR_MS = 20
"""Two step times may differ by this many milliseconds more, and still count as equal.

It is less than a GPU needs for a sample, or equal machines would keep unequal shares.
"""


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A vote, proposal or statement, received by gossip or anti-entropy."""

    envelope: Envelope


@dataclass(frozen=True, slots=True)
class BlocksReceived:
    """Missing decided blocks, fetched from another peer."""

    blocks: Sequence[DecidedBlock]


@dataclass(frozen=True, slots=True)
class HeightReported:
    """A member's current height, reported over its own authenticated channel."""

    peer: PeerId
    height: Height


@dataclass(frozen=True, slots=True)
class CallFailed:
    """A member has not answered a call."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class DataReceived:
    """A peer is sending data over its own connection, perhaps as the hub of another."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class ChunkReceived:
    """A member has sent a verified chunk of a download that is under way."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class BlobHeld:
    """The blob of a commitment is on disk and valid."""

    signed: Signed
    fetch_s: float = 0.0
    """The time spent on fetching it, from which a witness chooses the size of the rounds."""


@dataclass(frozen=True, slots=True)
class BlobRefused:
    """The blob of a commitment is invalid, regardless of which peer served it."""

    signed: Signed
    reason: str


@dataclass(frozen=True, slots=True)
class BlobMissing:
    """No peer served the blob of a commitment; a retry may succeed."""

    signed: Signed


@dataclass(frozen=True, slots=True)
class PieceFetched:
    """The result of a `FetchPiece`. Without a `fault`, a retry may succeed."""

    round: RoundIndex
    blob: AttestedBlob
    shard: int
    is_held: bool
    fault: str | None = None
    """Why the index or the piece is invalid, regardless of which peer served it."""


@dataclass(frozen=True, slots=True)
class ShardReduced:
    """The sum that this peer computed and holds; None if that failed."""

    round: RoundIndex
    shard: int
    sum: ShardSum | None


@dataclass(frozen=True, slots=True)
class SumFetched:
    """The result of a `FetchSum`. Without a `fault`, a retry may succeed."""

    round: RoundIndex
    sum: ShardSum
    is_held: bool
    fault: str | None = None


@dataclass(frozen=True, slots=True)
class SumsChecked:
    """The result of a `CheckSums`."""

    round: RoundIndex
    shard: int
    stripe: int | None
    """The stripe that was recomputed; None if none could be."""
    refuted: tuple[ShardSum, ...]


@dataclass(frozen=True, slots=True)
class UpdateTrained:
    """Our trainer is done with a batch; its update is on our disk."""

    commitment: Commitment


@dataclass(frozen=True, slots=True)
class TargetsMade:
    """Our trainer has made a student's targets; they are on our disk."""

    commitment: Commitment


@dataclass(frozen=True, slots=True)
class AuditEnded:
    """The result of an audit."""

    verdict: Verdict | None
    """None if this peer abstains, or has nothing for the log."""
    request: AuditAtOnce | None = None
    """The effect that asked for this audit; None for an audit that the driver chose itself."""


@dataclass(frozen=True, slots=True)
class AuditHurried:
    """The driver is replaying suspect work, for which the run's end should wait."""

    work: Verdict | None
    """None once it has no such work left."""


@dataclass(frozen=True, slots=True)
class DifferenceFound:
    """An audit of ours has neither passed nor failed; the other members should hear of it."""

    difference: Difference


@dataclass(frozen=True, slots=True)
class ParametersMissing:
    """This peer lacks the weights after `rounds` rounds, and no other peer has served them."""

    rounds: RoundIndex


@dataclass(frozen=True, slots=True)
class ParametersChanged:
    """The number of rounds applied to the local weights, and their roots after recent rounds.

    `roots` is empty while the weights are being resynced.
    """

    applied: RoundIndex
    roots: Mapping[RoundIndex, Roots]


@dataclass(frozen=True, slots=True)
class ParametersRecounted:
    """The recounted roots of the largest known model at the end of an epoch."""

    epoch: EpochIndex
    rounds: RoundIndex
    roots: Roots


@dataclass(frozen=True, slots=True)
class HeldoutMeasured:
    """Our trainer has computed its share of an evaluation."""

    share: HeldoutLoss


@dataclass(frozen=True, slots=True)
class Speed:
    """Our trainer's current speed, in the units of `Capabilities`."""

    tokens_per_s: int
    step_ms: int

    def is_near(self, other: Speed) -> bool:
        """Return True if the two differ by no more than timing noise."""
        slower, faster = sorted((self.tokens_per_s, other.tokens_per_s))
        shorter_ms, longer_ms = sorted((self.step_ms, other.step_ms))
        return (
            faster - slower <= slower * _NEAR_PERCENT // 100
            and longer_ms - shorter_ms <= shorter_ms * _NEAR_PERCENT // 100 + _NEAR_MS
        )


@dataclass(frozen=True, slots=True)
class PeersRelayed:
    """The peers that this peer now reaches only through a hub."""

    peers: frozenset[PeerId]


@dataclass(frozen=True, slots=True)
class ClockStepped:
    """The wall clock was set, or the monotonic clock has stood still in a sleep."""

    offset_ms: int
    """The new value of `MemberConfig.clock_offset_ms`."""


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
    | HeightReported
    | CallFailed
    | DataReceived
    | ChunkReceived
    | BlobHeld
    | BlobRefused
    | BlobMissing
    | PieceFetched
    | ShardReduced
    | SumFetched
    | SumsChecked
    | UpdateTrained
    | TargetsMade
    | AuditEnded
    | AuditHurried
    | DifferenceFound
    | ParametersMissing
    | ParametersChanged
    | ParametersRecounted
    | HeldoutMeasured
    | Speed
    | PeersRelayed
    | ClockStepped
    | TimerFired
    | LeaveRequested
)
