"""The mempool: signed statements that a block could use, kept until the log has no use for them.

Bounded a sender and a kind, so that no stranger fills it. Blocks are built of `Statements`, what it
holds at one moment.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

from psyche_p2p.coordinator.audits import is_of_use, list_suspects, make_judgements
from psyche_p2p.coordinator.blocks import AnyCommand
from psyche_p2p.coordinator.membership import apply_revoke, require_may_join
from psyche_p2p.coordinator.misconduct import is_pardoned, make_ejection
from psyche_p2p.coordinator.rounds import list_expected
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
    Refusal,
    Revocation,
    Verdict,
    WarmupDone,
    Withdraw,
)
from psyche_p2p.wire.records import Audit, MemberStatus, OpenRound, Search

_ROUNDS_AHEAD = 4  # of what this peer knows to be open: others may be a few blocks further
_MAX_EARLY = 64  # of one peer's commitments to rounds that this peer does not know yet
_MAX_SENDERS = 512  # of statements of one kind that strangers may make; the oldest give way
_MAX_REFUSALS = 256  # of one witness, in all open rounds
_MAX_REFUSED_JOINS = 64  # told of: strangers have no end of names, and would fill the log
_MAX_CONTRADICTIONS = 32  # as many as a committee has witnesses, each of whom may hold another one

_Place: TypeAlias = tuple[PeerId, BatchInterval]
_Promise: TypeAlias = tuple[PeerId, EpochIndex, RoundIndex, BatchInterval]
"""What somebody can commit to once: two commitments to it eject their author."""
HeldBlob: TypeAlias = tuple[int, int, PeerId, BlobHash, BlobHash]
"""An AttestedBlob as plain values, quickly compared: its batch's ends, its trainer, its hashes.

In the order of these stand the contributions of a block, too.
"""


def _list_held_blobs(attestation: Attestation) -> frozenset[HeldBlob] | None:
    """What a witness says it holds; None if not in the order in which a block would say it."""
    blobs = [
        (one.batch.start, one.batch.end, one.trainer, one.blob_hash, one.payload_hash)
        for one in attestation.blobs
    ]
    held = frozenset(blobs)
    return held if sorted(held) == blobs else None


list_held_blobs = cached_by_identity(maxsize=512)(_list_held_blobs)
"""For blocks, which are built again and again; what is only heard must not stay in memory."""


@dataclass(frozen=True, slots=True)
class Statements:
    """What a block may be built of, in any order; the envelopes' signatures have been checked."""

    joins: tuple[Signed, ...] = ()
    withdrawals: tuple[Signed, ...] = ()
    orders: tuple[Signed, ...] = ()
    revocations: tuple[Signed, ...] = ()
    warm: tuple[Signed, ...] = ()
    commitments: tuple[Signed, ...] = ()
    attestations: tuple[Signed, ...] = ()
    recounts: tuple[Signed, ...] = ()
    refusals: tuple[Signed, ...] = ()
    verdicts: tuple[Signed, ...] = ()
    evidence: tuple[AnyCommand, ...] = ()


class RefusedJoins:
    """Whom the rules keep out, for whoever watches this peer: the same of a peer is said once."""

    def __init__(self) -> None:
        self._reasons: dict[PeerId, str] = {}
        self._untold: list[JoinRefused] = []

    def note(self, peer: PeerId, reason: str) -> None:
        """A join was refused for this reason."""
        is_room = peer in self._reasons or len(self._reasons) < _MAX_REFUSED_JOINS
        if is_room and self._reasons.get(peer) != reason:
            self._reasons[peer] = reason
            self._untold.append(JoinRefused(peer, reason))

    def take(self) -> list[JoinRefused]:
        """What has not been told yet."""
        untold, self._untold = self._untold, []
        return untold

    def forget(self) -> None:
        """From now on everything may be said again."""
        self._reasons.clear()


class Mempool:
    """Statements by kind, judged when they come by the rules that blocks apply.

    Of one sender about one thing the last is kept. Of commitments to one batch all are: together
    they eject their author, and a block needs each of them to count the witnesses who hold it.
    """

    def __init__(self, state: State) -> None:
        self._joins: dict[PeerId, Signed] = {}
        self._withdrawals: dict[PeerId, Signed] = {}
        self._orders: dict[PeerId, Signed] = {}
        self._revocations: dict[PeerId, Signed] = {}
        self._warm: dict[PeerId, Signed] = {}
        self._commitments: dict[_Promise, list[Signed]] = {}
        self._attestations: dict[tuple[PeerId, RoundIndex], Signed] = {}
        self._recounts: dict[PeerId, Signed] = {}
        self._refusals: dict[PeerId, dict[Refusal, Signed]] = {}
        self._verdicts: dict[tuple[PeerId, PeerId, RoundIndex], Signed] = {}
        """By judge and audit: each judges once."""
        self._is_settled = False
        """Whether verdicts settle an audit."""
        self._evidence: dict[PeerId, AnyCommand] = {}
        self.refused_joins = RefusedJoins()
        """Told again in every epoch."""
        self._state = state
        self.time_ms = state.time_ms
        """The wall clock, set by the owner: while the run waits, no block says how late it is."""
        self._places: dict[RoundIndex, frozenset[_Place]] = {}
        """Who has something to commit to in each open round: trainers, and teachers."""
        self._witnesses: dict[RoundIndex, frozenset[PeerId]] = {}
        """Who has something to attest in each open round."""
        self._ejected: frozenset[PeerId] = frozenset()
        self.witness_counts: dict[RoundIndex, int] = {}
        self._holder_counts: dict[RoundIndex, Counter[HeldBlob]] = {}
        """How many witnesses say that they hold a contribution."""
        self.forget_before(state)

    @property
    def warm_count(self) -> int:
        return len(self._warm)

    @property
    def has_urgent(self) -> bool:
        """Something that does not wait for the end of a round."""
        is_any = self._evidence or self._withdrawals or self._orders or self._revocations
        return bool(is_any) or self._is_settled

    @property
    def has_joins(self) -> bool:
        """Somebody who may make a block due: see `due_commands`."""
        return bool(self._joins)

    def statements(self) -> Statements:
        """Everything heard, as it is now."""
        return Statements(
            joins=tuple(self._joins.values()),
            withdrawals=tuple(self._withdrawals.values()),
            orders=tuple(self._orders.values()),
            revocations=tuple(self._revocations.values()),
            warm=tuple(self._warm.values()),
            commitments=tuple(one for several in self._commitments.values() for one in several),
            attestations=tuple(self._attestations.values()),
            recounts=tuple(self._recounts.values()),
            refusals=tuple(one for several in self._refusals.values() for one in several.values()),
            verdicts=tuple(self._verdicts.values()),
            evidence=tuple(self._evidence.values()),
        )

    def take(self, envelope: Envelope) -> bool:
        """Keep a statement; whether it said anything new."""
        message: Any = envelope.message
        match message:
            case Commitment():
                return self._take_commitment(envelope, message)
            case Attestation():
                return self._take_attestation(envelope, message)
            case Refusal():
                return self._take_refusal(envelope, message)
            case Verdict():
                return self._take_verdict(envelope, message)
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
            case Revocation():
                return self._take_revocation(as_signed(envelope))
            case _:
                return False

    def accuse(self, peer: PeerId, command: EjectForVotes | EjectForCommitments) -> None:
        """Keep the proof that ejects a peer; a stranger has nothing to be ejected from."""
        is_settled = self._is_banned(peer) or is_pardoned(self._state, command)
        if not self._state.is_stranger(peer) and not is_settled:
            self._evidence.setdefault(peer, command)

    def is_convicted(self, peer: PeerId) -> bool:
        """Whether no work of a peer counts any more: it is ejected, or we hold the proof for it."""
        return peer in self._evidence or self._is_banned(peer)

    def joins(self) -> dict[PeerId, Signed]:
        """The latest join of everyone who asked."""
        return dict(self._joins)

    def commitments_of(self, round_index: RoundIndex) -> Iterable[Signed]:
        """The first commitment of every trainer and batch of a round."""
        for (_, _, about, _), several in self._commitments.items():
            if about == round_index:
                yield several[0]

    def is_accused(self, audit: Audit) -> bool:
        """Whether a trainer's auditor says that this was other work."""
        said = self._verdicts.get((audit.auditor, audit.peer, audit.first_round))
        return said is not None and said.message.is_failed

    def find_accused(self, search: Search) -> PeerId | None:
        """Whom a search has found, as its auditor says; it accuses one only."""
        accused = [
            peer
            for (judge, peer, first), said in self._verdicts.items()
            if (judge, first) == (search.auditor, search.first_round) and said.message.is_failed
        ]
        suspects = list_suspects(self._state, search) if accused else frozenset()
        return next((peer for peer in accused if peer in suspects), None)

    def is_held(self, opened: OpenRound, quorum: int) -> bool:
        """Whether a quorum of witnesses has something from every trainer that a round waits for.

        Cheap, and only an upper bound: who cannot train, because its targets are refused, is left
        out as soon as one witness says so.
        """
        refused = {
            one.batch
            for several in self._refusals.values()
            for one in several
            if one.round == opened.round
        }
        excused = {index for index, slot in enumerate(opened.slots) if slot.batch in refused}
        _, expected = list_expected(self._state, opened, excused)
        counts = self._holder_counts.get(opened.round, Counter())
        held = {blob[:3] for blob, count in counts.items() if count >= quorum}
        slots = (opened.slots[index] for index in expected)
        return all((slot.batch.start, slot.batch.end, slot.trainer) in held for slot in slots)

    def forget_before(self, state: State) -> None:
        """Drop what no later block can use."""
        if state.epoch != self._state.epoch:
            self.refused_joins.forget()
        first, self._state = state.closed_count, state
        self._places = {one.round: _list_places(one) for one in state.open_rounds}
        self._witnesses = {one.round: frozenset(one.committee) for one in state.open_rounds}
        self._ejected = frozenset(
            one.peer for one in state.members if one.status is MemberStatus.EJECTED
        )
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
        self._refusals = {
            sender: kept
            for sender, several in self._refusals.items()
            if (kept := {k: v for k, v in several.items() if k.round >= first})
        }
        self.witness_counts = {k: v for k, v in self.witness_counts.items() if k >= first}
        self._holder_counts = {k: v for k, v in self._holder_counts.items() if k >= first}
        self._evidence = {k: v for k, v in self._evidence.items() if not self._is_banned(k)}
        for several in self._commitments.values():
            self._compare(several)
        self._verdicts = {
            k: v for k, v in self._verdicts.items() if is_of_use(state, k[0], v.message)
        }
        self._look_at_verdicts()
        for (sender, index), signed in list(self._attestations.items()):
            is_old = signed.message.epoch < state.epoch  # said of an epoch's end
            if is_old or not self._may_attest(sender, index):
                self._forget_attestation(sender, index)

    def _is_newer(self, peer: PeerId, nonce: int) -> bool:
        """Whether the log has nothing as new as this of a peer's coming and going."""
        account = self._state.find_account(peer)
        return account is None or nonce > account.nonce

    def _is_banned(self, peer: PeerId) -> bool:
        """Also one that was invited back, until it is a member again: old proofs must not count."""
        account = self._state.find_account(peer)
        return peer in self._ejected or (account is not None and account.is_banned)

    def _take_latest(self, table: dict[PeerId, Signed], envelope: Envelope) -> bool:
        """Keep a sender's last word; of too many senders the stranger goes that spoke first.

        Anybody can repeat what it said before, and would else take back what it says now.
        """
        known = table.get(envelope.sender)
        if known is not None and _find_time(envelope.message) < _find_time(known.message):
            return False
        table.pop(envelope.sender, None)
        table[envelope.sender] = as_signed(envelope)
        if len(table) > _MAX_SENDERS:
            strangers = filter(self._state.is_stranger, table)
            del table[next(strangers, next(iter(table)))]
        return known is None or known.message != envelope.message

    def _may_join(self, envelope: Envelope) -> bool:
        """Whether a block could admit this peer now, but for how many wait already."""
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
        """Whether a peer may be in the epoch that it is warm for, this one or the next.

        Also a member that was dropped: the block with its new join may not have come here yet.
        """
        state, epoch = self._state, envelope.message.epoch
        coming = {one.peer for one in (*state.entrants, *state.applicants)}
        coming.update(one.peer for one in state.members)
        is_near = state.epoch <= epoch <= state.epoch + 1
        return is_near and envelope.sender in coming

    def _may_leave(self, envelope: Envelope) -> bool:
        """Whether anybody counts on this peer: its leave does not wait for another block.

        So whoever only waits to be let in must not go and come again at will.
        """
        counted_on = {one.peer for one in self._state.participants}
        counted_on.update(one.peer for one in self._state.entrants)
        return envelope.sender in counted_on

    def _may_order(self, envelope: Envelope) -> bool:
        """Whether this is the owner's word, and none that the log has already."""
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
        """Whether a peer may say how this epoch ends."""
        voters = self._state.rules.authorities or [one.peer for one in self._state.voters]
        return envelope.sender in voters and bool(envelope.message.epoch == self._state.epoch)

    def _take_commitment(self, envelope: Envelope, commitment: Commitment) -> bool:
        key = (envelope.sender, commitment.epoch, commitment.round, commitment.batch)
        if not self._is_of_use(*key) or self._is_one_too_many(envelope.sender, commitment.round):
            return False
        several = self._commitments.setdefault(key, [])
        if len(several) >= _MAX_CONTRADICTIONS or any(one.message == commitment for one in several):
            return False
        several.append(as_signed(envelope))
        self._compare(several)
        return True

    def _compare(self, several: list[Signed]) -> None:
        """Two commitments to one batch are a proof, once their author is a member."""
        proof = make_ejection(*several[:2]) if len(several) > 1 else None
        if proof is not None:
            self.accuse(several[0].sender, proof)

    def _is_of_use(
        self, sender: PeerId, epoch: EpochIndex, index: RoundIndex, batch: BatchInterval
    ) -> bool:
        """Whether a commitment names a place in a round that is open, or may be soon."""
        if index in self._places:
            return epoch == self._state.epoch and (sender, batch) in self._places[index]
        return self._state.next_round <= index < self._state.next_round + _ROUNDS_AHEAD

    def _is_one_too_many(self, sender: PeerId, index: RoundIndex) -> bool:
        """Whether a peer has committed often enough to batches of which nothing is known yet."""
        if index in self._places:
            return False
        early = (
            len(several)
            for (who, _, about, _), several in self._commitments.items()
            if who == sender and about not in self._places
        )
        return sum(early) >= _MAX_EARLY

    def _is_near(self, index: RoundIndex) -> bool:
        """Whether a round is not settled yet, and open or soon to be."""
        return self._state.closed_count <= index < self._state.next_round + _ROUNDS_AHEAD

    def _may_attest(self, sender: PeerId, index: RoundIndex) -> bool:
        """Whether a peer is a witness of this round, as far as that is known yet."""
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
        if known is not None and self._worth(known) >= self._worth(envelope):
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

    def _worth(self, said: Signed | Envelope) -> tuple[bool, int, int]:
        """The more an attestation names that can count the better; and then the less besides.

        A convicted trainer may have shown each witness another update. What a witness says of one
        that a proposer does not know can stand in no block of it. Nor can what names other roots
        than the log expects of its witness, which changes when that becomes a member.
        """
        blobs, roots = said.message.blobs, said.message.param_roots
        countable = sum(not self.is_convicted(blob.trainer) for blob in blobs)
        return len(roots) == self._state.root_count_of(said.sender), countable, -len(blobs)

    def _take_verdict(self, envelope: Envelope, verdict: Verdict) -> bool:
        key = (envelope.sender, verdict.peer, verdict.first_round)
        if key in self._verdicts or not is_of_use(self._state, envelope.sender, verdict):
            return False
        if self._accuses_another(envelope.sender, verdict):
            return False
        self._verdicts[key] = as_signed(envelope)
        self._look_at_verdicts()
        return True

    def _accuses_another(self, sender: PeerId, verdict: Verdict) -> bool:
        """A search finds one trainer; or its auditor could have everybody's work repeated."""
        return any(
            (one.auditor, one.first_round) == (sender, verdict.first_round)
            and verdict.peer in list_suspects(self._state, one)
            and self.find_accused(one) is not None
            for one in self._state.searches
        )

    def _look_at_verdicts(self) -> None:
        self._is_settled = any(make_judgements(self._state, self._verdicts.values()))

    def _take_refusal(self, envelope: Envelope, refusal: Refusal) -> bool:
        if not self._is_near(refusal.round):
            return False
        several = self._refusals.setdefault(envelope.sender, {})
        if refusal in several or len(several) >= _MAX_REFUSALS:
            return False
        several[refusal] = as_signed(envelope)
        return True


def _find_time(said: Join | Withdraw | OwnerOrder | WarmupDone | Recount) -> tuple[int, bool]:
    """What is larger was said later by its sender.

    Who is ready to enter an epoch that has begun (`ready_statement`) was not warm in time for it.
    """
    if isinstance(said, WarmupDone):
        return said.epoch, not any(said.param_root)
    return (said.epoch if isinstance(said, Recount) else said.nonce), False


def _discount(counts: Counter[HeldBlob], blobs: frozenset[HeldBlob]) -> None:
    """One witness less holds these; what nobody holds any more takes no room."""
    for blob in blobs:
        counts[blob] -= 1
        if not counts[blob]:
            del counts[blob]


def _list_places(opened: OpenRound) -> frozenset[_Place]:
    """Every batch of a round, with its trainer and with its teacher."""
    trained = {(slot.trainer, slot.batch) for slot in opened.slots}
    taught = {(slot.teacher, slot.batch) for slot in opened.slots if slot.teacher is not None}
    return frozenset(trained | taught)
