"""The fault bound, and who can vouch (docs/reference/protocol.md, "Fault bound").

Quorums follow the present voters, so that a run survives departures. But an honest peer that leaves
takes no attacker along, so two attackers of seven would become two of six, and more than a third.
Whatever needs an honest signer therefore counts the invitees that have ever joined:

    F = max_faulty(max(voters, invitees))    the attackers that the run may have
    f = min(F, floor((voters - 1) / 2))      as many of them as the voters can still outnumber

Attackers beyond f are at least half of the voters, and could fork the log. Signers *vouch* for a
statement if one of them is honest even then.

Timeouts and the pace of rounds use `max_faulty` of those present, as quorums do.
"""

from __future__ import annotations

from collections.abc import Container

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.state.committee import MAX_COMMITTEE
from psyche_p2p.coordinator.state.quorum import max_faulty
from psyche_p2p.coordinator.state.replicated import State


def count_faulty(state: State) -> int:
    """Return f, the number of Byzantine voters that the run assumes."""
    minority = (len(state.voters) - 1) // 2
    return min(count_attackers(state), minority)


def count_faulty_seats(state: State) -> int:
    """Return f for statements that only a committee signs."""
    return min(count_faulty(state), _count_tolerated_seats(state))


def count_votes(state: State, signers: Container[PeerId]) -> int:
    """Count the voters among some signers."""
    return sum(voter.peer in signers for voter in state.voters)


def can_vouch(state: State, signers: Container[PeerId]) -> bool:
    """Return True if the signers include the owner's peer, or more than F voters.

    Without the owner's peer it takes at least two, against a hardware fault.
    """
    rules = state.rules
    is_founder_trusted = state.is_owners_peer(rules.founder) or rules.fixed_decider is not None
    if is_founder_trusted and rules.founder in signers:
        return True
    attackers = min(count_attackers(state), _count_tolerated_seats(state))
    return count_votes(state, signers) > max(1, attackers)


def lacks_decider(state: State, signers: Container[PeerId], able: Container[PeerId]) -> bool:
    """Return True if the run's fixed decider is among those able to sign, and has not signed.

    Its run goes on however few honest voters are awake, so no number of others can replace it.
    """
    decider = state.rules.fixed_decider
    return decider is not None and decider in able and decider not in signers


def count_attackers(state: State) -> int:
    """Return F. A successor starts with the bound of the run that it continues."""
    return max_faulty(max(len(state.voters), len(state.invitees), state.rules.earlier_invitees))


def _count_tolerated_seats(state: State) -> int:
    return max_faulty(state.rules.witness_nodes or MAX_COMMITTEE)
