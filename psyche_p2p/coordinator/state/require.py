"""Preconditions shared by the commands; each raises Rejected with the reason."""

from collections.abc import Sequence
from itertools import pairwise

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import EpochIndex, PeerId, short_id
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.wire.messages import Phase
from psyche_p2p.wire.records import Account


def require_phase(state: State, *phases: Phase) -> None:
    if state.phase not in phases:
        allowed = " or ".join(phase.name for phase in phases)
        raise Rejected(f"the run is in {state.phase.name}, this needs {allowed}")


def require_epoch(state: State, epoch: EpochIndex) -> None:
    """Refuse a command of another epoch."""
    if epoch != state.epoch:
        raise Rejected(f"this is about epoch {epoch}, the run is in epoch {state.epoch}")


def require_elapsed(state: State, since_ms: int, wait_ms: int, what: str) -> None:
    missing_ms = since_ms + wait_ms - state.time_ms
    if missing_ms > 0:
        raise Rejected(f"too early by {missing_ms} ms: {what}")


def require_full_model(state: State) -> None:
    if state.awaits_full_model:
        raise Rejected("the run waits for a holder of the full model")


def require_rising(values: Sequence[object], what: str) -> None:
    """Require strictly ascending order, which rules out duplicates and is canonical."""
    pairs = pairwise(values)
    if any(not first < second for first, second in pairs):  # type: ignore[operator]
        raise Rejected(f"{what} are not unique and in ascending order")


def require_account(state: State, peer: PeerId) -> Account:
    """Return a peer's account. Raises Rejected if it has none or is banned."""
    account = state.find_account(peer)
    if account is None:
        raise Rejected(f"{short_id(peer)} has never been admitted to this run")
    if account.is_banned:
        raise Rejected(
            f"{short_id(peer)} has been ejected from this run",
            f"only its owner, if it has one, can take that back: psyche-peer run invite {peer}",
        )
    return account


def require_dispensable(state: State, peer: PeerId) -> None:
    """Refuse to remove a peer without which no block could be decided."""
    if peer == state.rules.fixed_decider:
        raise Rejected(f"{short_id(peer)} decides every block of this run")
    if is_indispensable(state, peer):
        raise Rejected(f"{short_id(peer)} is the last voter, and a log needs one")


def is_indispensable(state: State, peer: PeerId) -> bool:
    """Return True for a fixed decider, and for the last active voter."""
    if peer == state.rules.fixed_decider:
        return True
    return all(member.peer == peer for member in state.active_voters)
