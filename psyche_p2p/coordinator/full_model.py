"""A run with tiers waits for its full model (docs/reference/protocol.md, "The full model").

Narrower peers cannot rebuild the full model. If they trained on without it, they would evict the
updates that it needs to catch up. So the state names the *holders of the full model*: the peers
that train tier 0 and have had such work accepted. Until then a peer's tier is only a claim.

Once no holder is an active member, the epoch ends, and its cooldown lasts until one enters again.
The wait also ends if the owner drops the full model, or if its last holder is ejected. The
widest tier that still has such a holder then counts as the full model (`State.full_tier`).
"""

from dataclasses import replace

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId, Tier
from psyche_p2p.coordinator.membership import remove_peer
from psyche_p2p.coordinator.state.replicated import UNHELD, State, count_roots
from psyche_p2p.coordinator.state.require import require_dispensable
from psyche_p2p.wire.messages import Phase
from psyche_p2p.wire.records import MemberStatus


def note_full_holders(state: State) -> State:
    """Update `full_holders` after a command: the active holders, or else the last ones."""
    if not state.rules.max_tier:  # every trainer has the full model
        return state
    if state.full_tier > 0:  # the holder of a dropped tier may be back
        state = replace(state, full_tier=min(state.full_tier, _find_widest_held(state)))
    if state.full_tier == state.rules.max_tier:
        return state
    active = tuple(member.peer for member in state.active_members if state.is_full_holder(member))
    holders = active or tuple(peer for peer in state.full_holders if not _is_banned(state, peer))
    if holders == state.full_holders:
        return state
    return replace(state, full_holders=holders) if holders else _stop_waiting(state)


def drop_full_model(state: State) -> State:
    """Let the other peers continue without the holders of the full model, on the owner's order.

    A holder that has crashed outside a round is still an active member, because only rounds show
    silence. So the holders are removed as if they had withdrawn, and may join again.
    """
    is_training_it = state.phase is Phase.TRAIN and not state.awaits_full_model
    if not state.full_holders or is_training_it or state.phase is Phase.FINISHED:
        raise Rejected("the run is not waiting for a holder of the full model")
    for peer in state.full_holders:
        require_dispensable(state, peer)
        state = remove_peer(state, peer, MemberStatus.WITHDRAWN)
    # Only this order lets students train without a teacher. After an ejection they still fail.
    if state.rules.has_teachers:
        state = replace(state, has_distillation_ended=True)
    return _stop_waiting(state)


def _stop_waiting(state: State) -> State:
    """Pass the full model's place on to the widest tier that an active holder has.

    Between epochs, also forget the roots that no remaining member can compute, or the next epoch
    would end at once. Within an epoch, CloseEpoch does that.
    """
    roots = state.param_roots
    if state.phase in (Phase.WAITING_FOR_MEMBERS, Phase.WARMUP, Phase.PAUSED):
        counts = [count_roots(state.rules, member.join) for member in state.active_members]
        held = max([1, *counts])
        roots = roots[:held] + (UNHELD,) * (len(roots) - held)
    narrowed = replace(
        state, full_tier=_find_widest_held(state), full_holders=(), param_roots=roots
    )
    return note_full_holders(narrowed)


def _find_widest_held(state: State) -> Tier:
    tiers = map(state.find_held_tier, state.active_members)
    return min((tier for tier in tiers if tier is not None), default=state.rules.max_tier)


def _is_banned(state: State, peer: PeerId) -> bool:
    account = state.find_account(peer)
    return account is not None and account.is_banned
