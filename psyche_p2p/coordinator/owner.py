"""Orders of the run's owner: pause, resume, ban, invite, amend, and mark a payout as paid."""

from __future__ import annotations

from dataclasses import replace

from psyche_p2p.coordinator.credit.payouts import mark_paid
from psyche_p2p.coordinator.membership import ban, forfeit, invite, list_keys, with_applicants
from psyche_p2p.coordinator.rollbacks import order_rollback
from psyche_p2p.coordinator.state.amendments import amend
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.require import require_phase
from psyche_p2p.coordinator.state.signed import Verify, require_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import PeerId
from psyche_p2p.wire.commands import OwnerCommand
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder, Phase


def apply_owner_command(state: State, command: OwnerCommand, verify: Verify) -> State:
    """Execute a signed order of the owner, unless its nonce shows a replay."""
    owner = state.rules.owner
    if owner is None:
        raise Rejected("this run has no owner (run.owner)")
    if command.order.nonce <= state.owner_nonce:
        raise Rejected("an order that is not newer than the owner's last", "give it anew")
    require_signed(verify, state.genesis, owner, command.order, command.signature)
    noted = replace(state, owner_nonce=command.order.nonce)
    return _execute(noted, command.order)


def _execute(state: State, order: OwnerOrder) -> State:
    needs = order.action is OwnerAction.AMEND, order.action is OwnerAction.MARK_PAID
    if needs != (order.amendment is not None, order.payout is not None):
        raise Rejected("an order lacks its amendment or payout, or has one that it does not need")
    match order.action, order.peer:
        case OwnerAction.PAUSE, None:
            return _pause(state)
        case OwnerAction.RESUME, None:
            return _resume(state)
        case OwnerAction.BAN, str(peer):
            return ban(state, peer)
        case OwnerAction.BAN_AND_ROLL_BACK, str(peer):
            return _ban_and_roll_back(state, peer)
        case OwnerAction.INVITE, str(peer):
            return invite(state, peer)
        case OwnerAction.AMEND, None if order.amendment:
            return amend(state, order.amendment)
        case OwnerAction.MARK_PAID, None if order.payout:
            return mark_paid(state, order.payout)
        case _:
            raise Rejected("ban and invite orders must name a peer, others must not")


def _ban_and_roll_back(state: State, peer: PeerId) -> State:
    """Take a peer's work back. A delegate's was credited to its member, who forfeits for it."""
    account = state.find_account(peer)
    banned = state if account is not None and account.is_banned else ban(state, peer)
    if (member := banned.find_account(state.principal_of(peer))) is not None:
        banned = forfeit(banned, member)
    return order_rollback(banned, list_keys(state, peer))


def _pause(state: State) -> State:
    match state.phase:
        case Phase.WAITING_FOR_MEMBERS | Phase.WARMUP:
            return replace(
                state,
                phase=Phase.PAUSED,
                phase_since_ms=state.time_ms,
                entrants=(),
                applicants=with_applicants(state.applicants, state.entrants),
            )
        case Phase.TRAIN | Phase.COOLDOWN if not state.is_pause_pending:
            return replace(state, is_pause_pending=True)
        case _:
            raise Rejected("the run is finished, paused, or about to be paused")


def _resume(state: State) -> State:
    if state.is_pause_pending:
        return replace(state, is_pause_pending=False)
    require_phase(state, Phase.PAUSED)
    return replace(
        state,
        phase=Phase.WAITING_FOR_MEMBERS,
        phase_since_ms=state.time_ms,
        cold_since_round=state.next_round,
    )
