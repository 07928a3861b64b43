"""A member's duty in a rollback: fetch the updates of the next step, and say which it holds."""

from __future__ import annotations

from dataclasses import replace

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.rollbacks import find_next_step, select_confirmers
from psyche_p2p.ids import PeerId, RoundIndex
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import FetchPastRounds
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import PastRoundsFetched
from psyche_p2p.wire.messages import RollbackStep


class RollbackDuties:
    """Repeats its statement after every block, and retries the rounds that it could not fetch."""

    def __init__(self, me: PeerId, history: RoundHistory, actions: Actions) -> None:
        self._me = me
        self._history = history
        self._actions = actions
        self._step: RollbackStep | None = None
        self._missing: frozenset[RoundIndex] | None = None
        """The step's rounds that the last fetch could not get; None before the first has ended."""
        self._is_fetching = False

    def on_state(self, state: State) -> None:
        """Follow the log to its next step."""
        step = find_next_step(state)
        if step is not None and step.first_round < self._history.known_round:
            step = None  # this peer began at an anchor, and is still catching up
        if step != self._step:
            self._step, self._missing, self._is_fetching = step, None, False
        if step is not None and not self._is_fetching and self._missing != frozenset():
            rounds = self._history.list_worked(step.peer, range(step.first_round, step.end_round))
            self._is_fetching = True
            self._actions.do(FetchPastRounds(step, rounds, state.closed_count))
        self._publish(state)

    def on_fetched(self, state: State, fetched: PastRoundsFetched) -> None:
        """Publish the result of a fetch, unless the log has moved on."""
        if fetched.step == self._step:
            self._missing, self._is_fetching = fetched.missing, False
            self._publish(state)

    def _publish(self, state: State) -> None:
        step, missing = self._step, self._missing
        if step is not None and missing is not None and self._me in select_confirmers(state):
            rounds = map(RoundIndex, range(step.first_round, step.end_round))
            self._actions.publish(replace(step, held=tuple(i for i in rounds if i not in missing)))
