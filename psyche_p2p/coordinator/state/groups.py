"""Drawing the groups of reducers (docs/reference/protocol.md, "Sharded aggregation").

It takes two steps. The *seating* is a random order of the voters, which lasts for the epoch and
gives each of the first ones a seat. Then a round *excuses* the voters that state a bad connection,
and substitutes spare voters for them.

Any peer can state a bad connection, and retract that. So the seating ignores such statements: they
cause no new draw, and move no other reducer out of its group.
"""

from collections.abc import Iterable, Sequence
from statistics import median_low

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.state.committee import rank
from psyche_p2p.coordinator.state.faults import count_attackers
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.wire.records import Group, Member

MAX_STRIKES = 2
"""The number of failures as a reducer after which a voter has no seat until the epoch ends."""
_MIN_GROUPS = 2
_MIN_SUM_SIGNERS = 3
_USUAL_UPLINK_MBPS = 20
"""The uplink, in Mbit/s, assumed for a member that states none."""


def choose_group_size(rules: Rules, reducers: int, attackers: int) -> int | None:
    """Return the size of the groups that so many reducers form; None if they fill fewer than two.

    Args:
        attackers: The fault bound F.
    """
    sizes = (rules.group_size, _find_smallest_size(rules, attackers))
    return next((size for size in sizes if reducers >= _MIN_GROUPS * size), None)


def _find_smallest_size(rules: Rules, attackers: int) -> int:
    """Let groups of four shrink to three, while the attackers are too few to sign a sum."""
    may_shrink = rules.group_size == _MIN_SUM_SIGNERS + 1 and attackers < _MIN_SUM_SIGNERS
    return _MIN_SUM_SIGNERS if may_shrink else rules.group_size


def draw_seating(state: State, seed: bytes) -> tuple[PeerId, ...]:
    """Return the voters that may reduce in the next round: group after group, then the spares.

    Every draw is a chance for attackers to get a whole group. So within an epoch the order stays
    the same unless the groups' number or size changes, and a spare voter takes a vacated seat.
    """
    able = {voter.peer for voter in state.active_voters if voter.strikes < MAX_STRIKES}
    planned = _split(state, sorted(able))
    if not planned:
        return ()
    earlier = _split(state, state.seating)
    if [len(seats) for seats in earlier] != [len(seats) for seats in planned]:
        return tuple(rank(able, seed, "seat"))
    seats = [peer for group in earlier for peer in group]
    spares = [peer for peer in state.seating[len(seats) :] if peer in able]
    spares += rank(able.difference(state.seating), seed, "seat")
    filled = [peer if peer in able else spares.pop(0) for peer in seats]
    return (*filled, *spares)


def form_groups(state: State) -> tuple[Group, ...]:
    """Return the groups of the seating, with a substitute for each excused voter.

    If too few voters remain, the last groups are dissolved, or two groups lose a seat each.
    """
    excused = list_excused(state)
    willing = [peer for peer in state.seating if peer not in excused]
    planned = _split(state, willing)
    drawn = _split(state, state.seating)
    staying = [
        [peer for peer in group if peer not in excused][: len(seats)]
        for group, seats in zip(drawn, planned, strict=False)
    ]
    seated = {peer for group in staying for peer in group}
    substitutes = (peer for peer in willing if peer not in seated)
    for group, seats in zip(staying, planned, strict=True):
        while len(group) < len(seats):
            group.append(next(substitutes))
    return tuple(Group(tuple(group)) for group in staying)


def _split(state: State, peers: Sequence[PeerId]) -> list[Sequence[PeerId]]:
    """Cut peers into as many full groups as they fill; none if that is fewer than two."""
    size = choose_group_size(state.rules, len(peers), count_attackers(state))
    if size is None:
        return []
    return [peers[start : start + size] for start in range(0, len(peers) - size + 1, size)]


def list_excused(state: State) -> frozenset[PeerId]:
    """Return the voters of the seating that need not reduce, because of a bad connection.

    Without groups they would download every update, so enough of them stay to fill two.
    """
    weak = list_weak(state)
    slow = {voter.peer for voter in state.voters if voter.join.capabilities.has_slow_downlink}
    asking = [peer for peer in state.seating if peer in weak or peer in slow]
    if 2 * len(asking) > len(state.seating):  # the substitutes would be no better
        return frozenset()
    # A slow downlink delays one reducer. A relayed reducer also fills the uplink of its hub.
    asking.sort(key=lambda peer: peer not in weak)
    needed = _MIN_GROUPS * _find_smallest_size(state.rules, count_attackers(state))
    return frozenset(asking[: max(0, len(state.seating) - needed)])


def list_weak(state: State) -> frozenset[PeerId]:
    """Return the members that state to be relayed, or an uplink below half of the voters' median.

    A fast uplink earns no further seats, because any peer can claim one.
    """
    median = find_median_uplink(state.active_voters)

    def is_weak(member: Member) -> bool:
        stated = member.join.capabilities
        return stated.is_relayed or 0 < 2 * stated.uplink_mbps < median  # 0: none was stated

    return frozenset(member.peer for member in state.active_members if is_weak(member))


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
