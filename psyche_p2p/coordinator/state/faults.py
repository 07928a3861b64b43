"""Quorums, fault bounds, and who can vouch (docs/reference/protocol.md, "Fault bound").

Quorums and timing follow the peers that are present (`max_faulty`), so that a run survives
departures. But an honest peer that leaves takes no attacker along, so two attackers of seven would
become two of six. Whatever needs an honest signer therefore counts every invitee that has joined:

    F = max_faulty(max(voters, invitees))    the attackers that the run may have
    f = min(F, floor((voters - 1) / 2))      as many of them as the voters can still outnumber

Attackers beyond f are at least half of the voters, and could fork the log. Signers *vouch* for a
statement if one of them is honest even then.
"""

from collections.abc import Container

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.state.replicated import State

_SMALL_QUORUMS = (1, 1, 2, 2)  # by size; an empty committee never reaches its quorum


def compute_quorum(size: int) -> int:
    """Return the quorum of a committee of n members: floor(2n / 3) + 1 for n >= 4.

    With at most `max_faulty` Byzantine members, any two quorums share an honest member and the
    Byzantine ones alone are no quorum. Smaller committees tolerate only crashes.
    """
    if size < len(_SMALL_QUORUMS):
        return _SMALL_QUORUMS[size]
    return 2 * size // 3 + 1


def count_minority(size: int) -> int:
    """Return the most peers that are fewer than half. No rule can tell one half from the other."""
    return max(0, size - 1) // 2


def max_faulty(size: int) -> int:
    """Return the most Byzantine peers that so many tolerate: fewer than a third."""
    return max(0, size - 1) // 3


def count_attackers(state: State) -> int:
    """Return F. A successor starts with the bound of the run that it continues."""
    return max_faulty(max(len(state.voters), len(state.invitees), state.rules.earlier_invitees))


def count_faulty(state: State) -> int:
    """Return f, the number of Byzantine voters that the run assumes."""
    return min(count_attackers(state), count_minority(len(state.voters)))


def count_faulty_seats(state: State) -> int:
    """Return f for statements that only a committee signs."""
    return min(count_faulty(state), max_faulty(state.rules.seats))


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
    attackers = min(count_attackers(state), max_faulty(rules.seats))
    return count_votes(state, signers) > max(1, attackers)


def lacks_decider(state: State, signers: Container[PeerId], able: Container[PeerId]) -> bool:
    """Return True if the run's fixed decider is among those able to sign, and has not signed.

    Its run goes on however few honest voters are awake, so no number of others can replace it.
    """
    decider = state.rules.fixed_decider
    return decider is not None and decider in able and decider not in signers
