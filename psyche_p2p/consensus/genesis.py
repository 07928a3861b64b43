"""Genesis of a run without authorities: all ready peers sign the same genesis document.

There is no committee yet, so it takes every founder's signature. A founder signs at most one
document per attempt. It begins a new attempt only when the last one failed, or to sign the same
document in an attempt where another founder has: otherwise a Byzantine peer that is always ahead
could lure each founder into a different attempt. From the third attempt on, only signers of the
previous one take part, so a peer that signs nothing, or another document, delays genesis at most
twice.

If the run has an owner, the owner signs too. So no other peer can start the run first, however many
keys or invitations it has, and the owner's signature decides which peers are left out.

Two sets of peers that never met may still start two runs of one configuration, which never merge by
themselves (docs/concepts/threat-model.md, "Consensus").
"""

from __future__ import annotations

from psyche_p2p.config import RunConfig
from psyche_p2p.consensus.application import Committee
from psyche_p2p.consensus.certificates import build_certificate, find_certificate_fault
from psyche_p2p.consensus.effects import (
    ACCEPTED,
    Broadcast,
    Effect,
    Persist,
    Verdict,
    WalRecord,
    ignore,
    reject,
)
from psyche_p2p.consensus.height import MAX_VIEWS_JUMPED, VoteBook
from psyche_p2p.consensus.signing import SignatureChecker, Signer
from psyche_p2p.coordinator import genesis_hash
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.ids import BlockHash, Height, PeerId, View
from psyche_p2p.wire import Certificate, Envelope, Vote, VoteStep

GENESIS_HEIGHT = Height(0)
_OPEN_ATTEMPTS = View(2)
"""Attempts among all ready peers, before those that do not sign are left out."""
_KEPT_ATTEMPTS = 8


class GenesisCeremony:
    """One peer's side of genesis: it signs the document it sees, and collects matching votes."""

    def __init__(self, signer: Signer, attempt_ms: int, owner: PeerId | None = None) -> None:
        """`owner` must sign in addition to the founders (see `find_needed_owner`)."""
        self._signer = signer
        self._attempt_ms = attempt_ms
        self._owner = owner
        self._founders: frozenset[PeerId] = frozenset()
        """The required signers, including the owner."""
        self._document: BlockHash | None = None
        self._attempt = View(0)
        self._latest = View(0)
        """The highest attempt seen in any founder's vote."""
        self._deadline: int | None = None
        self._votes = VoteBook()
        self._signed: dict[View, tuple[BlockHash, frozenset[PeerId]]] = {}
        """The document signed in each recent attempt, and its required signers."""
        self._followed: set[PeerId] = set()
        """Founders followed since the last deadline: once each, to bound the signing."""
        self._effects: list[Effect] = []
        self._certificate: Certificate | None = None

    @property
    def certificate(self) -> Certificate | None:
        """The genesis certificate, once every founder has signed."""
        return self._certificate

    def next_deadline(self) -> int | None:
        """Return the time at which `on_timer` must next be called."""
        return self._deadline

    def take_effects(self) -> list[Effect]:
        """Return and clear the pending effects, to be performed in order."""
        effects, self._effects = self._effects, []
        return effects

    def get_documents(self) -> frozenset[BlockHash]:
        """Return the recently signed documents, any of which may still get all signatures."""
        return frozenset(document for document, _ in self._signed.values())

    def get_signers(self) -> frozenset[PeerId]:
        """Return the signers of this attempt's leading document, to limit the next attempt to.

        The set is empty during the first attempts, and if no document has the owner's signature or,
        without an owner, a majority: peers that have not met yet must not split the run.
        """
        if self._attempt + 1 < _OPEN_ATTEMPTS or self._attempt not in self._signed:
            return frozenset()
        _, founders = self._signed[self._attempt]
        tally = self._votes.tally(self._attempt, VoteStep.PRECOMMIT)
        for votes in tally.by_value.values():
            signers = founders.intersection(votes)
            is_chosen = 2 * len(signers) > len(founders)
            if self._owner in signers if self._owner else is_chosen:
                return signers
        return frozenset()

    def on_ready(self, document: BlockHash, founders: frozenset[PeerId], now_ms: int) -> None:
        """Set the ready peers, and the hash of the genesis that lists exactly them.

        During an attempt, the change takes effect with the next one.
        """
        self._document = document
        self._founders = founders if self._owner is None else founders | {self._owner}
        if self._deadline is None and self._certificate is None:
            self._sign(now_ms)

    def on_message(self, envelope: Envelope) -> Verdict:
        """Validate and tally a founder's signature over a genesis."""
        vote = envelope.message
        if not isinstance(vote, Vote) or vote.height != GENESIS_HEIGHT:
            return ignore("not about genesis")
        if vote.step is not VoteStep.PRECOMMIT or vote.block_hash is None:
            return reject("a genesis vote must be a precommit for a document")
        known = self._votes.find(envelope.sender, vote.view, vote.step)
        if known is not None and known.message == vote:
            return ignore("known")
        if known is not None:
            return reject("signed two documents in one attempt")
        if envelope.sender not in self._founders:
            return ignore("the sender is not a known founder")
        if vote.view > self._attempt + MAX_VIEWS_JUMPED:
            return ignore("an attempt too far ahead")
        if not self._votes.has_room(envelope.sender, vote.view, self._attempt):
            return ignore("too many attempts of this peer are kept already")
        self._votes.add(envelope, self._attempt)
        self._latest = max(self._latest, vote.view)
        self._follow(envelope.sender, vote)
        self._try_conclude(vote.view)
        return ACCEPTED

    def on_timer(self, now_ms: int) -> None:
        """Begin the next attempt, with the current document, if this one has timed out.

        Signatures match only within an attempt, so this jumps to the latest one seen. A signer of
        another document is not followed earlier: by racing ahead it could leave the others no time.
        """
        if self._deadline is None or now_ms < self._deadline or self._certificate is not None:
            return
        self._attempt = max(View(self._attempt + 1), self._latest)
        self._sign(now_ms)

    def restore(self, records: list[WalRecord]) -> None:
        """Replay the write-ahead log, so that no attempt is signed twice across a restart."""
        for record in records:
            if record.height == GENESIS_HEIGHT:
                self._votes.add(record.own, self._attempt)
                self._attempt = View(max(self._attempt, record.own.message.view + 1))

    def _sign(self, now_ms: int) -> None:
        me = self._signer.peer
        if self._document is None or me not in self._founders:
            return
        self._deadline = now_ms + self._attempt_ms
        self._followed.clear()
        if self._votes.find(me, self._attempt, VoteStep.PRECOMMIT) is None:
            self._sign_document(self._document, self._founders)
        self._try_conclude(self._attempt)

    def _follow(self, founder: PeerId, vote: Vote) -> None:
        """Re-sign the current document in a later attempt in which another founder signed it."""
        if self._certificate is not None or self._attempt not in self._signed:
            return
        document, founders = self._signed[self._attempt]
        is_later = vote.view > self._attempt
        if is_later and vote.block_hash == document and founder not in self._followed:
            self._followed.add(founder)
            self._attempt = vote.view
            self._sign_document(document, founders)

    def _sign_document(self, document: BlockHash, founders: frozenset[PeerId]) -> None:
        vote = Vote(GENESIS_HEIGHT, self._attempt, VoteStep.PRECOMMIT, document)
        envelope = self._signer.seal(vote)
        self._effects.append(Persist(WalRecord(GENESIS_HEIGHT, envelope, ())))
        self._effects.append(Broadcast(envelope, is_repeat=False))
        self._votes.add(envelope, self._attempt)
        self._signed[self._attempt] = document, founders
        if len(self._signed) > _KEPT_ATTEMPTS:
            del self._signed[min(self._signed)]

    def _try_conclude(self, attempt: View) -> None:
        """Build the certificate if all founders signed our document in this or a past attempt."""
        if attempt not in self._signed or self._certificate is not None:
            return
        document, founders = self._signed[attempt]
        agreeing = self._votes.tally(attempt, VoteStep.PRECOMMIT).votes_for(document)
        signatures = [vote for vote in agreeing if vote.sender in founders]
        if len(signatures) == len(founders):
            self._certificate = build_certificate(signatures, len(founders))
            self._deadline = None


def find_genesis_certificate_fault(
    certificate: Certificate,
    document: BlockHash,
    signers: tuple[PeerId, ...],
    checker: SignatureChecker,
) -> str | None:
    """Return why a certificate is invalid for this genesis, or None if all `signers` signed."""
    if certificate.height != GENESIS_HEIGHT or certificate.block_hash != document:
        return "the certificate is of another genesis"
    return find_certificate_fault(certificate, Committee(signers, len(signers)), checker)


def find_needed_owner(config: RunConfig) -> PeerId | None:
    """Return the owner if genesis needs its signature, else None.

    In a run with authorities, the first of them creates the genesis alone.
    """
    owner = config.run.owner
    return PeerId(owner) if owner and not config.committee.authorities else None


def find_genesis_fault(head: LogHead, checker: SignatureChecker) -> str | None:
    """Return why a log's genesis is not certified, or None if all required peers signed it.

    A run with authorities needs no certificate: the configuration names them, and the blocks they
    decide commit to the genesis.
    """
    if head.config.committee.authorities:
        return None
    founders = tuple(founder.peer for founder in head.genesis.founders)
    fewest = head.config.members.init_min_members
    if len(founders) < fewest:
        return f"{len(founders)} founders, it takes {fewest} (members.init_min_members)"
    if head.founding is None:
        return "its founders have not signed the genesis"
    owner = find_needed_owner(head.config)
    if owner is not None and owner not in {
        signature.voter for signature in head.founding.signatures
    }:
        return f"the run's owner, {owner}, has not signed the genesis"
    signers = founders if owner is None else tuple({*founders, owner})
    return find_genesis_certificate_fault(
        head.founding, genesis_hash(head.genesis), signers, checker
    )
