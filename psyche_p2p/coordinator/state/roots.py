"""Which signatures settle a param root (docs/reference/protocol.md, "Param roots of a run").

Only a tier's *holders* can compute its root, and they may be so few that f Byzantine voters are
their quorum. A root is *certified* if one of its signers must be honest. Any other root is only as
good as the invited holders that were there to contradict it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from psyche_p2p.common.ids import ParamRoot, PeerId
from psyche_p2p.coordinator.state.committee import MAX_COMMITTEE, find_decider
from psyche_p2p.coordinator.state.quorum import compute_quorum, max_faulty
from psyche_p2p.coordinator.state.replicated import UNHELD, State


def find_agreed(
    state: State,
    reported: Mapping[PeerId, tuple[ParamRoot, ...]],
    holders: Sequence[frozenset[PeerId]],
) -> tuple[ParamRoot, ...] | None:
    """Return the root vector that enough holders of each tier have reported, or None.

    A vector that differs from the agreed root of a smaller model is ignored for the larger models,
    which contain it. A tier without holders gets UNHELD.
    """
    agreed: tuple[ParamRoot, ...] = ()
    for place, peers in enumerate(holders):
        signers = defaultdict[ParamRoot, frozenset[PeerId]](frozenset)
        for peer, vector in reported.items():
            if peer in peers and vector[:place] == agreed:
                signers[vector[place]] |= {peer}
        # A quorum is a majority, so at most one root is settled.
        settled = [root for root in signers if is_settling(state, signers[root], peers)]
        if peers and not settled:
            return None
        agreed += (settled[0] if settled else UNHELD,)
    return agreed


def is_settling(state: State, signers: frozenset[PeerId], holders: frozenset[PeerId]) -> bool:
    """Return True if the signers are a quorum of holders, with more than f or all invited ones.

    A proposer can leave out a holder that disagrees, so silence must count as disagreement.
    """
    signers &= holders
    if len(signers) < compute_quorum(len(holders)):
        return False
    # Only voters count here, because nothing bounds the Byzantine members without a vote.
    if sum(voter.peer in signers for voter in state.voters) > _count_faulty(state):
        return True
    invited = {peer for peer in holders if state.is_invited(peer)}
    return signers >= (invited or holders)


def count_certifying(state: State) -> int:
    """Return how many voters certify a root: more than f, and two against a hardware fault."""
    return min(len(state.voters), max(2, _count_faulty(state) + 1))


def count_certified(
    state: State, reported: Mapping[PeerId, tuple[ParamRoot, ...]], agreed: tuple[ParamRoot, ...]
) -> int:
    """Return how many agreed roots, smallest model first, enough voters or a decider signed."""
    signers = {voter.peer for voter in state.voters if voter.peer in reported}
    for place in range(len(agreed)):
        signers = {peer for peer in signers if reported[peer][: place + 1] == agreed[: place + 1]}
        if len(signers) < count_certifying(state) and find_decider(state) not in signers:
            return place
    return len(agreed)


def _count_faulty(state: State) -> int:
    """Return f for a full committee: silent voters leave the Byzantine ones no fewer."""
    seats = state.rules.witness_nodes or MAX_COMMITTEE
    return max_faulty(min(len(state.voters), seats))
