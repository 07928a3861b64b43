"""A trainer that is behind the log: how far, whether it gains, and when it stops trying.

It needs every update, so it catches up only if it gets them faster than the run makes them. The
witnesses help with that for a while (`round_size.py`). A trainer that still does not gain
would fill the members' uplinks for ever, so it rests until the epoch ends.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import Report
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.parameters import OwnParameters
from psyche_p2p.wire import Phase

_REPORT_MS = 10_000
"""The minimum time between two reports of the backlog, in milliseconds."""
_TREND_ROUNDS = 16
"""The number of recent rounds from which the reported trend is computed."""
_TRIAL_ROUNDS = 32
"""The minimum length, in rounds, of a *trial*: a period in which the backlog must shrink."""
_TRIAL_MS = 60_000
"""The minimum length of a trial, in milliseconds. A non-voter that fails a trial rests."""
_STUCK_MS = 600_000
"""The minimum length of a trial, in milliseconds, for a trainer that applies no rounds.

Such a trainer may be downloading a snapshot. Its trial also lasts as long as any run keeps updates.
"""


@dataclass(frozen=True, slots=True)
class _Backlog:
    """The closed rounds that this peer had yet to apply at some time."""

    time_ms: int
    applied: RoundIndex
    rounds: int
    bits: float
    """The size of their updates, in bits per parameter."""


class CatchUp:
    """Watches the backlog of a trainer that is no active member."""

    def __init__(
        self, me: PeerId, history: RoundHistory, own: OwnParameters, actions: Actions
    ) -> None:
        self._me = me
        self._history = history
        self._own = own
        self._actions = actions
        self._attempt: _Attempt | None = None

    @property
    def is_trying(self) -> bool:
        """True while this peer downloads closed rounds in order to enter."""
        return self._attempt is not None and not self.is_resting

    @property
    def is_resting(self) -> bool:
        """True while this peer downloads nothing, because it could not catch up."""
        return self._attempt is not None and self._attempt.is_resting

    def on_state(self, state: State) -> None:
        """Measure the backlog once a round, and report it every few seconds."""
        now_ms = self._actions.now_ms
        is_active = any(member.peer == self._me for member in state.active_members)
        if is_active or state.phase is not Phase.TRAIN or not self._own.is_behind:
            self._attempt = None
            return
        if self._attempt is None or self._attempt.epoch != state.epoch:
            self._attempt = _Attempt(state, self._own.applied, now_ms)
        attempt = self._attempt
        if self.is_resting or state.closed_count == attempt.closed_count:
            return
        backlog = self._measure_backlog()
        attempt.on_round(state, backlog)
        # the others may need a voter's attestations and roots
        attempt.is_resting = attempt.has_failed and not state.is_voter(self._me)
        if attempt.is_resting or now_ms >= attempt.reported_ms + _REPORT_MS:
            attempt.reported_ms = now_ms
            self._actions.do(Report(events.CatchingUp(backlog.rounds, attempt.find_trend())))

    def on_parameters(self) -> None:
        """Note that a round was applied, or a snapshot loaded."""
        if self._attempt is not None:
            self._attempt.on_applied(self._own.applied)

    def _measure_backlog(self) -> _Backlog:
        applied = self._own.applied
        history = self._history
        bits = 0.0
        for index in range(max(applied, history.known_round), history.closed_count):
            if (closed := history.round(RoundIndex(index))) is not None:
                # A round with groups is applied from its sums, which are the size of one update.
                bits += closed.bits * (1 if closed.sums else len(closed.accepted))
        return _Backlog(self._actions.now_ms, applied, history.closed_count - applied, bits)


class _Attempt:
    """The backlogs since this peer fell behind, or since the epoch began."""

    def __init__(self, state: State, applied: RoundIndex, now_ms: int) -> None:
        self.epoch = state.epoch
        self.closed_count = state.closed_count
        self.reported_ms = now_ms
        self.has_failed = False
        self.is_resting = False
        self._applied = applied
        self._has_applied = False
        self._least_load = _compute_load(state)
        self._recent: deque[_Backlog] = deque(maxlen=_TREND_ROUNDS)
        self._trial: list[_Backlog] = []
        """The backlogs that are fair to compare: nothing has changed this peer's chances since."""

    def on_applied(self, applied: RoundIndex) -> None:
        if applied == self._applied:
            return
        if not self._has_applied or applied != self._applied + 1:  # it has waited for a snapshot
            self._trial.clear()
        self._applied = applied
        self._has_applied = True

    def on_round(self, state: State, backlog: _Backlog) -> None:
        last = self._recent[-1] if self._recent else backlog
        is_interrupted = backlog.time_ms - last.time_ms > state.patience_ms
        load = _compute_load(state)
        if is_interrupted or load < self._least_load:
            self._trial.clear()
        self._least_load = min(load, self._least_load)
        self.closed_count = state.closed_count
        self._recent.append(backlog)
        self._trial.append(backlog)
        self._judge_trial()

    def find_trend(self) -> events.Trend:
        if self.is_resting:
            return "resting"
        if not self._has_applied:
            return "waiting for the weights"
        return "gaining" if _has_gained(list(self._recent)) else "not gaining"

    def _judge_trial(self) -> None:
        """Compare the two halves of the trial once it is long enough, and keep the later half."""
        trial = self._trial
        later = trial[len(trial) // 2 :]
        is_moving = later[-1].applied > later[0].applied
        least_rounds = _TRIAL_ROUNDS if is_moving else LONGEST.kept_rounds
        least_ms = _TRIAL_MS if is_moving else _STUCK_MS
        if len(trial) >= least_rounds and trial[-1].time_ms - trial[0].time_ms >= least_ms:
            self.has_failed = not _has_gained(trial)
            self._trial = later


def _compute_load(state: State) -> float:
    """Return the bits per parameter that a trainer publishes for each configured batch."""
    return state.sizing.bits / state.sizing.growth


def _has_gained(backlogs: Sequence[_Backlog]) -> bool:
    """Compare the peaks of both halves, in bits for a slow link and in rounds for a slow CPU."""
    earlier = backlogs[: (len(backlogs) + 1) // 2]
    later = backlogs[len(backlogs) // 2 :]
    has_fewer_bits = max(seen.bits for seen in later) < max(seen.bits for seen in earlier)
    has_fewer_rounds = max(seen.rounds for seen in later) < max(seen.rounds for seen in earlier)
    return has_fewer_bits or has_fewer_rounds
