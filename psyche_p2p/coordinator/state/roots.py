"""Which signatures settle a param root (docs/reference/protocol.md, "Param roots of a run").

Only a tier's *holders* can compute its root, and they may be so few that f Byzantine voters are
their quorum. A root is *confirmed* if its signers vouch for it (`faults.py`), and did so for every
root before it. The earlier ones matter, because an honest joiner that downloads forged weights
signs all that follows from them.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from psyche_p2p.common.ids import ParamRoot, PeerId, RoundIndex
from psyche_p2p.coordinator.state.committee import select_deciding
from psyche_p2p.coordinator.state.faults import (
    can_vouch,
    compute_quorum,
    count_faulty_seats,
    count_votes,
    lacks_decider,
)
from psyche_p2p.coordinator.state.replicated import UNHELD, State, count_known
from psyche_p2p.wire.records import UnconfirmedRoot


def find_agreed(
    state: State,
    reported: Mapping[PeerId, tuple[ParamRoot, ...]],
    holders: Sequence[frozenset[PeerId]],
    recounters: frozenset[PeerId],
) -> tuple[ParamRoot, ...] | None:
    """Return the root vector that enough holders of each tier have reported, or None.

    A vector that differs from the agreed root of a smaller model is ignored for the larger models,
    which contain it. A tier without holders gets UNHELD. `recounters` are as in `needs_recount`.
    """
    agreed: tuple[ParamRoot, ...] = ()
    for place, peers in enumerate(holders):
        signers = defaultdict[ParamRoot, frozenset[PeerId]](frozenset)
        for peer, vector in reported.items():
            if peer in peers and vector[:place] == agreed:
                signers[vector[place]] |= {peer}
        # A quorum is a majority and honest holders agree, so at most one root is settled.
        settled = [
            root
            for root, theirs in signers.items()
            if is_restoring(state, theirs, peers, place)
            or (
                is_settling(state, theirs, peers)
                and not needs_recount(state, theirs, place, recounters)
            )
        ]
        if peers and not settled:
            return None
        agreed += (settled[0] if settled else UNHELD,)
    return agreed


def is_settling(state: State, signers: frozenset[PeerId], holders: frozenset[PeerId]) -> bool:
    """Return True if the signers are a quorum of holders, and more than f or all of them.

    A proposer can leave out a holder that disagrees, so silence must count as disagreement.
    """
    signers &= holders
    if len(signers) < compute_quorum(len(holders)) or lacks_decider(state, signers, holders):
        return False
    return _outnumber_faulty(state, signers) or signers >= holders


def is_restoring(
    state: State, signers: frozenset[PeerId], holders: frozenset[PeerId], place: int
) -> bool:
    """Return True if the log has lost a tier's root, and these holders vouch for a new one.

    No recount covers a lost tier. If this took a quorum, one lying holder could keep it lost.
    """
    is_lost = place >= count_known(state.param_roots)
    return (
        is_lost
        and can_vouch(state, signers & holders)
        and not lacks_decider(state, signers, holders)
    )


def needs_recount(
    state: State, signers: frozenset[PeerId], place: int, recounters: frozenset[PeerId]
) -> bool:
    """Return True if these holders must leave a root to a recount, because they may be forgers.

    `recounters` are the voters that would recompute the root.
    """
    # Only the largest model can be recounted. Its signers also sign the smaller ones.
    if place != count_known(state.param_roots) - 1 or can_vouch(state, signers):
        return False
    if state.rules.max_tier - place < state.full_tier:
        return False  # the owner has dropped this tier, so the run must not depend on it
    # A decider does not wait for the other voter's recount.
    awaited = select_deciding(state, recounters)
    if _outnumber_faulty(state, signers) and not can_vouch(state, awaited):
        return False  # a recount would prove no more
    # A model that nobody else has trained would need a recount in every epoch, on machines that
    # have chosen not to hold it. Its root is logged unconfirmed instead.
    return any(peer not in signers and _is_holder(state, peer, place) for peer in state.invitees)


def _outnumber_faulty(state: State, signers: frozenset[PeerId]) -> bool:
    return count_votes(state, signers) > count_faulty_seats(state)


def _is_holder(state: State, invitee: PeerId, place: int) -> bool:
    """Return True if an invitee holds the model of this root, or has trained it before it left."""
    if not state.roster.is_invited(invitee):  # it is banned
        return False
    if state.find_member(invitee) is not None:
        return state.root_count_of(invitee) > place
    account = state.find_account(invitee)
    if account is None or account.lowest_tier is None:
        return False
    return account.lowest_tier <= state.rules.max_tier - place


def note_unconfirmed(
    state: State,
    param_round: RoundIndex,
    agreed: tuple[ParamRoot, ...],
    reported: Mapping[PeerId, tuple[ParamRoot, ...]],
) -> tuple[UnconfirmedRoot, ...]:
    """Return `State.unconfirmed` for the state that adopts the `agreed` roots."""
    for place, root in enumerate(agreed):
        if find_unconfirmed(state.unconfirmed, place) is not None:
            break
        if root == UNHELD:  # forgers could still name a root for a larger model
            continue
        signed = agreed[: place + 1]
        signers = [peer for peer in sorted(reported) if reported[peer][: place + 1] == signed]
        # An epoch's end may only repeat the log's last root, as it does after a rewind.
        is_repeated = param_round == state.param_round and root == state.param_roots[place]
        if not is_repeated and not can_vouch(state, signers):
            return (*state.unconfirmed, UnconfirmedRoot(place, param_round, tuple(signers)))
    return state.unconfirmed


def find_unconfirmed(
    unconfirmed: Iterable[UnconfirmedRoot], place: int, param_round: int | None = None
) -> UnconfirmedRoot | None:
    """Return the root from which a model is unconfirmed; None if it is confirmed.

    With `param_round`, the question is about the weights after so many rounds.
    """
    for root in unconfirmed:
        # A larger model contains the smaller ones, and so shares their doubt.
        if root.place <= place and (param_round is None or root.param_round <= param_round):
            return root
    return None
