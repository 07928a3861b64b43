"""Drawing the groups of reducers (docs/reference/protocol.md, "Sharded aggregation")."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median_low

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.state.committee import rank
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.wire.records import Group, Member

MAX_STRIKES = 2
"""The number of failures as a reducer after which a voter has no seat until the epoch ends."""
_MIN_SUM_SIGNERS = 3
_USUAL_UPLINK_MBPS = 20
"""The uplink, in Mbit/s, assumed for a member that states none."""


def draw_groups(state: State, seed: bytes) -> tuple[Group, ...]:
    """Return the groups of the round that opens next; none if the voters fill fewer than two.

    Every draw is a chance for attackers to get a whole group. So within an epoch the groups stay
    the same unless their number changes, and a spare voter takes a vacated seat.
    """
    if state.rules.fixed_decider is not None:  # it must not wait for the sums of the gone
        return ()
    size = state.rules.group_size
    weak = list_weak(state)
    able = {voter.peer for voter in state.active_voters if voter.strikes < MAX_STRIKES} - weak
    count = len(able) // size
    if count < 2:
        return ()
    earlier = state.open_rounds or state.closed_rounds
    is_same_epoch = bool(earlier) and earlier[-1].round >= state.epoch_since_round
    kept = earlier[-1].groups if is_same_epoch else ()
    seats = list_seats(kept) if len(kept) == count else [None] * (count * size)
    spares = iter(rank(able.difference(seats), seed, "seat"))
    filled = [peer if peer and peer in able else next(spares) for peer in seats]
    if filled == seats:
        return kept
    return tuple(Group(tuple(filled[i : i + size])) for i in range(0, len(filled), size))


def list_weak(state: State) -> frozenset[PeerId]:
    """Return the members whose stated uplink is below half of the voters' median.

    A fast uplink earns no further seats, because any peer can claim one.
    """
    median = find_median_uplink(state.active_voters)
    return frozenset(
        member.peer
        for member in state.active_members
        # An uplink of 0 means that none was stated, and such a member is never weak.
        if 0 < 2 * member.join.capabilities.uplink_mbps < median
    )


def find_median_uplink(members: Iterable[Member]) -> int:
    """Return the lower median of these members' uplinks, in Mbit/s; 0 if there are no members."""
    stated = (member.join.capabilities.uplink_mbps for member in members)
    return median_low([uplink or _USUAL_UPLINK_MBPS for uplink in stated] or [0])


def list_seats(groups: tuple[Group, ...]) -> list[PeerId]:
    """Return all reducers, group after group."""
    return [peer for group in groups for peer in group.seats]


def count_needed(group: Group) -> int:
    """Return how many of a group's seats must give a receipt for a piece: half."""
    return (len(group.seats) + 1) // 2


def count_needed_signers(group: Group) -> int:
    """Return how many seats must sign a sum before a witness believes it: half, and three.

    Two would be half of a group of four, which two colluders get whenever the others crash.
    """
    return max(count_needed(group), min(_MIN_SUM_SIGNERS, len(group.seats)))
