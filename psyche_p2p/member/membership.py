"""A member's coming and going: it joins, is ready, vouches for an epoch's end, and leaves."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from psyche_p2p.coordinator import (
    State,
    closing_voters,
    final_attestation,
    list_closers,
    ready_statement,
    recount_statement,
    warm_statement,
)
from psyche_p2p.ids import EpochIndex, PeerId
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import RecountParameters
from psyche_p2p.member.inputs import ParametersRecounted
from psyche_p2p.member.parameters import OwnParameters
from psyche_p2p.wire import Envelope, Join, Phase
from psyche_p2p.wire.messages import Recount, Role, WarmupDone, Withdraw

ASK_AGAIN_MS = 10_000
"""What no block has by then may have been lost where there was nobody to hear it."""
RECOUNT_AFTER_MS = 20_000
"""An epoch that has not ended by then, and again after as long, has its parameters recounted."""


_MOST_BEHIND = 2
"""Rounds; one of them may be on its way to the trainer, and one was just settled."""


class Membership:
    """What this peer says about itself, from epoch to epoch."""

    def __init__(
        self, me: PeerId, join: Join, clock_offset_ms: int, own: OwnParameters, actions: Actions
    ) -> None:
        self._me = me
        self._join = join
        self._clock_offset_ms = clock_offset_ms
        self._own = own
        self._actions = actions
        self._said: dict[type, Envelope] = {}
        self._said_at_ms: dict[type, int] = {}
        self._recount_at: tuple[EpochIndex, int] | None = None
        """When the parameters of which epoch are recounted, if it does not end before."""
        self.is_leaving = False

    def take_up(self, state: State) -> None:
        """Say what this state of the run asks for, once."""
        if state.phase is Phase.COOLDOWN:
            self._say_final(state)
            self._have_recounted(state)
        elif state.phase is not Phase.FINISHED:
            self._ask_to_join(state)
        if state.phase is Phase.WARMUP:
            self._say_warm(state)
        elif state.phase is Phase.TRAIN:
            self._say_ready(state)

    def forget_before(self, state: State) -> None:
        """Keep only what is still worth repeating."""
        self._said = {
            kind: one for kind, one in self._said.items() if self._is_current(one.message, state)
        }

    def list_repeats(self, state: State) -> list[Envelope]:
        """What was said and perhaps not heard."""
        self.forget_before(state)
        return list(self._said.values())

    def leave(self, state: State, reason: str) -> None:
        """Say that we go, if anybody counts on us."""
        self.is_leaving = True
        is_participant = any(one.peer == self._me for one in state.participants)
        if is_participant and state.phase is not Phase.FINISHED:
            self._actions.say(Withdraw(state.epoch, reason, self._next_nonce(state)))

    def _ask_to_join(self, state: State) -> None:
        """Whoever has no part in this epoch or the next asks to be in the next."""
        if self.is_leaving or self._takes_part(state) or self._waits_for_answer(state):
            return
        account = state.find_account(self._me)
        if account is None or not account.is_banned:
            self._say(replace(self._join, nonce=self._next_nonce(state)))

    def _waits_for_answer(self, state: State) -> bool:
        """Whether a join of ours that may still be decided was said lately."""
        said = self._said.get(Join)
        is_new = said is not None and self._is_newer(said.message, state)
        return is_new and self._has_said_lately(Join)

    def _say_warm(self, state: State) -> None:
        is_entering = any(one.peer == self._me for one in state.entrants)
        statement = warm_statement(state)
        if is_entering and not self._has_said(statement) and self._own.are_those_of(state):
            self._say(statement)

    def _say_ready(self, state: State) -> None:
        """Whoever came during an epoch may have work in it, once it follows the parameters."""
        is_waiting = any(one.peer == self._me for one in state.applicants)
        is_able = is_waiting and not state.is_ending and Role.TRAINER in self._join.roles
        is_near = self._own.applied + _MOST_BEHIND >= state.closed_count
        statement = ready_statement(state)
        if is_able and is_near and not self._has_said(statement) and self._own.are_those_of(state):
            self._say(statement)

    def _say_final(self, state: State) -> None:
        roots = self._own.vouched_at(state.closed_count, state.root_count_of(self._me))
        if roots is not None and self._me in closing_voters(state):
            statement = final_attestation(state, roots)
            if not self._has_said(statement):
                self._say(statement)

    def _have_recounted(self, state: State) -> None:
        """Where holders contradict each other, or are gone, somebody has to find out who is right.

        Not at once: it takes the memory of another model, and most epochs end by themselves.
        """
        now_ms = self._actions.now_ms
        if self._recount_at is None or self._recount_at[0] != state.epoch:
            due_ms = now_ms + state.rules.cooldown_ms + RECOUNT_AFTER_MS
            self._recount_at = state.epoch, due_ms
        elif now_ms >= self._recount_at[1] and self._me in list_closers(state):
            self._recount_at = state.epoch, now_ms + RECOUNT_AFTER_MS
            if Recount not in self._said:
                tier, rounds = state.largest_known_tier, state.closed_count
                self._actions.do(RecountParameters(state.epoch, tier, rounds))

    def say_recounted(self, state: State, recounted: ParametersRecounted) -> None:
        """Say what our recount came to, if the epoch has not ended without it."""
        if state.phase is Phase.COOLDOWN and state.epoch == recounted.epoch:
            self._say(recount_statement(state, recounted.roots))

    def _say(self, message: Any) -> None:
        self._said[type(message)] = self._actions.say(message)
        self._said_at_ms[type(message)] = self._actions.now_ms

    def _has_said(self, message: Any) -> bool:
        """Whether this need not be said again yet: repeats are only made where nothing moves."""
        said = self._said.get(type(message))
        is_same = said is not None and bool(said.message == message)
        return is_same and self._has_said_lately(type(message))

    def _has_said_lately(self, kind: type) -> bool:
        return self._actions.now_ms < self._said_at_ms[kind] + ASK_AGAIN_MS

    def _is_current(self, message: Any, state: State) -> bool:
        if isinstance(message, Join):
            return not self._takes_part(state) and self._is_newer(message, state)
        if isinstance(message, WarmupDone):
            wanted = {Phase.WARMUP: warm_statement, Phase.TRAIN: ready_statement}.get(state.phase)
            return wanted is not None and message == wanted(state)
        return state.phase is Phase.COOLDOWN and message.epoch == state.epoch

    def _takes_part(self, state: State) -> bool:
        waiting = {one.peer for one in (*state.applicants, *state.entrants)}
        return self._me in waiting or self._me in {one.peer for one in state.active_members}

    def _is_newer(self, join: Join, state: State) -> bool:
        """Whether the log has nothing as new as this of our coming and going."""
        account = state.find_account(self._me)
        return account is None or join.nonce > account.nonce

    def _next_nonce(self, state: State) -> int:
        """Newer than every earlier join and withdrawal of ours."""
        account = state.find_account(self._me)
        wall_ms = self._actions.now_ms + self._clock_offset_ms  # behind, on a machine that slept
        return max(wall_ms, state.time_ms, account.nonce + 1 if account is not None else 0)
