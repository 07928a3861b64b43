"""A reducer's verdict on its own connection (docs/concepts/sharding.md, "Bad connections").

Every round waits for its reducers. So a peer states in its join that it is mostly relayed, or that
its downlink is slow, and the log then excuses it (`coordinator/state/groups.py`).

A download's speed does not show which end is slow. A reducer therefore compares itself with the
other reducers, which fetch pieces of the same updates from the same trainers.

A *rate* is a download speed, in bits per parameter of the model and millisecond.
"""

from collections.abc import Callable
from statistics import median_low

from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.faults import count_faulty
from psyche_p2p.coordinator.state.groups import list_excused
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import Report
from psyche_p2p.member.pieces import Pieces

_RELAYED_MS = 30_000
"""The time, in ms, for which a peer must be mostly relayed. Hole punches may need some attempts."""
_MIN_LAG_MS = 5000
"""A shorter lag behind the other reducers may come from latency or a busy CPU."""
_LAG_DIVISOR = 8
"""A reducer may lag by the time that the others needed, divided by this."""
_MIN_TRANSFER_MS = 1000
"""Receipts that follow a commitment any sooner may have arrived with it, as after an outage."""
_FIRST_REST_ROUNDS = 4
"""The rounds for which a verdict stands at least. They double each time, so that it cannot flap."""


class ConnectionWatch:
    """Decides whether this peer is too badly connected to reduce.

    Args:
        on_change: Called when `is_relayed` or `has_slow_downlink` has changed.
    """

    def __init__(
        self, me: PeerId, state: State, actions: Actions, on_change: Callable[[], None]
    ) -> None:
        self._me = me
        self._state = state
        self._actions = actions
        self._on_change = on_change
        # A restart does not change the connection, so the logged verdict stands for now.
        member = state.find_member(me)
        self.is_relayed = member is not None and member.join.capabilities.is_relayed
        self.has_slow_downlink = member is not None and member.join.capabilities.has_slow_downlink
        self._needed_rate = 0.0
        """The rate at which this peer would have kept up, when it found its downlink slow."""
        self._rest_rounds = _FIRST_REST_ROUNDS
        self._resume_round = state.closed_count + _FIRST_REST_ROUNDS
        self._relayed: frozenset[PeerId] = frozenset()
        self._relayed_since_ms: int | None = None
        """The time since which most other voters are reached through a hub."""
        self._is_excused = False

    def on_state(self, state: State) -> None:
        """Tell the operator if the log has excused this peer, or has stopped doing so."""
        self._state = state
        self.on_paths(self._relayed)  # the voters may have changed
        if not state.open_rounds:
            return
        has_asked = self.is_relayed or self.has_slow_downlink
        is_excused = has_asked and self._me in list_excused(state)
        if is_excused and not self._is_excused:
            cause: events.BadConnection = "relayed" if self.is_relayed else "slow downlink"
            self._actions.do(Report(events.ReducingStopped(cause)))
        elif self._is_excused and not is_excused:
            self._actions.do(Report(events.ReducingResumed()))
        self._is_excused = is_excused

    def on_paths(self, relayed: frozenset[PeerId]) -> None:
        """Note the peers that this peer reaches only through a hub."""
        self._relayed = relayed
        others = {voter.peer for voter in self._state.active_voters} - {self._me}
        if 2 * len(relayed & others) <= len(others):
            self._relayed_since_ms = None
        elif self._relayed_since_ms is None:
            self._relayed_since_ms = self._actions.now_ms

    def on_sealed(self, pieces: Pieces) -> None:
        """Judge the paths and the downloads of a round whose updates the log has just fixed."""
        since_ms = self._relayed_since_ms
        if since_ms is None:
            if self.is_relayed and self._has_rested:
                self.is_relayed = False
                self._on_change()
            self._time_downloads(pieces)
        elif not self.is_relayed and self._actions.now_ms >= since_ms + _RELAYED_MS:
            self.is_relayed = True
            self._rest()

    def on_download(self, rate: float) -> None:
        """Retract a slow downlink that has proved fast enough. No sender can fake a high rate."""
        if self.has_slow_downlink and self._has_rested and rate > self._needed_rate:
            self.has_slow_downlink = False
            self._on_change()

    def _time_downloads(self, pieces: Pieces) -> None:
        """Look again at the pieces that other reducers had first, once these are overdue here."""
        assert self._state.sealed is not None, "only a sealed round is judged"
        closed = self._state.sealed.closed
        behind = pieces.list_overtaken(closed.accepted)
        if not behind:
            return
        # Slow trainers delay all reducers, and with them this time.
        others_done_ms = max(update.complete_ms for update in behind)
        transfer_ms = others_done_ms - median_low(update.seen_ms for update in behind)
        if transfer_ms < _MIN_TRANSFER_MS:
            return
        due_ms = others_done_ms + max(_MIN_LAG_MS, transfer_ms // _LAG_DIVISOR)
        others_updates = sum(blob.trainer != self._me for blob in closed.accepted)
        needed_rate = others_updates * closed.bits / closed.shard_count / transfer_ms

        def judge() -> None:
            late = sum(not pieces.has_arrived(update.blob, due_ms) for update in behind)
            # Each of f attackers can hold back its own piece from this reducer alone.
            if late > count_faulty(self._state) and not self.has_slow_downlink:
                self.has_slow_downlink = True
                self._needed_rate = needed_rate
                self._rest()

        self._actions.at(max(due_ms, self._actions.now_ms), judge)

    @property
    def _has_rested(self) -> bool:
        return self._state.closed_count >= self._resume_round

    def _rest(self) -> None:
        self._resume_round = self._state.closed_count + self._rest_rounds
        self._rest_rounds *= 2
        self._on_change()
