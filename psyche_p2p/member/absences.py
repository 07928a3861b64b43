"""A voter's reports of the voters that it has found gone (`coordinator/absences.py`)."""

from dataclasses import replace

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import State, compute_quorum
from psyche_p2p.coordinator.absences import ABSENCE_LIFE_MS, ABSENT_AFTER_MS, find_absence_fault
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.failure_detector import FailureDetector
from psyche_p2p.wire.messages import Absence

_CHECK_MS = 5000
_RENEWAL_MS = ABSENCE_LIFE_MS // 2


class AbsenceReports:
    """Publishes an `Absence` for each voter that has long been gone, until the log has it."""

    def __init__(
        self, me: PeerId, state: State, actions: Actions, detector: FailureDetector
    ) -> None:
        self._me = me
        self._state = state
        self._actions = actions
        self._detector = detector
        self._cut_off_ms = 0
        """The last time at which the voters that were not gone were no quorum."""
        self._reported_ms: dict[PeerId, int] = {}
        """The time of our latest statement about each peer that is still gone."""
        self._is_check_due = False

    def on_state(self, state: State) -> None:
        self._state = state
        self.watch()

    def watch(self) -> None:
        """Schedule a check, if a voter is gone."""
        is_any_gone = any(voter.peer in self._detector.gone for voter in self._state.voters)
        if is_any_gone and not self._is_check_due:
            self._is_check_due = True
            self._actions.after(_CHECK_MS, self._check)

    def _check(self) -> None:
        self._is_check_due = False
        self.watch()
        now_ms = self._actions.now_ms
        voters = {voter.peer for voter in self._state.voters}
        # Without a quorum the outage may be ours or a hub's. Peers reconnect one by one after it,
        # and the last of them must not lose their votes for that.
        if len(voters - self._detector.gone) < compute_quorum(len(voters)):
            self._cut_off_ms = now_ms
        since_ms = now_ms - ABSENT_AFTER_MS
        if self._cut_off_ms > since_ms:
            return
        absent = self._detector.list_gone_since(since_ms)
        self._reported_ms = {peer: ms for peer, ms in self._reported_ms.items() if peer in absent}
        for peer in absent:
            if peer not in self._reported_ms or now_ms >= self._reported_ms[peer] + _RENEWAL_MS:
                self._report(peer)

    def _report(self, peer: PeerId) -> None:
        absence = Absence(peer, self._actions.wall_ms)
        state = replace(self._state, time_ms=absence.time_ms)
        if state.is_voter(self._me) and find_absence_fault(state, absence) is None:
            self._reported_ms[peer] = self._actions.now_ms
            self._actions.publish(absence)
