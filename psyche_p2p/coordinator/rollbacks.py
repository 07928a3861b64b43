"""Rollbacks: which past updates leave the weights (docs/reference/protocol.md, "Rollback").

A conviction queues the peer's rounds since its last clean audit. They are taken back newest first,
a few with each closed round. Like new updates, old ones count only once a quorum holds them, so the
log never orders what a peer could not compute. The other rounds stay, and the log names them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import islice

from psyche_p2p.coordinator.state.committee import select_committee
from psyche_p2p.coordinator.state.quorum import compute_quorum
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.require import require_rising
from psyche_p2p.coordinator.state.signed import Signed, Verify, require_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import PeerId, RoundIndex
from psyche_p2p.wire.commands import ConfirmRollback, PeerSignature
from psyche_p2p.wire.messages import Phase, RollbackStep
from psyche_p2p.wire.records import Account, ClosedRound, Rollback

STEP_ROUNDS = 8
"""Past rounds taken back with one round. Each is aggregated again, which all trainers wait for."""


def mark_audited(state: State, peer: PeerId, end_round: int) -> State:
    """Record a clean audit of the rounds before `end_round`; an open audit's rounds stay liable."""
    account = state.find_account(peer)
    end = min([end_round, *(audit.first_round for audit in state.audits if audit.peer == peer)])
    if account is None or end <= account.unaudited_round:
        return state
    audited = replace(account, unaudited_round=RoundIndex(end))
    return replace(state, accounts=state.accounts.updated({peer: audited}))


def find_audited_round(state: State) -> RoundIndex:
    """Return the round before which all work precedes a clean audit or was rolled back."""
    liable = [account.unaudited_round for account in state.accounts if _is_liable(account)]
    queued = [rollback.first_round for rollback in state.rollbacks]
    queued += [step.first_round for step in state.rollback_steps]
    return min([state.closed_count, *liable, *queued, *_list_unreverted(state)])


def _list_unreverted(state: State, steps: Iterable[RollbackStep] = ()) -> Iterator[RoundIndex]:
    """Yield the first round that each step, and all earlier steps together, left in the weights."""
    if state.unreverted_round is not None:
        yield state.unreverted_round
    for step in steps:
        rounds = map(RoundIndex, range(step.first_round, step.end_round))
        yield from islice((index for index in rounds if index not in step.held), 1)


def order_rollback(state: State, peers: Iterable[PeerId]) -> State:
    """Queue these keys' rounds since their last clean audits.

    A key that may still train also loses the rest of its optimizer window: its residual carries the
    work that is taken back, and that window is not audited again.
    """
    window_end = RoundIndex(
        state.next_round + -state.next_round % state.rules.audit_interval_rounds
    )
    busy = {slot.trainer for opened in state.open_rounds for slot in opened.slots}
    if state.open_rounds:
        busy.update(member.peer for member in state.active_members)
    for account in filter(None, map(state.find_account, peers)):
        spans = [(account.unaudited_round, account.worked_round)]
        if account.peer in busy and not account.is_banned:
            done = max(account.unaudited_round, account.worked_round, state.closed_count)
            spans.append((done, window_end))
        for first, end in spans:
            if first < end:
                rollback = Rollback(account.peer, first, end, max(end, state.closed_count))
                accounts = {account.peer: replace(account, unaudited_round=end)}
                queue = (*state.rollbacks, rollback)
                state = replace(state, accounts=state.accounts.updated(accounts), rollbacks=queue)
    return state


def _is_liable(account: Account) -> bool:
    return account.unaudited_round < account.worked_round


def _with_work(account: Account, index: RoundIndex) -> Account:
    first = account.unaudited_round if _is_liable(account) else max(account.unaudited_round, index)
    return replace(account, unaudited_round=first, worked_round=RoundIndex(index + 1))


def find_oldest_needed(state: State) -> RoundIndex:
    """Return the first round whose updates a present or future rollback may need."""
    queued = [_find_reach(state, rollback) for rollback in state.rollbacks]
    confirmed = [index for step in state.rollback_steps for index in step.held]
    usual = max(0, state.closed_count - state.rules.rollback_rounds)
    return RoundIndex(min([usual, *queued, *confirmed]))


def _find_reach(state: State, rollback: Rollback) -> int:
    return max(rollback.first_round, rollback.ordered_round - state.rules.rollback_rounds)


def find_next_step(state: State) -> RollbackStep | None:
    """Return the step that the committee is to confirm next, with no round held yet."""
    for rollback in state.rollbacks:
        first = RoundIndex(max(_find_reach(state, rollback), rollback.end_round - STEP_ROUNDS))
        if first < rollback.end_round <= state.closed_count:
            return RollbackStep(rollback.peer, first, rollback.end_round, ())
    return None


def is_next_step(state: State, step: RollbackStep) -> bool:
    """Return True for a well-formed statement about the next step, whichever rounds it holds."""
    if replace(step, held=()) != find_next_step(state):
        return False
    return list(step.held) == [i for i in range(step.first_round, step.end_round) if i in step.held]


def select_confirmers(state: State) -> tuple[PeerId, ...]:
    """Return the committee that confirms a step; empty if no round is open.

    It is drawn by the head round's seed. The state's own changes with the block that confirms.
    """
    head = state.head_round
    return () if head is None else select_committee(state.rules, state.voters, head.seed)


def make_confirmations(state: State, statements: Iterable[Signed]) -> list[ConfirmRollback]:
    """Return the command for the step that a quorum has signed, if one may be confirmed now."""
    if not _may_confirm(state):
        return []
    committee, signers = (
        select_confirmers(state),
        defaultdict[RollbackStep, list[PeerSignature]](list),
    )
    for signed in sorted(statements, key=lambda signed: signed.sender):
        if signed.sender in committee:
            signers[signed.message].append(PeerSignature(signed.sender, signed.signature))
    quorum = compute_quorum(len(committee))
    return [
        ConfirmRollback(step, tuple(signatures[:quorum]))
        for step, signatures in signers.items()
        if len(signatures) >= quorum
    ]


def _may_confirm(state: State) -> bool:
    return state.phase is Phase.TRAIN and bool(state.rollbacks) and not state.rollback_steps


def apply_confirm_rollback(state: State, command: ConfirmRollback, verify: Verify) -> State:
    """Attach a step to the head round, on a quorum's word about which of its rounds they hold."""
    step, committee = command.step, select_confirmers(state)
    if not _may_confirm(state) or not is_next_step(state, step):
        raise Rejected("this is not the next step of a rollback")
    signers = [signer.peer for signer in command.signatures]
    require_rising(signers, "witnesses")
    if not set(signers) <= set(committee) or len(signers) < compute_quorum(len(committee)):
        raise Rejected("the step of a rollback needs a quorum of the committee, and no others")
    for signer in command.signatures:
        require_signed(verify, state.genesis, signer.peer, step, signer.signature)
    shortened = (
        replace(rollback, end_round=step.first_round)
        if (rollback.peer, rollback.end_round) == (step.peer, step.end_round)
        else rollback
        for rollback in state.rollbacks
    )
    queue = tuple(rollback for rollback in shortened if rollback.first_round < rollback.end_round)
    return replace(state, rollbacks=queue, rollback_steps=(step,))


def note_work(state: State, closed: ClosedRound) -> State:
    """Make the trainers of a round's accepted updates liable for them."""
    accounts = filter(None, (state.find_account(blob.trainer) for blob in closed.accepted))
    worked = {account.peer: _with_work(account, closed.round) for account in accounts}
    return replace(state, accounts=state.accounts.updated(worked))


def settle_rollbacks(state: State) -> State:
    """Record the step of the round just closed, and what is given up.

    A rollback is given up once its rest is out of reach, or after `rollback_rounds` rounds. That
    bounds the updates that peers keep, and the rounds by which a run is prolonged.
    """
    *earlier, closed = state.closed_rounds
    steps, queue = list(state.rollback_steps), []
    for rollback in state.rollbacks:
        is_expired = state.closed_count >= rollback.ordered_round + state.rules.rollback_rounds
        if is_expired or _find_reach(state, rollback) >= rollback.end_round:
            steps.append(RollbackStep(rollback.peer, rollback.first_round, rollback.end_round, ()))
        else:
            queue.append(rollback)
    return replace(
        state,
        closed_rounds=(*earlier, replace(closed, rollback_steps=tuple(steps))),
        rollbacks=tuple(queue),
        rollback_steps=(),
        unreverted_round=min(_list_unreverted(state, steps), default=None),
    )
