"""The parts of the replicated state as they are hashed, stored and handed to newcomers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum

from psyche_p2p.ids import (
    BatchInterval,
    BlobHash,
    BlockHash,
    EpochIndex,
    Height,
    ParamRoot,
    PeerId,
    RoundIndex,
    RunId,
    SchemaHash,
    Tier,
)
from psyche_p2p.wire.messages import AttestedBlob, Join, Phase


class MemberStatus(IntEnum):
    """Whether a member still takes part, and if not, why."""

    ACTIVE = 1
    WITHDRAWN = 2
    DROPPED = 3
    EJECTED = 4


class Trust(IntEnum):
    """How far a run relies on a trainer (docs/protocol.md, "Untrusted keys")."""

    TRUSTED = 1
    """Invited, or has voting rights."""
    UNPROVEN = 2
    """Has passed probation: its updates are aggregated, but decide nothing about other updates."""
    PROBATION = 3
    """Its updates are only audited."""


@dataclass(frozen=True, slots=True)
class Applicant:
    """A peer that asked to take part in an epoch."""

    peer: PeerId
    join: Join


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the epoch, or of the last one until the next begins."""

    peer: PeerId
    join: Join
    status: MemberStatus
    missed_rounds: int
    silent_rounds: int
    is_late: bool
    tokens_per_s: int
    has_voting_rights: bool
    """Newcomers work first. With `committee.authorities` everyone's parameters count at once."""
    turn_end_round: int = 0
    """For an untrusted trainer: the round before which it keeps its slot; 0 if it never had one."""
    probation_rounds: int = 0
    """Updates that it delivered on probation in the current optimizer window."""


@dataclass(frozen=True, slots=True)
class Account:
    """What the ledger says of a peer that is in the run, worked for it, or was ejected."""

    peer: PeerId
    nonce: int
    points: int
    epoch_points: int
    is_banned: bool
    failed_round: RoundIndex | None = None
    """From which round on a second failed audit ejects it; None if none has failed."""
    false_accusations: int = 0
    is_invited: bool = False
    """True for a full member that the owner invited, by an invitation or by an order."""
    pardon_height: int = 0
    """Its votes below this height prove nothing any more: the owner took a ban back."""
    pardon_round: int = 0
    """Nor do its commitments before this round."""
    principal: PeerId | None = None
    """Of a delegate, the full member whose vote, slot, points and faults it shares."""
    delegate_count: int = 0
    has_passed_probation: bool = False
    """True for founders as well; a conviction takes it back."""


@dataclass(frozen=True, slots=True)
class InvitationRecord:
    """The uses of an invitation and whether it is revoked, kept until it expires."""

    id: BlobHash
    inviter: PeerId
    expires_ms: int
    admitted: tuple[PeerId, ...]
    is_revoked: bool


@dataclass(frozen=True, slots=True)
class Slot:
    """One trainer's work in one round."""

    batch: BatchInterval
    trainer: PeerId
    tier: Tier
    teacher: PeerId | None
    trust: Trust = Trust.TRUSTED


@dataclass(frozen=True, slots=True)
class OpenRound:
    """A round whose contributions are not settled yet."""

    round: RoundIndex
    seed: BlobHash
    learning_rate_bits: int
    stretch: int
    """How many times the usual samples and local steps it has."""
    slots: tuple[Slot, ...]
    committee: tuple[PeerId, ...]
    fault_bound: int
    """How many of the round's trainers may be Byzantine (`assignment.compute_fault_bound`)."""


@dataclass(frozen=True, slots=True)
class Delegation:
    """A delegate that had a slot, and the member under whose name its update is reported."""

    delegate: PeerId
    principal: PeerId


@dataclass(frozen=True, slots=True)
class ClosedRound:
    """What is still needed of a settled round. Its update is the sum of what was accepted."""

    round: RoundIndex
    learning_rate_bits: int
    stretch: int
    accepted: tuple[AttestedBlob, ...]
    copies: tuple[AttestedBlob, ...] = ()
    """Left out only for being equal to one of these, and perhaps the original."""
    fault_bound: int = 0
    """As recorded when the round opened: every replay aggregates with the same bound."""
    unproven: tuple[PeerId, ...] = ()
    """The trainers of accepted updates whose slots were `Trust.UNPROVEN`."""
    probation: tuple[AttestedBlob, ...] = ()
    """Updates delivered on probation: audited, but neither aggregated nor paid."""
    delegations: tuple[Delegation, ...] = ()

    @property
    def work(self) -> tuple[AttestedBlob, ...]:
        """What trainers may build on, and are audited for."""
        return (*self.accepted, *self.copies, *self.probation)


@dataclass(frozen=True, slots=True)
class Audit:
    """Rounds of a trainer that somebody is to repeat, until that is settled or too long ago."""

    peer: PeerId
    auditor: PeerId
    first_round: RoundIndex
    rounds: int
    seed: BlobHash
    """Of the block that drew it: who judges follows from it, too."""
    is_probation: bool = False
    """If True, the auditor's passing verdict ends the trainer's probation."""


@dataclass(frozen=True, slots=True)
class Search:
    """Somebody looks for the oddest trainer of a window of memory, and repeats a round of it."""

    auditor: PeerId
    first_round: RoundIndex
    seed: BlobHash
    """Of the block that drew it."""


@dataclass(frozen=True, slots=True)
class StateRecord:
    """The whole state, as it is stored and sent."""

    run_id: RunId
    schema_hash: SchemaHash
    height: Height
    block_hash: BlockHash
    time_ms: int
    seed: BlobHash
    phase: Phase
    phase_since_ms: int
    enough_since_ms: int | None
    epoch: EpochIndex
    epoch_since_ms: int
    is_ending: bool
    is_pause_pending: bool
    owner_nonce: int
    cold_since_round: RoundIndex
    members: tuple[Member, ...]
    applicants: tuple[Applicant, ...]
    entrants: tuple[Applicant, ...]
    accounts: Collection[Account]
    next_round: RoundIndex
    data_index: int
    open_rounds: tuple[OpenRound, ...]
    closed_rounds: tuple[ClosedRound, ...]
    head_since_ms: int
    usual_round_ms: int
    param_round: RoundIndex
    param_roots: tuple[ParamRoot, ...]
    closing_committee: tuple[PeerId, ...]
    points_issued: int
    points_forfeited: int
    genesis: BlockHash
    epoch_since_round: RoundIndex
    audits: tuple[Audit, ...]
    searches: tuple[Search, ...]
    invitations: tuple[InvitationRecord, ...]
