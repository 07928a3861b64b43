"""The failure detector, which ends a member's waits for machines that have crashed.

Rounds may take an hour, so a wait ends on evidence, and not after some rounds. A wait for a peer
ends when that peer is *gone*: a call to it has failed, and for some seconds it has neither answered
a call nor sent data. Any other wait ends after `STALL_MS` without progress. The run's timeouts
remain as bounds for peers that answer and do not work (docs/concepts/round.md, "Outages").

An attacker can make an honest peer seem gone. So the detector may only cost that peer its place in
a round or an epoch, or its vote until it returns. It never decides what is true.
"""

from collections.abc import Callable, Iterable

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import State
from psyche_p2p.member.actions import Actions

STALL_MS = 600_000
"""The time without progress after which a wait ends although no peer is gone.

It outlasts a reboot, and the loading and compilation of a large model.
"""
_LEEWAY_MS = 15_000
"""The silence that is allowed beyond a turn of calls, since a saturated link delays answers."""
_ANSWER_MS = 3000
"""The time, in milliseconds, within which a machine that is there answers a call."""
_CALL_INTERVAL_MS = 2000
"""The least time allowed for each call of a turn: twice anti-entropy's default period."""
_CHECK_MS = 1000


class FailureDetector:
    """Tracks the signs of life of a run's members and entrants.

    Args:
        on_change: Called whenever `gone` has changed.
        anti_entropy_ms: The least time between two calls.
    """

    def __init__(
        self,
        me: PeerId,
        state: State,
        actions: Actions,
        on_change: Callable[[], None],
        anti_entropy_ms: int,
    ) -> None:
        self._me = me
        self._state = state
        self._actions = actions
        self._on_change = on_change
        self._call_interval_ms = max(_CALL_INTERVAL_MS, anti_entropy_ms)
        self._heard_ms: dict[PeerId, int] = {}
        """The time of each peer's last sign of life."""
        self._failed_ms: dict[PeerId, int] = {}
        """The time of the first failed call to each peer since then."""
        self._last_failed_ms: dict[PeerId, int] = {}
        """The time of the latest failed call to each peer."""
        self._is_check_due = False
        self.woke_ms = 0
        """The end of this machine's last sleep, which counts towards no wait for the others."""
        self.gone: frozenset[PeerId] = frozenset()

    @property
    def unreachable(self) -> frozenset[PeerId]:
        """The peers to which a call has failed since their last sign of life."""
        return frozenset(self._failed_ms)

    @property
    def turn_ms(self) -> int:
        """The time within which every member that is there has been called, and has answered."""
        peers = max(len(self._state.active_members), len(self._state.entrants))
        return _ANSWER_MS + self._call_interval_ms * max(1, peers - 1)

    def has_heard_any(self, peers: Iterable[PeerId], within_ms: int) -> bool:
        """Return True if one of these is this peer, or has shown a sign of life that recently."""
        since_ms = self._actions.now_ms - within_ms
        return any(
            peer == self._me or (peer in self._heard_ms and self._heard_ms[peer] >= since_ms)
            for peer in peers
        )

    def is_answering(self, peer: PeerId) -> bool:
        """Return True if a peer was heard within the last turn, and no call has failed since."""
        # In a virtual machine, a sign of life from before a sleep would seem recent.
        within_ms = min(self.turn_ms, self._actions.now_ms - self.woke_ms)
        return peer not in self._failed_ms and self.has_heard_any([peer], within_ms)

    def list_gone_since(self, since_ms: int) -> list[PeerId]:
        """Return the gone peers to which every call has failed, since this time or earlier."""
        return sorted(
            peer for peer in self.gone if max(self._failed_ms[peer], self.woke_ms) <= since_ms
        )

    def has_outage(self, peer: PeerId, least_ms: int) -> bool:
        """Return True if calls this far apart have failed, with no sign of life since the first.

        Silence and one failed call would not do: peers are called in turn, so a disconnection of
        an instant can cause both.
        """
        if peer not in self._failed_ms:
            return False
        began_ms = max(self._failed_ms[peer], self.woke_ms)
        return self._last_failed_ms[peer] - began_ms > least_ms

    def on_state(self, state: State) -> None:
        """Forget the peers that are neither members nor entrants."""
        if state is self._state:
            return
        self._state = state
        known = {member.peer for member in state.members}
        known.update(entrant.peer for entrant in state.entrants)
        self._heard_ms = {peer: ms for peer, ms in self._heard_ms.items() if peer in known}
        self._failed_ms = {peer: ms for peer, ms in self._failed_ms.items() if peer in known}
        self._last_failed_ms = {peer: self._last_failed_ms[peer] for peer in self._failed_ms}
        self._update()

    def on_heard(self, peer: PeerId) -> None:
        """Note a sign of life: an answer to a call, a verified chunk or other bulk data."""
        self._heard_ms[peer] = self._actions.now_ms
        if self._failed_ms.pop(peer, None) is not None:
            self._update()

    def on_failed_call(self, peer: PeerId) -> None:
        self._failed_ms.setdefault(peer, self._actions.now_ms)
        self._last_failed_ms[peer] = self._actions.now_ms
        self._update()

    def on_wake(self) -> None:
        """Note that this machine has been asleep or switched off, and so has heard no peer."""
        self.woke_ms = self._actions.now_ms
        self._update()

    def _update(self) -> None:
        """Compute `gone`, and do so again soon if an unreachable peer still has time."""
        since_ms = self._actions.now_ms - self.turn_ms - _LEEWAY_MS
        gone = frozenset(
            peer
            for peer, failed_ms in self._failed_ms.items()
            if max(self._heard_ms.get(peer, failed_ms), self.woke_ms) < since_ms
        )
        if len(gone) < len(self._failed_ms) and not self._is_check_due:
            self._is_check_due = True
            self._actions.after(_CHECK_MS, self._check)
        if gone != self.gone:
            self.gone = gone
            self._on_change()

    def _check(self) -> None:
        self._is_check_due = False
        self._update()
