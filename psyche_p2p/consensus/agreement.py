"""The Tendermint-style consensus core, without IO, clock or entropy.

The driver feeds in messages, timer events and the signal that a block is due, and performs the
effects in order. The algorithm, and the line numbers cited here, are those of arXiv 1807.04938. The
additions (blocks on demand, view skipping, memory bounds) are described in
docs/reference/protocol.md and docs/reference/peer-policy.md. Messages are sent once: the driver's
anti-entropy repairs any loss.

A *view* is the paper's round. The *valid block* is its validValue: the latest block for which this
peer saw a quorum of prevotes. That block's *proof* is its proposal with those prevotes.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from psyche_p2p.common.ids import BlockHash, Height, PeerId, View
from psyche_p2p.consensus import rules
from psyche_p2p.consensus.application import Application
from psyche_p2p.consensus.certificates import build_certificate, find_decided_fault
from psyche_p2p.consensus.effects import (
    ACCEPTED,
    Broadcast,
    Decided,
    Effect,
    EvidenceFound,
    FellBehind,
    Halted,
    Persist,
    Validation,
    WalRecord,
    ignore,
    reject,
)
from psyche_p2p.consensus.height import (
    MAX_PROPOSAL_VIEWS_AHEAD,
    MAX_VIEWS_JUMPED,
    EarlyMessages,
    HeightState,
    HeldProposal,
    ViewStep,
)
from psyche_p2p.consensus.signing import SignatureChecker, Signer
from psyche_p2p.consensus.timeouts import Timeouts, TimerKind
from psyche_p2p.consensus.wal import WalState
from psyche_p2p.wire import DecidedBlock, Envelope, Proposal, Vote, VoteStep
from psyche_p2p.wire.envelope import Outcome


class ConsensusCore:
    """One peer's consensus state machine, which decides one height after another."""

    def __init__(
        self,
        app: Application,
        signer: Signer,
        checker: SignatureChecker,
        timeouts: Timeouts,
        wal_state: WalState,
    ) -> None:
        self._app = app
        self._signer = signer
        self._checker = checker
        self._timeouts = timeouts
        self._wal_state = wal_state
        self._later_records: list[WalRecord] = []
        """WAL records above the current height, if the block log has lost blocks."""
        self._effects: list[Effect] = []
        self._early = EarlyMessages()
        self._hinted: set[PeerId] = set()
        """The peers that were asked for missing blocks at this height."""
        self._is_halted = False
        self._state = HeightState(app.height, app.committee())

    @property
    def state(self) -> HeightState:
        """The state of the height being decided; callers must not modify it."""
        return self._state

    @property
    def is_voting(self) -> bool:
        """True if this peer is on the committee, not halted, and its WAL state lets it vote."""
        is_voter = self._signer.peer in self._state.committee.voters
        return is_voter and not self._is_halted and self._wal_state.may_vote_at(self._state.height)

    def next_deadline(self) -> int | None:
        """Return the time at which `on_timer` must next be called."""
        deadlines = self._state.deadlines
        return min(deadlines.values()) if deadlines else None

    @property
    def has_effects(self) -> bool:
        return bool(self._effects)

    def take_effects(self) -> list[Effect]:
        """Return and clear the pending effects, to be performed in order."""
        effects = self._effects
        self._effects = []
        return effects

    def on_message(self, envelope: Envelope, now_ms: int) -> Validation:
        """Handle a proposal or vote whose envelope signature is already verified."""
        message = envelope.message
        if not isinstance(message, (Vote, Proposal)):
            return reject("not a consensus message")
        if message.height != self._state.height:
            return self._handle_other_height(envelope)
        if message.view > self._state.view + MAX_VIEWS_JUMPED:
            return ignore("a view too far ahead")
        validation = take_in(self._state, envelope, self._app)
        if validation.evidence is not None:
            self._effects.append(validation.evidence)
        if validation.outcome is Outcome.ACCEPT and is_turning_point(self._state, message):
            self._advance(now_ms)
        return validation

    def on_due(self, now_ms: int) -> None:
        """Start the height because a block is due: propose it, or await it with a timeout."""
        self._activate(now_ms)
        self._advance(now_ms)

    def on_timer(self, now_ms: int) -> None:
        """Handle every deadline that has passed."""
        state = self._state
        for kind in TimerKind:
            deadline = state.deadlines.get(kind)
            # An earlier timeout may have decided the height, which voids its other deadlines.
            if self._state is state and deadline is not None and deadline <= now_ms:
                del state.deadlines[kind]
                self._on_timeout(kind, now_ms)
                self._advance(now_ms)

    def on_decided(self, decided: DecidedBlock, now_ms: int) -> Validation:
        """Apply a decided block on its certificate alone, without having seen the votes."""
        if decided.block.height < self._state.height:
            return ignore("already decided")
        if decided.block.height > self._state.height:
            return ignore("a gap before this block")
        fault = find_decided_fault(decided, self._app, self._checker)
        if fault is not None:
            return reject(fault)
        self._commit(decided, now_ms)
        return ACCEPTED

    def on_peer_height(self, peer: PeerId, height: Height) -> None:
        """Record the height that a member reported over its own authenticated channel."""
        self._wal_state.record_height(peer, height)
        self._wal_state.settle(self._state.height, self._state.committee)

    def restore(self, records: Sequence[WalRecord], now_ms: int) -> None:
        """Replay the write-ahead log after a restart, so that this peer cannot equivocate."""
        self._later_records = [record for record in records if record.height > self._state.height]
        if restore_statements(self._state, records, self._app):
            # The crash may have come before they were sent, and it has emptied the statement pool.
            restored = {
                envelope.id: envelope
                for record in records
                if record.height == self._state.height
                for envelope in (*record.reasons, record.own)
            }
            self._rebroadcast(restored.values())
            self._activate(now_ms)
            self._advance(now_ms)

    def _handle_other_height(self, envelope: Envelope) -> Validation:
        height = envelope.message.height
        if height < self._state.height:
            return ignore("a height already decided")
        if not self._app.is_member(envelope.sender):
            return ignore("a later height, from a non-member")
        self._hint(envelope.sender, height)
        if height == self._state.height + 1 and self._early.keep(envelope):
            return ignore("the next height: kept for later")
        return ignore("a later height")

    # The algorithm

    def _advance(self, now_ms: int) -> None:
        """Apply rules until none applies.

        Each `_try_` method performs its rule if it can, and returns True if it did.
        """
        while not self._is_halted and (
            self._try_decide(now_ms)
            or self._try_skip_view(now_ms)
            or self._try_prevote(now_ms)
            or self._try_lock()
            or self._try_precommit_nil()
            or self._try_give_up_view(now_ms)
        ):
            pass
        self._start_vote_timers(now_ms)

    def _try_decide(self, now_ms: int) -> bool:
        """Line 49: decide a block that a quorum precommitted, if this peer has it."""
        state = self._state
        if state.decidable is None:
            return False
        view, block_hash = state.decidable
        held = state.find_block(block_hash)
        precommits = state.votes.tally(view, VoteStep.PRECOMMIT).votes_for(block_hash)
        if len(precommits) < state.committee.quorum:  # a Byzantine voter's vote was evicted
            state.decidable = None
            return False
        if held is None:
            self._hint(precommits[-1].sender, Height(state.height + 1))
            return False
        fault = rules.get_block_fault(state, held, self._app)
        if fault is not None:
            self._is_halted = True
            self._effects.append(Halted(state.height, f"a quorum decided a block that {fault}"))
            return False
        certificate = build_certificate(precommits, state.committee.quorum)
        self._commit(DecidedBlock(held.block, certificate), now_ms)
        return True

    def _try_skip_view(self, now_ms: int) -> bool:
        """Line 55: skip to a later view that f + 1 peers have reached."""
        state = self._state
        reached = state.votes.view_reached_by(state.committee.weak_quorum)
        if reached is None or reached <= state.view:
            if not state.is_active and reached is not None:
                self._activate(now_ms)
            return False
        self._enter_view(reached, now_ms)
        return True

    def _try_prevote(self, now_ms: int) -> bool:
        """Lines 22 and 28: prevote on this view's proposal."""
        state = self._state
        held = state.proposals.get(state.view)
        if state.step is not ViewStep.PROPOSE or held is None:
            return False
        if not rules.is_proof_complete(state, held) or not self._is_timely(held, now_ms):
            return False
        fault = rules.get_block_fault(state, held, self._app)
        is_acceptable = fault is None and rules.is_lock_satisfied(state, held)
        self._cast(VoteStep.PREVOTE, held.block_hash if is_acceptable else None)
        self._activate(now_ms)
        return True

    def _is_timely(self, held: HeldProposal, now_ms: int) -> bool:
        """Return True if a block's time is plausible, f + 1 prevoted it, or it is re-proposed."""
        state = self._state
        # Of f + 1 prevoters one is honest, so a peer whose own clock is off can follow them.
        prevotes = state.votes.tally(state.view, VoteStep.PREVOTE)
        if prevotes.count(held.block_hash) >= state.committee.weak_quorum:
            return True
        # A re-proposed block keeps its first time, and a quorum has found that plausible.
        is_repeated = held.proposal.valid_view is not None
        return is_repeated or self._app.find_untimely(held.block, now_ms) is None

    def _try_lock(self) -> bool:
        """Line 36: lock and precommit this view's proposal once a quorum has prevoted it."""
        state = self._state
        held = state.proposals.get(state.view)
        if held is None or state.step is ViewStep.PROPOSE or state.valid_view == state.view:
            return False
        if not state.has_quorum(state.view, VoteStep.PREVOTE, held.block_hash):
            return False
        if rules.get_block_fault(state, held, self._app) is not None:
            return False
        # A peer that has precommitted nil already does not lock, but would re-propose the block.
        state.valid_view = state.view
        state.valid = held
        if state.step is ViewStep.PREVOTE:
            rules.lock(state, held.block_hash)
            self._cast(VoteStep.PRECOMMIT, held.block_hash)
        return True

    def _try_precommit_nil(self) -> bool:
        """Line 44: precommit nil once a quorum has prevoted nil."""
        state = self._state
        if state.step is not ViewStep.PREVOTE:
            return False
        if not state.has_quorum(state.view, VoteStep.PREVOTE, None):
            return False
        self._cast(VoteStep.PRECOMMIT, None)
        return True

    def _try_give_up_view(self, now_ms: int) -> bool:
        """Enter the next view at once if a quorum precommitted nil.

        So an invalid proposal costs three messages instead of a timeout. A peer with a valid block
        rebroadcasts its proof at once, because the next proposers must re-propose it.
        """
        state = self._state
        if not state.has_quorum(state.view, VoteStep.PRECOMMIT, None):
            return False
        if state.valid_view == state.view:
            self._relay_proof()
        self._enter_view(View(state.view + 1), now_ms)
        return True

    def _start_vote_timers(self, now_ms: int) -> None:
        """Lines 34 and 47: start a timeout once a quorum has voted without agreeing."""
        state = self._state
        if state.step is ViewStep.PREVOTE and state.has_any_quorum(state.view, VoteStep.PREVOTE):
            self._start_timer(TimerKind.PREVOTE, now_ms)
        if TimerKind.PRECOMMIT in state.deadlines:
            return
        if state.has_any_quorum(state.view, VoteStep.PRECOMMIT) and self.is_voting:
            self._start_timer(TimerKind.PRECOMMIT, now_ms)
            self._start_timer(TimerKind.PROOF, now_ms)

    def _on_timeout(self, kind: TimerKind, now_ms: int) -> None:
        """Lines 57 to 67: handle a timeout."""
        state = self._state
        if kind is TimerKind.PROPOSE and state.step is ViewStep.PROPOSE:
            self._cast(VoteStep.PREVOTE, None)
        elif kind is TimerKind.PREVOTE and state.step is ViewStep.PREVOTE:
            self._cast(VoteStep.PRECOMMIT, None)
        elif kind is TimerKind.PROOF and state.valid_view == state.view:
            self._relay_proof()
        elif kind is TimerKind.PRECOMMIT:
            self._enter_view(View(state.view + 1), now_ms)

    def _activate(self, now_ms: int) -> None:
        if not self._state.is_active:
            self._state.is_active = True
            self._begin_view(now_ms)

    def _enter_view(self, view: View, now_ms: int) -> None:
        """Vote nil in the steps of the previous view that this peer has missed, and move on.

        This peer may have advanced on Byzantine votes that no other peer will ever see. Those that
        stay behind then need the vote of every honest peer to end their view.
        """
        state = self._state
        state.view = View(view - 1)
        for step in VoteStep:
            self._cast(step, None)
        state.view = view
        state.step = ViewStep.PROPOSE
        state.is_active = True
        state.deadlines.clear()
        self._begin_view(now_ms)

    def _begin_view(self, now_ms: int) -> None:
        state = self._state
        if state.step is ViewStep.PROPOSE:
            if self._app.proposer(state.view) == self._signer.peer:
                self._propose(now_ms)
            self._start_timer(TimerKind.PROPOSE, now_ms)

    def _start_timer(self, kind: TimerKind, now_ms: int) -> None:
        state = self._state
        if kind not in state.deadlines and self.is_voting:
            wait_ms = self._timeouts.duration_ms(kind, state.view, state.committee.audience)
            state.deadlines[kind] = now_ms + wait_ms

    # Outgoing messages

    def _propose(self, now_ms: int) -> None:
        """Line 14: re-propose the valid block if there is one, or build a new one."""
        state = self._state
        if not self.is_voting or state.view in state.proposals:
            return
        proof = state.list_proof()
        block = state.valid.block if state.valid else self._app.build_block(state.view, now_ms)
        if block is None:
            return
        proposal = Proposal(state.height, state.view, state.valid_view, block)
        state.hold_proposal(self._sign_and_broadcast(proposal, proof))
        self._rebroadcast(proof[1:])  # only the prevotes: our proposal replaces the earlier one

    def _cast(self, step: VoteStep, block_hash: BlockHash | None) -> None:
        """Vote once in this view and step; a non-voter only advances its step."""
        state = self._state
        state.step = ViewStep.PREVOTE if step is VoteStep.PREVOTE else ViewStep.PRECOMMIT
        if not self.is_voting or state.votes.find(self._signer.peer, state.view, step):
            return
        # The WAL gets the block and its prevotes with the lock, so a restart can restore both.
        is_lock = step is VoteStep.PRECOMMIT and block_hash is not None
        reasons = state.list_proof() if is_lock else ()
        vote = Vote(state.height, state.view, step, block_hash)
        take_vote(state, self._sign_and_broadcast(vote, reasons), vote)

    def _sign_and_broadcast(
        self, message: Proposal | Vote, reasons: tuple[Envelope, ...]
    ) -> Envelope:
        envelope = self._signer.seal(message)
        self._effects.append(Persist(WalRecord(self._state.height, envelope, reasons)))
        self._effects.append(Broadcast(envelope, is_repeat=False))
        return envelope

    def _rebroadcast(self, envelopes: Iterable[Envelope]) -> None:
        self._effects += [Broadcast(envelope, is_repeat=True) for envelope in envelopes]

    def _relay_proof(self) -> None:
        """Spread the valid block's proof, of which this peer may be the only honest holder.

        That happens once in a failed view, so every voter of a run of up to 19 can afford it.
        """
        state = self._state
        me = self._signer.peer
        is_our_turn = state.committee.is_relay(me, state.view, int(state.committee.time_scale**2))
        self._rebroadcast(each for each in state.list_proof() if is_our_turn or each.sender == me)

    def _hint(self, peer: PeerId, height: Height) -> None:
        """Ask a peer for the missing blocks, at most once per peer and height."""
        if peer not in self._hinted:
            self._hinted.add(peer)
            self._effects.append(FellBehind(peer, height))

    # Advancing the height

    def _commit(self, decided: DecidedBlock, now_ms: int) -> None:
        """Apply a decided block, and begin the next height with the messages that came early."""
        self._effects.append(Decided(decided))
        self._app.apply_block(decided.block)
        self._hinted.clear()
        self._state = HeightState(self._app.height, self._app.committee())
        self._wal_state.settle(self._state.height, self._state.committee)
        early = self._early.take_all()
        self.restore(self._later_records, now_ms)  # before any message can cause a vote
        for envelope in early:
            self.on_message(envelope, now_ms)


# Validation of messages for the current height: cheapest checks first, and nothing is stored
# until all have passed, so a rejected message leaves no trace.


def take_in(state: HeightState, envelope: Envelope, app: Application) -> Validation:
    """Validate a proposal or vote of this height, and store it if it is useful."""
    if envelope.sender not in state.committee.voters:
        return reject("the sender is not in this height's committee")
    message: Vote | Proposal = envelope.message
    if isinstance(message, Vote):
        return take_vote(state, envelope, message)
    return _take_proposal(state, envelope, message, app)


def take_vote(state: HeightState, envelope: Envelope, vote: Vote) -> Validation:
    """Tally a committee member's vote, once per value.

    A *value* is a block's hash, or nil. A voter's second value is evidence of equivocation. It is
    still tallied if a quorum may back it: if it is nil, or for a block that is known here or
    arrives later.
    """
    tally = state.votes.tally(vote.view, vote.step)
    if tally.has_counted(envelope.sender, vote.block_hash):
        return ignore("known")
    known = tally.voters.get(envelope.sender)
    validation = ACCEPTED if known is None else _accuse(state, known, envelope)
    is_plausible = vote.block_hash is None or state.find_block(vote.block_hash) is not None
    if known is not None and not is_plausible:
        state.keep_unplaced(envelope)
        return validation
    if not state.votes.has_room(envelope.sender, vote.view, state.view):
        return ignore("too many views of this voter are kept already")
    _count(state, envelope, vote)
    return ACCEPTED if validation.evidence is None else replace(validation, outcome=Outcome.ACCEPT)


def _count(state: HeightState, envelope: Envelope, vote: Vote) -> None:
    tally = state.votes.add(envelope, state.view)
    is_decided = tally.count(vote.block_hash) >= state.committee.quorum
    if vote.step is VoteStep.PRECOMMIT and vote.block_hash is not None and is_decided:
        state.decidable = (vote.view, vote.block_hash)


def is_turning_point(state: HeightState, message: Vote | Proposal) -> bool:
    """Return True if a message just accepted may have enabled a rule; most votes cannot."""
    if isinstance(message, Proposal) or not state.is_active or message.view > state.view:
        return True
    # A prevote can complete a re-proposal's proof, or the f + 1 that make a block timely.
    if state.step is ViewStep.PROPOSE and message.step is VoteStep.PREVOTE:
        return True
    return state.has_any_quorum(message.view, message.step)


def _take_proposal(
    state: HeightState, envelope: Envelope, proposal: Proposal, app: Application
) -> Validation:
    if proposal.view > state.view + MAX_PROPOSAL_VIEWS_AHEAD:
        return ignore("a view too far ahead")
    fault = rules.find_proposal_fault(proposal, envelope.sender, app)
    if fault is not None:
        return reject(fault)
    known = state.proposals.get(proposal.view)
    if known is not None:
        is_same = known.proposal == proposal
        return ignore("known") if is_same else _accuse(state, known.envelope, envelope)
    held = state.hold_proposal(envelope)
    for waiting in state.take_unplaced(held.block_hash):
        take_vote(state, waiting, waiting.message)
    return ACCEPTED


def _accuse(state: HeightState, known: Envelope, envelope: Envelope) -> Validation:
    """Reject an equivocation, with evidence the first time per peer and height."""
    reason = "contradicts an earlier statement of the same peer"
    if envelope.sender in state.accused:
        return reject(reason)
    state.accused.add(envelope.sender)
    return reject(reason, EvidenceFound(envelope.sender, known, envelope))


# Crash recovery: restore view, step and lock from the write-ahead log.


def restore_statements(state: HeightState, records: Sequence[WalRecord], app: Application) -> bool:
    """Replay this height's WAL records into a fresh state. Return True if there were any."""
    relevant = [record for record in records if record.height == state.height]
    for record in relevant:
        view = record.own.message.view
        if view > state.view:  # first, or our own proposal may be dropped as too far ahead
            state.view = view
            state.step = ViewStep.PROPOSE
        for envelope in (*record.reasons, record.own):
            take_in(state, envelope, app)
        _restore_step_and_lock(state, record.own)
    return bool(relevant)


def _restore_step_and_lock(state: HeightState, own: Envelope) -> None:
    message = own.message
    if not isinstance(message, Vote):
        return
    state.step = ViewStep.PREVOTE if message.step is VoteStep.PREVOTE else ViewStep.PRECOMMIT
    if message.step is VoteStep.PRECOMMIT and message.block_hash is not None:
        rules.lock(state, message.block_hash)
        state.valid = state.find_block(message.block_hash)
        state.valid_view = state.view if state.valid is not None else None
