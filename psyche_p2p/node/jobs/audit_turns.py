"""When an audit may use the trainer's device, and for how long.

After each of its updates, a peer gives its audit one *turn*, while that update is exchanged. The
turn is a share of the time that the peer has trained, and lapses if it is not used. A *hurried*
audit takes most of each round, and all the time in which no round is open. Nobody waits for it: the
round's clock ends that peer's update after fewer samples.
"""

import asyncio
from collections import deque

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.shares import get_speed
from psyche_p2p.member.member import MemberCore
from psyche_p2p.member.round_size import compute_turn_ms

_LEAST_HURRIED_S = 0.1
"""The shortest hurried turn, for runs whose rounds are very short."""
_HURRIED_SHARE = 7 / 8
"""The share of a round that a hurried turn takes. In the rest, the peer shows that it is there."""
_UNINTERRUPTED_TURNS = 16
"""While no round is open, a turn is this fraction of a round.

Within one, a round may open, or another member may pass the work. Shorter turns would spend more
time on moving the suspended replay to the host.
"""
_UNINTERRUPTED_SHARES = 2
"""While no round is open, a micro-batch may have up to this multiple of the peer's own share."""
_MAX_IDLE_S = 1.0
"""The most idle time that is counted on. An evaluation or a straggler inflates a round."""
_MAX_CHARGED_TURNS = 4
"""The most time that a turn can count for, as a multiple of the longest turn."""


def find_longest_turn_s(state: State) -> float:
    """Return the longest turn after which this peer's next update is still in time."""
    longest_ms = min(_HURRIED_SHARE * _find_training_ms(state), state.rules.max_round_ms / 2)
    return max(_LEAST_HURRIED_S, longest_ms / 1000)


def _find_training_ms(state: State) -> int:
    """Return the time for which the oldest open round trains, as far as the log knows it."""
    planned_ms = 0 if state.head_round is None else state.head_round.planned_ms
    return planned_ms or state.usual_round_ms


def _find_turn_s(state: State, trained_s: float | None = None) -> float:
    training_ms = _find_training_ms(state) if trained_s is None else 1000 * trained_s
    turn_s = compute_turn_ms(state.rules, training_ms) / 1000
    return min(turn_s, find_longest_turn_s(state))


def _find_hurried_turn_s(state: State) -> float:
    if state.head_round is None:
        turn_s = state.usual_round_ms / 1000 / _UNINTERRUPTED_TURNS
    else:
        turn_s = find_longest_turn_s(state)
    return max(_LEAST_HURRIED_S, turn_s)


class AuditTurns:
    """Shares the trainer's device between the peer's own rounds and its audit."""

    def __init__(self, member: MemberCore) -> None:
        self._member = member
        self.device = asyncio.Lock()
        """The lock on the trainer's device, held by one of the peer's rounds or an audit's turn."""
        self._is_offered = False
        """True from `offer` until that turn is taken."""
        self._allowed_s = 0.0
        """The length of the offered turn, less the time by which earlier turns have overrun.

        A replay stops only between micro-batches, which may outlast the turns of short rounds.
        """
        self._offered_s = deque([0.0], maxlen=2)
        """The times of the last two offers, which are a round apart."""
        self._changed = asyncio.Event()

    def offer(self, trained_s: float | None = None) -> None:
        """Offer a round's turn. If that round's work holds the device, the turn follows it.

        `trained_s` is the time of this peer's last update. Without one, the planned time counts.
        """
        self._allowed_s = min(self._allowed_s, 0.0) + _find_turn_s(self._member.state, trained_s)
        self._is_offered = True
        self._offered_s.append(asyncio.get_running_loop().time())
        self.wake()

    def count_free_samples(self, own_samples: int) -> int:
        """Return how many samples a peer with this share can replay at once, and delay no round.

        They may take a turn, or the time in which its device waits for the exchange.
        """
        state = self._member.state
        member = state.find_member(self._member.peer)
        if state.head_round is None or member is None:
            return _UNINTERRUPTED_SHARES * own_samples
        sample_s = state.rules.sequence_length / max(1, get_speed(member))
        round_s = max(self._offered_s[-1] - self._offered_s[0], state.usual_round_ms / 1000)
        idle_s = min(round_s - own_samples * sample_s, _MAX_IDLE_S)
        return round(max(_find_turn_s(state), idle_s) / sample_s)

    def wake(self) -> None:
        """End `wait`, since something has changed that may give an audit a turn."""
        self._changed.set()

    async def wait(self) -> None:
        """Wait for the next `wake`."""
        self._changed.clear()
        await self._changed.wait()

    def is_due(self, *, is_hurried: bool) -> bool:
        """Return True if an audit may take a turn as soon as it has the device."""
        if is_hurried:
            return self._is_offered or self._member.state.head_round is None
        return self._is_offered and self._allowed_s > 0

    def take(self, *, is_hurried: bool) -> float:
        """Use up the turn that is due, and return its length in seconds."""
        self._is_offered = False
        return _find_hurried_turn_s(self._member.state) if is_hurried else self._allowed_s

    def find_spare_s(self, turn_s: float) -> float:
        """Return how much longer a turn may take. It then fills half of the longest one."""
        return max(0.0, find_longest_turn_s(self._member.state) / 2 - turn_s)

    def charge(self, seconds: float) -> None:
        """Count time that an audit has spent without hurrying."""
        # The charge is capped: a process that was stopped during its turn must not owe that time.
        most_s = _MAX_CHARGED_TURNS * find_longest_turn_s(self._member.state)
        self._allowed_s -= min(seconds, most_s)
