"""How a run without authorities begins: everyone who is ready signs the same founding document.

There is no committee yet, so nothing less than all founders' signatures starts the run. A founder
signs at most one document an attempt and begins a new attempt only when the last one failed, or to
sign the same document where another founder has signed it: one liar that is always ahead would
else lure each of them into an attempt of its own. From the third on an attempt is among those who
signed the one before: whoever says that it is ready and signs nothing, or something else, holds the
others up twice and no longer.

In a run that has an owner, the owner signs as well. So no other peer founds it first, however many
keys or invitations it has, and what the owner signed settles who is left out.

Two sets of peers that never met may still found two runs of one configuration: these never merge by
themselves (docs/assumptions.md, "Agreement").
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
_PATIENCE = View(2)
"""Attempts among everyone that is ready, before those who do not sign are left out."""
_KEPT_ATTEMPTS = 8


class Founding:
    """One peer's part in founding a run: it offers the document it sees, and counts who agrees."""

    def __init__(self, signer: Signer, attempt_ms: int, owner: PeerId | None = None) -> None:
        """`owner`: whose signature it takes besides the founders' (`find_needed_owner`)."""
        self._signer = signer
        self._attempt_ms = attempt_ms
        self._owner = owner
        self._founders: frozenset[PeerId] = frozenset()
        """Who has to sign, the owner included."""
        self._document: BlockHash | None = None
        self._attempt = View(0)
        self._latest = View(0)
        """The latest attempt that anybody was heard in."""
        self._deadline: int | None = None
        self._votes = VoteBook()
        self._signed: dict[View, tuple[BlockHash, frozenset[PeerId]]] = {}
        """What we signed in our last attempts, and who has to."""
        self._followed: set[PeerId] = set()
        """Whom we went after since our last deadline: each once, or one could keep us signing."""
        self._effects: list[Effect] = []
        self._certificate: Certificate | None = None

    @property
    def certificate(self) -> Certificate | None:
        """Every founder's signature over the document, once they are all there."""
        return self._certificate

    def next_deadline(self) -> int | None:
        """When `on_timer` has something to do."""
        return self._deadline

    def take_effects(self) -> list[Effect]:
        """What to carry out now, in this order."""
        effects, self._effects = self._effects, []
        return effects

    def get_documents(self) -> frozenset[BlockHash]:
        """What we signed lately: everyone's signatures may still come together."""
        return frozenset(document for document, _ in self._signed.values())

    def get_signers(self) -> frozenset[PeerId]:
        """Who signed what most founders signed in this attempt: the next one can do with them.

        Nobody, while patience lasts or where no document has more than half of the founders, or the
        owner: peers that do not see each other yet must not part ways for that.
        """
        if self._attempt + 1 < _PATIENCE or self._attempt not in self._signed:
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
        """These peers are ready, and this is the genesis that names exactly them.

        While an attempt runs, a new view of who is ready waits for the next one.
        """
        self._document = document
        self._founders = founders if self._owner is None else founders | {self._owner}
        if self._deadline is None and self._certificate is None:
            self._sign(now_ms)

    def on_message(self, envelope: Envelope) -> Verdict:
        """A signature over somebody's genesis."""
        vote = envelope.message
        if not isinstance(vote, Vote) or vote.height != GENESIS_HEIGHT:
            return ignore("not about genesis")
        if vote.step is not VoteStep.PRECOMMIT or vote.block_hash is None:
            return reject("a genesis is signed, or it is not")
        known = self._votes.find(envelope.sender, vote.view, vote.step)
        if known is not None and known.message == vote:
            return ignore("known")
        if known is not None:
            return reject("signed two documents in one attempt")
        if envelope.sender not in self._founders:
            return ignore("not among those we see ready")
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
        """The attempt failed: sign what is seen now, in the next one.

        Attempts must be the same to meet, so it is at least the latest that others are in. Who
        signed something else is not followed before: one who hurries ahead would leave nobody time.
        """
        if self._deadline is None or now_ms < self._deadline or self._certificate is not None:
            return
        self._attempt = max(View(self._attempt + 1), self._latest)
        self._sign(now_ms)

    def restore(self, records: list[WalRecord]) -> None:
        """Never sign again in an attempt signed before a restart."""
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
        """Sign in a later attempt what we signed in ours, if another founder did."""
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
        """Whether everyone signed what we signed in this attempt, be it over for us or not."""
        if attempt not in self._signed or self._certificate is not None:
            return
        document, founders = self._signed[attempt]
        agreeing = self._votes.tally(attempt, VoteStep.PRECOMMIT).votes_for(document)
        signatures = [vote for vote in agreeing if vote.sender in founders]
        if len(signatures) == len(founders):
            self._certificate = build_certificate(signatures, len(founders))
            self._deadline = None


def find_founding_fault(
    certificate: Certificate,
    document: BlockHash,
    signers: tuple[PeerId, ...],
    checker: SignatureChecker,
) -> str | None:
    """Why this certificate does not found the run of this document; None if all of them signed."""
    if certificate.height != GENESIS_HEIGHT or certificate.block_hash != document:
        return "the certificate is of another genesis"
    return find_certificate_fault(certificate, Committee(signers, len(signers)), checker)


def find_needed_owner(config: RunConfig) -> PeerId | None:
    """The owner, if the run cannot be founded without it.

    Where the configuration names authorities, the first of them founds it alone.
    """
    owner = config.run.owner
    return PeerId(owner) if owner and not config.committee.authorities else None


def find_unfounded(head: LogHead, checker: SignatureChecker) -> str | None:
    """Why nobody founded what a log begins with; None if all who have to have signed it.

    Authorities are named in the configuration, and what they decide names the genesis.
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
    if owner is not None and owner not in {one.voter for one in head.founding.signatures}:
        return f"the run's owner, {owner}, has not signed the genesis"
    signers = founders if owner is None else tuple({*founders, owner})
    return find_founding_fault(head.founding, genesis_hash(head.genesis), signers, checker)
