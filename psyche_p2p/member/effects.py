"""Effects of a member, which the driver performs strictly in order.

Safety depends on that order: whatever binds this peer is persisted (`Persist`,
`PersistCommitments`, `AppendBlock`) before the `Send` that publishes it. A driver that crashes
between two effects has never sent more than it persisted.

Where a docstring ends in the name of an input (`inputs.py`), the driver answers with that input.
For shards, pieces, stripes and sums, see docs/concepts/sharding.md.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import TypeAlias

from psyche_p2p.common import events
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex, Tier
from psyche_p2p.consensus import Persist
from psyche_p2p.coordinator import Signed, State
from psyche_p2p.wire import Commitment, DecidedBlock, Envelope, SignedCommitment, Verdict
from psyche_p2p.wire.messages import AttestedBlob, HeldoutLoss, ShardSum
from psyche_p2p.wire.records import ClosedRound, Lookahead, OpenRound, Slot


@dataclass(frozen=True, slots=True)
class PersistCommitments:
    """Persist the commitments of the last rounds, replacing the stored ones."""

    commitments: tuple[Commitment, ...]


@dataclass(frozen=True, slots=True)
class Send:
    """Broadcast this peer's or another's envelope; `is_repeat` marks a retransmission."""

    envelope: Envelope
    is_repeat: bool = False


@dataclass(frozen=True, slots=True)
class AppendBlock:
    """The next block of the log is final: store it, with the states before and after it."""

    decided: DecidedBlock
    before: State
    after: State


@dataclass(frozen=True, slots=True)
class FetchUpdate:
    """Fetch and validate a slot's update; yields `BlobHeld`, `BlobRefused` or `BlobMissing`."""

    signed: Signed
    opened: OpenRound
    slot: Slot


@dataclass(frozen=True, slots=True)
class FetchTargets:
    """Fetch and validate the targets for our batch; answered like `FetchUpdate`."""

    signed: Signed
    lookahead: Lookahead | None = None
    """That of their round, which says how stale the teacher's weights may be."""


@dataclass(frozen=True, slots=True)
class FetchPiece:
    """Fetch and validate an update's index and its piece of one shard: `PieceFetched`."""

    epoch: EpochIndex
    opened: OpenRound
    slot: Slot
    blob: AttestedBlob
    shard: int
    holders: tuple[PeerId, ...]
    """The peers to try first, in this order."""
    commitment: Commitment | None
    """None once the log has accepted the update."""


@dataclass(frozen=True, slots=True)
class ReduceShard:
    """Compute a shard's sum from the accepted updates' pieces, all held: `ShardReduced`."""

    epoch: EpochIndex
    closed: ClosedRound
    shard: int


@dataclass(frozen=True, slots=True)
class FetchSum:
    """Fetch and validate a sum that reducers have signed: `SumFetched`."""

    epoch: EpochIndex
    closed: ClosedRound
    sum: ShardSum
    holders: tuple[PeerId, ...]
    witnessed: OpenRound | None
    """The round, if this peer is its witness and so bounds the sum by the updates' indexes."""


@dataclass(frozen=True, slots=True)
class CheckSums:
    """Recompute one stripe of a shard, and compare these held sums with it: `SumsChecked`."""

    epoch: EpochIndex
    closed: ClosedRound
    shard: int
    sums: tuple[ShardSum, ...]
    stripe: int | None
    """The stripe to recompute, which may come from another peer and is not validated.

    None selects the first stripe in which two sums differ or, for a single sum, a random stripe.
    """


@dataclass(frozen=True, slots=True)
class ForgetRounds:
    """Cancel the fetches of the closed rounds before `before`, except for the `wanted` blobs."""

    before: RoundIndex
    wanted: Collection[BlobHash]


@dataclass(frozen=True, slots=True)
class Train:
    """Train a batch if its round is still open when its turn comes: `UpdateTrained`."""

    epoch: EpochIndex
    opened: OpenRound
    slot: Slot
    targets_commitment: SignedCommitment | None
    """The teacher's commitment to its targets; None without a teacher."""


@dataclass(frozen=True, slots=True)
class MakeTargets:
    """Compute a student's targets if the round is still open by then: `TargetsMade`."""

    epoch: EpochIndex
    round: RoundIndex
    batch: BatchInterval


@dataclass(frozen=True, slots=True)
class CancelRound:
    """Stop the `Train` and `MakeTargets` of this round and of earlier ones: they cannot count."""

    round: RoundIndex


@dataclass(frozen=True, slots=True)
class StopTraining:
    """Have this round's `Train` deliver what it has after some time. A later one replaces it."""

    round: RoundIndex
    left_ms: int


@dataclass(frozen=True, slots=True)
class AuditAtOnce:
    """Audit a trainer before the next routine audit, beside our own rounds: `AuditEnded`."""

    peer: PeerId
    work: Verdict | None = None
    """The work to replay, named by the verdict that would pass it.

    None requests a *last audit*: the driver then draws the work from `last_rounds`.
    """
    last_rounds: tuple[RoundIndex, ...] = ()
    """The rounds from which a last audit draws, ascending."""


@dataclass(frozen=True, slots=True)
class ApplyRounds:
    """Apply the closed rounds' updates to the weights: `ParametersChanged`."""


@dataclass(frozen=True, slots=True)
class ReplaceParameters:
    """Resync the weights from other peers, because ours have diverged."""


@dataclass(frozen=True, slots=True)
class RecountParameters:
    """Reapply the rounds since this tier's holders last agreed, independently of their weights.

    Answered by `ParametersRecounted`; if the recount fails, it is requested again later.
    """

    epoch: EpochIndex
    tier: Tier
    rounds: RoundIndex
    """The number of rounds applied to the final weights."""


@dataclass(frozen=True, slots=True)
class StoreParameters:
    """Snapshot the weights between epochs, for a restart and for joining peers of these tiers."""

    tiers: frozenset[Tier]


@dataclass(frozen=True, slots=True)
class Evaluate:
    """An epoch is over: write a checkpoint, and measure the held-out loss if that is due."""

    is_last: bool


@dataclass(frozen=True, slots=True)
class CountHeldout:
    """Count another member's share of an evaluation, which is only a claim."""

    peer: PeerId
    claim: HeldoutLoss


@dataclass(frozen=True, slots=True)
class AskForBlocks:
    """Request the missing blocks from a peer that is ahead."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Deliver `TimerFired` at this time; this replaces any earlier `SetTimer`."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class Report:
    """Emit an event to the event log."""

    event: events.Event


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop this peer with a fatal error."""

    error: PsycheError


Effect: TypeAlias = (
    Persist
    | PersistCommitments
    | Send
    | AppendBlock
    | FetchUpdate
    | FetchTargets
    | FetchPiece
    | ReduceShard
    | FetchSum
    | CheckSums
    | ForgetRounds
    | Train
    | MakeTargets
    | CancelRound
    | StopTraining
    | AuditAtOnce
    | ApplyRounds
    | ReplaceParameters
    | RecountParameters
    | StoreParameters
    | Evaluate
    | CountHeldout
    | AskForBlocks
    | SetTimer
    | Report
    | Stop
)
