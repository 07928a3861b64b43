"""The owner's orders, such as to pause, amend or rewind the run, or to ban or invite a peer."""

from dataclasses import replace

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator.audits import undo_work
from psyche_p2p.coordinator.full_model import drop_full_model
from psyche_p2p.coordinator.membership import ban, invite, with_applicants
from psyche_p2p.coordinator.rewinds import order_rewind
from psyche_p2p.coordinator.state.amendments import amend
from psyche_p2p.coordinator.state.payouts import mark_paid
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.require import require_phase
from psyche_p2p.coordinator.state.signed import Verify, require_signed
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
    # An order has an amendment exactly if it is an AMEND, and a payout exactly if it is a
    # MARK_PAID.
    is_amendment_wrong = (order.action is OwnerAction.AMEND) != (order.amendment is not None)
    is_payout_wrong = (order.action is OwnerAction.MARK_PAID) != (order.payout is not None)
    if is_amendment_wrong or is_payout_wrong:
        raise Rejected("an order lacks its amendment or payout, or has one that it does not need")
    if order.round is not None:
        return _rewind(state, order, order.round)
    match order.action, order.peer:
        case OwnerAction.PAUSE, None:
            return _pause(state)
        case OwnerAction.RESUME, None:
            return _resume(state)
        case OwnerAction.DROP_FULL_MODEL, None:
            return drop_full_model(state)
        case OwnerAction.BAN, str(peer):
            return ban(state, peer)
        case OwnerAction.INVITE, str(peer):
            return invite(state, peer)
        case OwnerAction.AMEND, None if order.amendment:
            return amend(state, order.amendment)
        case OwnerAction.MARK_PAID, None if order.payout:
            return mark_paid(state, order.payout)
        case _:
            raise Rejected("only a ban and an invitation name a peer, and a rewind names a round")


def _rewind(state: State, order: OwnerOrder, index: RoundIndex) -> State:
    """Execute an order that names a round: a rewind, or a ban that also undoes the peer's work."""
    first = state.rules.first_round
    last = state.closed_count - 1
    if not first <= index <= last:
        raise Rejected(f"round {index} is not closed", f"choose one from {first} to {last}")
    match order.action, order.peer:
        case OwnerAction.REWIND, None:
            return order_rewind(state, index)
        case OwnerAction.BAN, str(peer):
            account = state.find_account(peer)
            banned = state if account is not None and account.is_banned else ban(state, peer)
            return undo_work(banned, peer, index)
        case _:
            raise Rejected("only a rewind and a ban name a round")


def _pause(state: State) -> State:
    """Pause at once between epochs. During one, let it end first, so that its roots are agreed.

    Entrants are the applicants that were chosen for the epoch that is warming up. A pause cancels
    that epoch, so they become applicants again.
    """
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
    )
