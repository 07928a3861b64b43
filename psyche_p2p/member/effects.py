"""What a member wants done: carried out in this order, one after the other.

The order is the safety argument. What binds this peer is written down (`Persist`,
`PersistCommitments`, `AppendBlock`) before the `Send` that says it. A driver that dies between two
effects has promised less than it wrote, never more.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import TypeAlias

from psyche_p2p import events
from psyche_p2p.consensus import Persist
from psyche_p2p.coordinator import Signed, State
from psyche_p2p.errors import PsycheError
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex, Tier
from psyche_p2p.wire import Commitment, DecidedBlock, Envelope, SignedCommitment
from psyche_p2p.wire.records import Audit, OpenRound, Slot


@dataclass(frozen=True, slots=True)
class PersistCommitments:
    """Write down the commitments of the last rounds, in place of those written before."""

    commitments: tuple[Commitment, ...]


@dataclass(frozen=True, slots=True)
class Send:
    """Tell everyone, whoever's words these are; `is_repeat` marks what was told before."""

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
    """Get a trainer's update for a slot, and check it: `BlobHeld`, `BlobRefused`, `BlobMissing`."""

    signed: Signed
    opened: OpenRound
    slot: Slot


@dataclass(frozen=True, slots=True)
class FetchTargets:
    """Get a teacher's targets, and check them; answered like `FetchUpdate`."""

    signed: Signed
    is_needed: bool
    """Whether a batch of ours waits for them; else the look is all that they are for."""


@dataclass(frozen=True, slots=True)
class ForgetRounds:
    """Rounds before this one are closed: of their blobs only these are still to be fetched."""

    before: RoundIndex
    wanted: Collection[BlobHash]


@dataclass(frozen=True, slots=True)
class Train:
    """Train a batch if its round is still open when its turn comes: `UpdateTrained`."""

    epoch: EpochIndex
    opened: OpenRound
    slot: Slot
    lesson: SignedCommitment | None
    """To what its teacher made of it; None where the round has no teacher, or nothing came."""

    @property
    def targets(self) -> BlobHash | None:
        return None if self.lesson is None else self.lesson.commitment.blob_hash


@dataclass(frozen=True, slots=True)
class MakeTargets:
    """Compute a student's targets, likewise: `TargetsMade`."""

    epoch: EpochIndex
    round: RoundIndex
    batch: BatchInterval
    lessons: tuple[BatchInterval, ...] = ()
    """All batches that we teach in this round: what they have in common is done once."""


@dataclass(frozen=True, slots=True)
class CompareTargets:
    """Another teacher's targets are here: see now and then whether our model says the same."""

    signed: Signed


@dataclass(frozen=True, slots=True)
class FindSuspect:
    """Which of these trainers' votes look least like work, in these rounds: `SuspectFound`."""

    first_round: RoundIndex
    rounds: int
    suspects: frozenset[PeerId]


@dataclass(frozen=True, slots=True)
class RepeatWork:
    """Do these rounds of another trainer again, beside our own work: `WorkRepeated`."""

    audit: Audit
    is_accused: bool
    """Whether others wait for our judgement; else it is ours to look first."""


@dataclass(frozen=True, slots=True)
class ApplyRounds:
    """Bring the parameters to the last settled round: `ParametersChanged`."""


@dataclass(frozen=True, slots=True)
class ReplaceParameters:
    """Ours are not the run's: take those of others."""


@dataclass(frozen=True, slots=True)
class RecountParameters:
    """Holders of this tier do not agree: apply the rounds since they did again, without theirs.

    `ParametersRecounted` once that is done; if it cannot be, this is asked again later.
    """

    epoch: EpochIndex
    tier: Tier
    rounds: RoundIndex
    """How many the parameters have had in the end."""


@dataclass(frozen=True, slots=True)
class StoreParameters:
    """They rest now: keep them for our own restart, and for newcomers of these tiers."""

    tiers: frozenset[Tier]


@dataclass(frozen=True, slots=True)
class Evaluate:
    """An epoch is over: measure the held-out loss and write a checkpoint."""

    is_last: bool


@dataclass(frozen=True, slots=True)
class AskForBlocks:
    """This peer is ahead of us: ask it for the blocks we lack."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Hand in `TimerFired` at this time; an earlier `SetTimer` is void."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class Report:
    """Tell whoever watches this peer."""

    event: events.Event


@dataclass(frozen=True, slots=True)
class Stop:
    """This peer cannot go on."""

    error: PsycheError


Effect: TypeAlias = (
    Persist
    | PersistCommitments
    | Send
    | AppendBlock
    | FetchUpdate
    | FetchTargets
    | ForgetRounds
    | Train
    | MakeTargets
    | CompareTargets
    | FindSuspect
    | RepeatWork
    | ApplyRounds
    | ReplaceParameters
    | RecountParameters
    | StoreParameters
    | Evaluate
    | AskForBlocks
    | SetTimer
    | Report
    | Stop
)
