"""A run with tiers waits for its full model (docs/reference/protocol.md, "The full model").

Narrower peers cannot rebuild the full model. If they trained on without it, they would evict the
updates that it needs to catch up. So the state names the *holders of the full model*: the invited
peers that train tier 0 and have had such work accepted. An uninvited peer's tier is only a claim,
and such a peer must not be able to stop the run by leaving.

Once no holder is an active member, the epoch ends, and its cooldown lasts until one enters again.
The wait also ends if the owner drops the full model, or if its last holder is ejected.
"""

from __future__ import annotations

from dataclasses import replace

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.membership import remove_peer
from psyche_p2p.coordinator.state.replicated import UNHELD, State, count_roots
from psyche_p2p.coordinator.state.require import require_dispensable
from psyche_p2p.wire.messages import Phase
from psyche_p2p.wire.records import MemberStatus


def note_full_holders(state: State) -> State:
    """Update `full_holders` after a command: the active holders, or else the last ones."""
    if not state.rules.max_tier:  # every trainer has the full model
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
    return _stop_waiting(state)


def _stop_waiting(state: State) -> State:
    """Forget the holders and, between epochs, the roots that no remaining member can compute.

    Within an epoch, CloseEpoch does the latter. Without it the next epoch would wait for a trainer
    of the largest model whose root is known.
    """
    roots = state.param_roots
    if state.phase in (Phase.WAITING_FOR_MEMBERS, Phase.WARMUP, Phase.PAUSED):
        counts = [count_roots(state.rules, member.join) for member in state.active_members]
        held = max([1, *counts])
        roots = roots[:held] + (UNHELD,) * (len(roots) - held)
    return replace(state, full_holders=(), param_roots=roots)


def _is_banned(state: State, peer: PeerId) -> bool:
    account = state.find_account(peer)
    return account is not None and account.is_banned
