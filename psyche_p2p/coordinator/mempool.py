"""The mempool: signed statements that a block could use, kept until the log makes them obsolete.

It is bounded per sender and kind, so that non-members cannot fill it. Blocks are built from
`Statements`, a snapshot of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any, TypeAlias

from psyche_p2p.coordinator.audits import is_closing, is_of_use
from psyche_p2p.coordinator.blocks import AnyCommand
from psyche_p2p.coordinator.membership import apply_revoke, require_may_join
from psyche_p2p.coordinator.misconduct import is_pardoned, make_ejection
from psyche_p2p.coordinator.rounds import list_expected
from psyche_p2p.coordinator.shards.statements import ShardStatement, ShardStatements
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.rules import JOIN_LIFE_MS, MAX_CONTRIBUTIONS
from psyche_p2p.coordinator.state.signed import Signed, as_signed, trust
from psyche_p2p.errors import Rejected
from psyche_p2p.events import JoinRefused
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex
from psyche_p2p.wire import Attestation, Commitment, Envelope, Join
from psyche_p2p.wire.codec import cached_by_identity
from psyche_p2p.wire.commands import Admit, EjectForCommitments, EjectForVotes, Revoke
from psyche_p2p.wire.messages import (
    OwnerOrder,
    Recount,
    Revocation,
    Verdict,
    WarmupDone,
    Withdraw,
)
from psyche_p2p.wire.records import MemberStatus, OpenRound

_ROUNDS_AHEAD = 4  # beyond the rounds known to be open: other peers may be a few blocks ahead
_MAX_EARLY = 64  # commitments per sender for rounds that are not open here yet
_MAX_SENDERS = 512  # per kind of statement that non-members may send; the oldest is evicted
_MAX_REFUSED_JOINS = 64  # peers reported per epoch: Sybil keys would flood the event log
_MAX_CONTRADICTIONS = 32  # per batch: each witness of a committee may hold a different one
_get_trainer = attrgetter("trainer")

_Place: TypeAlias = tuple[PeerId, BatchInterval]
_CommitmentKey: TypeAlias = tuple[PeerId, EpochIndex, RoundIndex, BatchInterval]
"""The subject of a commitment: two different commitments to it are equivocation."""
HeldBlob: TypeAlias = tuple[int, int, PeerId, BlobHash, BlobHash]
"""An AttestedBlob as a tuple that compares quickly: batch bounds, trainer and hashes."""


def _list_held_blobs(attestation: Attestation) -> frozenset[HeldBlob] | None:
    """Return an attestation's blobs, or None if they are not in canonical order."""
    blobs = [
        (blob.batch.start, blob.batch.end, blob.trainer, blob.blob_hash, blob.payload_hash)
        for blob in attestation.blobs
    ]
    held = frozenset(blobs)
    return held if sorted(held) == blobs else None


list_held_blobs = cached_by_identity(maxsize=512)(_list_held_blobs)
"""Cached for block building, which repeats. A cache of received ones would keep a flood alive."""


@cached_by_identity(maxsize=1)
def _find_banned(state: State) -> frozenset[PeerId]:
    """Return the banned peers, and the pardoned ones until they are members again.

    Old proofs must not count against a pardoned peer.
    """
    ejected = (member.peer for member in state.members if member.status is MemberStatus.EJECTED)
    return frozenset((*ejected, *(account.peer for account in state.accounts if account.is_banned)))


@dataclass(frozen=True, slots=True)
class Statements:
    """An unordered snapshot of the mempool. Envelope signatures are already verified."""

    joins: tuple[Signed, ...] = ()
    withdrawals: tuple[Signed, ...] = ()
    orders: tuple[Signed, ...] = ()
    revocations: tuple[Signed, ...] = ()
    warm: tuple[Signed, ...] = ()
    commitments: tuple[Signed, ...] = ()
    attestations: tuple[Signed, ...] = ()
    recounts: tuple[Signed, ...] = ()
    verdicts: tuple[Signed, ...] = ()
    evidence: tuple[AnyCommand, ...] = ()
    sum_attestations: tuple[Signed, ...] = ()


class RefusedJoins:
    """Pending events about refused joins, deduplicated by peer and reason."""

    def __init__(self) -> None:
        self._reasons: dict[PeerId, str] = {}
        self._pending: list[JoinRefused] = []

    def note(self, peer: PeerId, reason: str) -> None:
        """Record that a peer's join was refused."""
        is_room = peer in self._reasons or len(self._reasons) < _MAX_REFUSED_JOINS
        if is_room and self._reasons.get(peer) != reason:
            self._reasons[peer] = reason
            self._pending.append(JoinRefused(peer, reason))

    def take(self) -> list[JoinRefused]:
        """Return and clear the pending events."""
        pending, self._pending = self._pending, []
        return pending

    def forget(self) -> None:
        """Reset the deduplication, so that every refusal is reported again."""
        self._reasons.clear()


class Mempool:
    """Statements by kind, validated on arrival by the rules that blocks apply.

    The latest statement per sender and subject is kept. Conflicting commitments to one batch are
    all kept: they prove equivocation, and a block needs each to count the witnesses that hold it.
    """

    def __init__(self, state: State) -> None:
        self._joins: dict[PeerId, Signed] = {}
        self._withdrawals: dict[PeerId, Signed] = {}
        self._orders: dict[PeerId, Signed] = {}
        self._revocations: dict[PeerId, Signed] = {}
        self._warm: dict[PeerId, Signed] = {}
        self._commitments: dict[_CommitmentKey, list[Signed]] = {}
        self._attestations: dict[tuple[PeerId, RoundIndex], Signed] = {}
        self._recounts: dict[PeerId, Signed] = {}
        self._verdicts: dict[tuple[PeerId, bool], Signed] = {}
        """Each auditor's last pass and last failure; it repeats the others."""
        self._evidence: dict[PeerId, AnyCommand] = {}
        self.refused_joins = RefusedJoins()
        """Reset in every epoch."""
        self._state = state
        self.time_ms = state.time_ms
        """The wall clock, set by the caller: an idle run has no blocks to advance its time."""
        self._places: dict[RoundIndex, frozenset[_Place]] = {}
        """The (peer, batch) pairs, of trainers and teachers, that may commit in each open round."""
        self._witnesses: dict[RoundIndex, frozenset[PeerId]] = {}
        """The committee of each open round."""
        self._banned: frozenset[PeerId] = frozenset()
        self.witness_counts: dict[RoundIndex, int] = {}
        self._holder_counts: dict[RoundIndex, Counter[HeldBlob]] = {}
        """The number of witnesses that attest each contribution, by round."""
        self.sharded: dict[RoundIndex, ShardStatements] = {}
        """The statements about pieces and sums, of each open round that has groups."""
        self.forget_before(state)

    @property
    def warm_count(self) -> int:
        return len(self._warm)

    @property
    def has_urgent(self) -> bool:
        """True if a statement should get a block without waiting for a round to close."""
        is_any = self._evidence or self._withdrawals or self._orders or self._revocations
        is_awaited = any(is_failed or is_closing(self._state) for _, is_failed in self._verdicts)
        return bool(is_any) or is_awaited

    @property
    def has_joins(self) -> bool:
        """True if a join is pending, which may make a block due (see `due_commands`)."""
        return bool(self._joins)

    def statements(self) -> Statements:
        """Return a snapshot of all statements."""
        return Statements(
            joins=tuple(self._joins.values()),
            withdrawals=tuple(self._withdrawals.values()),
            orders=tuple(self._orders.values()),
            revocations=tuple(self._revocations.values()),
            warm=tuple(self._warm.values()),
            commitments=tuple(signed for stored in self._commitments.values() for signed in stored),
            attestations=tuple(self._attestations.values()),
            recounts=tuple(self._recounts.values()),
            verdicts=tuple(self._verdicts.values()),
            evidence=tuple(self._evidence.values()),
            sum_attestations=tuple(
                signed for said in self.sharded.values() for signed in said.attestations.values()
            ),
        )

    def take(self, envelope: Envelope) -> bool:
        """Validate and store a statement. Return True if it was accepted and is new."""
        message: Any = envelope.message
        if isinstance(message, ShardStatement):
            said = self.sharded.get(message.round) if message.epoch == self._state.epoch else None
            return said is not None and said.take(envelope)
        match message:
            case Commitment():
                return self._take_commitment(envelope, message)
            case Attestation():
                return self._take_attestation(envelope, message)
            case Verdict():
                return self._take_verdict(envelope, message)
            case Revocation():
                return self._take_revocation(as_signed(envelope))
            case _:
                return self._take_replacing(envelope)

    def _take_replacing(self, envelope: Envelope) -> bool:
        """Store a statement of a kind of which only a sender's latest counts."""
        match envelope.message:
            case Join():
                return self._may_join(envelope) and self._take_latest(self._joins, envelope)
            case WarmupDone():
                return self._may_enter(envelope) and self._take_latest(self._warm, envelope)
            case Withdraw():
                return self._may_leave(envelope) and self._take_latest(self._withdrawals, envelope)
            case Recount():
                return self._may_recount(envelope) and self._take_latest(self._recounts, envelope)
            case OwnerOrder():
                return self._may_order(envelope) and self._take_latest(self._orders, envelope)
            case _:
                return False

    def accuse(self, peer: PeerId, command: EjectForVotes | EjectForCommitments) -> None:
        """Store a proof of equivocation, unless the peer is unknown, banned or pardoned."""
        is_settled = peer in self._banned or is_pardoned(self._state, command)
        if not self._state.is_unknown_key(peer) and not is_settled:
            self._evidence.setdefault(peer, command)

    def is_convicted(self, peer: PeerId) -> bool:
        """Return True if a peer is ejected, or the proof that will eject it is here."""
        return peer in self._evidence or peer in self._banned

    def joins(self) -> dict[PeerId, Signed]:
        """Return the latest join of each peer."""
        return dict(self._joins)

    def commitments_of(self, round_index: RoundIndex) -> Iterable[Signed]:
        """Yield the first commitment of each sender and batch in a round."""
        for (_, _, about, _), stored in self._commitments.items():
            if about == round_index:
                yield stored[0]

    def is_held(self, opened: OpenRound, quorum: int) -> bool:
        """Return True if a quorum holds an update from every trainer that the round waits for."""
        _, expected = list_expected(self._state, opened)
        counts = self._holder_counts.get(opened.round, Counter())
        held = {blob[:3] for blob, count in counts.items() if count >= quorum}
        slots = (opened.slots[index] for index in expected)
        return all((slot.batch.start, slot.batch.end, slot.trainer) in held for slot in slots)

    def forget_before(self, state: State) -> None:
        """Advance to this state, and drop the statements that no later block can use."""
        if state.epoch != self._state.epoch:
            self.refused_joins.forget()
        first, self._state = state.closed_count, state
        self._places = {opened.round: _list_places(opened) for opened in state.open_rounds}
        self._witnesses = {
            opened.round: frozenset(opened.committee) for opened in state.open_rounds
        }
        self._banned = _find_banned(state)
        self.sharded = {
            opened.round: self.sharded.get(opened.round) or ShardStatements(opened)
            for opened in state.open_rounds
            if opened.groups
        }
        oldest = max(self.time_ms, state.time_ms) - JOIN_LIFE_MS
        self._joins = {
            k: v
            for k, v in self._joins.items()
            if v.message.nonce >= oldest and self._is_newer(k, v.message.nonce)
        }
        self._withdrawals = {
            k: v
            for k, v in self._withdrawals.items()
            if v.message.epoch == state.epoch and self._is_newer(k, v.message.nonce)
        }
        self._orders = {
            k: v for k, v in self._orders.items() if v.message.nonce > state.owner_nonce
        }
        self._revocations = {k: v for k, v in self._revocations.items() if self._may_revoke(v)}
        self._warm = {k: v for k, v in self._warm.items() if v.message.epoch >= state.epoch}
        self._recounts = {k: v for k, v in self._recounts.items() if v.message.epoch == state.epoch}
        self._commitments = {k: v for k, v in self._commitments.items() if self._is_of_use(*k)}
        self._attestations = {k: v for k, v in self._attestations.items() if k[1] >= first}
        self.witness_counts = {k: v for k, v in self.witness_counts.items() if k >= first}
        self._holder_counts = {k: v for k, v in self._holder_counts.items() if k >= first}
        self._evidence = {k: v for k, v in self._evidence.items() if k not in self._banned}
        for stored in self._commitments.values():
            self._detect_equivocation(stored)
        self._verdicts = {
            k: v for k, v in self._verdicts.items() if is_of_use(state, k[0], v.message)
        }
        for (sender, index), signed in list(self._attestations.items()):
            is_old = signed.message.epoch < state.epoch  # an earlier epoch's final attestation
            if is_old or not self._may_attest(sender, index):
                self._forget_attestation(sender, index)

    def _is_newer(self, peer: PeerId, nonce: int) -> bool:
        """Return True if this nonce is above the peer's last join or withdrawal in the log."""
        account = self._state.find_account(peer)
        return account is None or nonce > account.nonce

    def _take_latest(self, table: dict[PeerId, Signed], envelope: Envelope) -> bool:
        """Store a sender's newest statement; a full table evicts the oldest unknown sender.

        Older statements are refused, since any peer can replay them.
        """
        known = table.get(envelope.sender)
        if known is not None and _recency(envelope.message) < _recency(known.message):
            return False
        table.pop(envelope.sender, None)
        table[envelope.sender] = as_signed(envelope)
        if len(table) > _MAX_SENDERS:
            unknown = filter(self._state.is_unknown_key, table)
            del table[next(unknown, next(iter(table)))]
        return known is None or known.message != envelope.message

    def _may_join(self, envelope: Envelope) -> bool:
        """Return True if a block could admit this peer now, ignoring the limit on applicants."""
        account = self._state.find_account(envelope.sender)
        if account is not None and envelope.message.nonce <= account.nonce:
            return False  # the log has it, or something newer
        admit = Admit(envelope.sender, envelope.message, envelope.signature)
        at_now = replace(self._state, time_ms=max(self.time_ms, self._state.time_ms))
        try:
            require_may_join(at_now, admit, trust)
        except Rejected as rejected:
            self.refused_joins.note(envelope.sender, rejected.cause)
            return False
        return True

    def _may_enter(self, envelope: Envelope) -> bool:
        """Return True if the sender may enter the epoch that it warmed up for, this or the next.

        That includes a dropped member: the block with its new join may not have arrived here yet.
        """
        state, epoch = self._state, envelope.message.epoch
        coming = {applicant.peer for applicant in (*state.entrants, *state.applicants)}
        coming.update(member.peer for member in state.members)
        is_near = state.epoch <= epoch <= state.epoch + 1
        return is_near and envelope.sender in coming

    def _may_leave(self, envelope: Envelope) -> bool:
        """Return True if the sender is a participant or an entrant.

        A withdrawal gets a block at once, so mere applicants must not be able to leave and rejoin
        at will.
        """
        counted_on = {member.peer for member in self._state.participants}
        counted_on.update(entrant.peer for entrant in self._state.entrants)
        return envelope.sender in counted_on

    def _may_order(self, envelope: Envelope) -> bool:
        """Return True for an order from the owner that is newer than the last in the log."""
        is_new = envelope.message.nonce > self._state.owner_nonce
        return is_new and envelope.sender == self._state.rules.owner

    def _take_revocation(self, signed: Signed) -> bool:
        """Keep one revocation per sender, who repeats it until the log has it."""
        if self._revocations.get(signed.sender) == signed or not self._may_revoke(signed):
            return False
        self._revocations[signed.sender] = signed
        return True

    def _may_revoke(self, signed: Signed) -> bool:
        at_now = replace(self._state, time_ms=max(self.time_ms, self._state.time_ms))
        try:
            apply_revoke(at_now, Revoke(signed.sender, signed.message, signed.signature), trust)
        except Rejected:
            return False
        return True

    def _may_recount(self, envelope: Envelope) -> bool:
        """Return True for a voter's recount of this epoch."""
        return self._is_voter(envelope.sender) and envelope.message.epoch == self._state.epoch

    def _is_voter(self, peer: PeerId) -> bool:
        return peer in (self._state.rules.authorities or [v.peer for v in self._state.voters])

    def _take_commitment(self, envelope: Envelope, commitment: Commitment) -> bool:
        key = (envelope.sender, commitment.epoch, commitment.round, commitment.batch)
        if not self._is_of_use(*key) or self._exceeds_early_quota(
            envelope.sender, commitment.round
        ):
            return False
        stored = self._commitments.setdefault(key, [])
        if len(stored) >= _MAX_CONTRADICTIONS or any(
            signed.message == commitment for signed in stored
        ):
            return False
        stored.append(as_signed(envelope))
        self._detect_equivocation(stored)
        return True

    def _detect_equivocation(self, stored: list[Signed]) -> None:
        """Turn two commitments to one batch into a proof, once their author is a member."""
        proof = make_ejection(*stored[:2]) if len(stored) > 1 else None
        if proof is not None:
            self.accuse(stored[0].sender, proof)

    def _is_of_use(
        self, sender: PeerId, epoch: EpochIndex, index: RoundIndex, batch: BatchInterval
    ) -> bool:
        """Return True if a commitment matches a slot of an open round, or an upcoming round."""
        if index in self._places:
            return epoch == self._state.epoch and (sender, batch) in self._places[index]
        return self._state.next_round <= index < self._state.next_round + _ROUNDS_AHEAD

    def _exceeds_early_quota(self, sender: PeerId, index: RoundIndex) -> bool:
        """Return True if a sender has used up its quota of commitments to upcoming rounds."""
        if index in self._places:
            return False
        early = (
            len(stored)
            for (author, _, about, _), stored in self._commitments.items()
            if author == sender and about not in self._places
        )
        return sum(early) >= _MAX_EARLY

    def _is_near(self, index: RoundIndex) -> bool:
        """Return True if a round is open or opens soon."""
        return self._state.closed_count <= index < self._state.next_round + _ROUNDS_AHEAD

    def _may_attest(self, sender: PeerId, index: RoundIndex) -> bool:
        """Return True if a peer is a witness of this round, or its committee is not known yet."""
        return index not in self._witnesses or sender in self._witnesses[index]

    def _forget_attestation(self, sender: PeerId, index: RoundIndex) -> None:
        gone = self._attestations.pop((sender, index))
        self.witness_counts[index] -= 1
        _discount(self._holder_counts[index], _list_held_blobs(gone.message) or frozenset())

    def _take_attestation(self, envelope: Envelope, attestation: Attestation) -> bool:
        if not self._is_near(attestation.round) or attestation.epoch < self._state.epoch:
            return False
        is_possible = len(attestation.blobs) <= MAX_CONTRIBUTIONS
        if not is_possible or not self._may_attest(envelope.sender, attestation.round):
            return False
        key = (envelope.sender, attestation.round)
        known = self._attestations.get(key)
        if known is not None and (
            known.signature == envelope.signature
            or self._rank_attestation(known) >= self._rank_attestation(envelope)
        ):
            return False
        held = _list_held_blobs(attestation) or frozenset()
        before = (_list_held_blobs(known.message) if known is not None else None) or frozenset()
        holder_counts = self._holder_counts.setdefault(attestation.round, Counter())
        holder_counts.update(held - before)
        _discount(holder_counts, before - held)
        if known is None:
            counts = self.witness_counts
            counts[attestation.round] = counts.get(attestation.round, 0) + 1
        self._attestations[key] = as_signed(envelope)
        return True

    def _rank_attestation(self, signed: Signed | Envelope) -> tuple[bool, int, int]:
        """Rank an attestation: right number of roots, most countable blobs, fewest other blobs.

        A convicted trainer may have shown each witness a different update, and a proposer cannot
        use an attestation that lists an unknown one. Nor can it use one with the wrong number of
        roots, which changes when the witness becomes a member.
        """
        blobs, roots = signed.message.blobs, signed.message.param_roots
        trainers = list(map(_get_trainer, blobs))
        convicted = self._banned.intersection(trainers).union(self._evidence)
        countable = len(blobs) - sum(map(convicted.__contains__, trainers))
        return len(roots) == self._state.root_count_of(signed.sender), countable, -len(blobs)

    def _take_verdict(self, envelope: Envelope, verdict: Verdict) -> bool:
        key = envelope.sender, verdict.is_failed
        is_known = key in self._verdicts and self._verdicts[key].message == verdict
        if is_known or not is_of_use(self._state, envelope.sender, verdict):
            return False
        self._verdicts[key] = as_signed(envelope)
        return True


def _recency(message: Join | Withdraw | OwnerOrder | WarmupDone | Recount) -> tuple[int, int]:
    """Return a key that sorts one sender's statements by recency.

    A `ready_statement` is later than a `warm_statement` of the same epoch: its sender missed
    warmup.
    """
    if isinstance(message, WarmupDone):
        return message.epoch, not any(message.param_root)
    if isinstance(message, Recount):
        return message.epoch, message.param_round
    return message.nonce, 0


def _discount(counts: Counter[HeldBlob], blobs: frozenset[HeldBlob]) -> None:
    """Decrement the holder counts of these blobs, deleting those that reach zero."""
    for blob in blobs:
        counts[blob] -= 1
        if not counts[blob]:
            del counts[blob]


def _list_places(opened: OpenRound) -> frozenset[_Place]:
    """Return the (trainer, batch) and (teacher, batch) pairs of a round."""
    trained = {(slot.trainer, slot.batch) for slot in opened.slots}
    taught = {(slot.teacher, slot.batch) for slot in opened.slots if slot.teacher is not None}
    return frozenset(trained | taught)
