"""A member's audit duties: its verdicts, others' accusations, and the last audit of a trainer.

Routine audits are drawn in secret by the driver, since a member has no randomness.
"""

from __future__ import annotations

from dataclasses import replace

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import (
    can_audit,
    compute_closing_ms,
    is_closing,
    is_of_use,
    list_judges,
    list_unaudited,
)
from psyche_p2p.coordinator.state.committee import rank
from psyche_p2p.ids import PeerId
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import AuditAtOnce
from psyche_p2p.member.inputs import AuditEnded
from psyche_p2p.wire import Verdict


class AuditDuties:
    """Requests the urgent audits once each, and repeats verdicts until the log has them.

    Nothing is persisted: a restarted peer finds the open accusations in the log.
    """

    def __init__(self, me: PeerId, actions: Actions) -> None:
        self._me = me
        self._actions = actions
        self._verdicts: list[Verdict] = []
        """Our verdicts that the log lacks."""
        self._requested: set[AuditAtOnce] = set()
        self._running: set[AuditAtOnce] = set()

    def on_state(self, state: State) -> None:
        """Judge the accusations, and audit one unproven trainer after another that has stopped."""
        self._verdicts = [own for own in self._verdicts if is_of_use(state, self._me, own)]
        accused, unaudited = self._list_accused(state), self._list_unaudited(state)
        self._requested.intersection_update((*accused, *unaudited))
        self._running &= self._requested
        for request in (*accused, *unaudited):
            if request not in self._requested and (request.work or not self._running):
                self._requested.add(request)
                self._running.add(request)
                self._actions.do(request)

    def on_ended(self, ended: AuditEnded, state: State) -> None:
        """Publish an audit's verdict, if the log has a use for it."""
        self._running.discard(ended.request)
        if ended.verdict is not None and is_of_use(state, self._me, ended.verdict):
            self._verdicts.append(ended.verdict)
            self._actions.publish(ended.verdict)
        self.on_state(state)

    def repeat(self) -> None:
        """Send our verdicts again: gossip may lose them, and anti-entropy does not cover them."""
        for verdict in self._verdicts:
            self._actions.publish(verdict)

    def holds_up_end(self, state: State, wall_ms: int) -> bool:
        """Return True while the run's end should wait for our audits, or for their confirmation."""
        me = state.principal_of(self._me)
        is_accusing = any(me in accusation.signers for accusation in state.accusations)
        is_busy = bool(self._running or self._verdicts) or is_accusing
        return is_busy and wall_ms < state.phase_since_ms + compute_closing_ms(state)

    def _list_accused(self, state: State) -> list[AuditAtOnce]:
        me = state.principal_of(self._me)
        is_voter = any(voter.peer == self._me for voter in state.voters)
        awaited = (
            old.verdict
            for old in state.accusations
            # one that we have signed is replayed once more if our word alone would now convict
            if me not in old.signers or is_of_use(state, self._me, old.verdict)
        )
        return [
            AuditAtOnce(verdict.peer, replace(verdict, is_failed=False))
            for verdict in awaited
            if is_voter and me in list_judges(state, verdict.peer, verdict.tier)
            if verdict not in self._verdicts
        ]

    def _list_unaudited(self, state: State) -> list[AuditAtOnce]:
        """List those that have left, and at the run's end all; each peer in an order of its own."""
        me = state.find_member(self._me)
        if me is None or not state.rules.audit_permille or not state.is_trusted(self._me):
            return []
        training = () if is_closing(state) else {member.peer for member in state.active_members}
        stopped = (peer for peer in list_unaudited(state) if peer not in training)
        return [
            AuditAtOnce(peer)
            for peer in rank(stopped, state.genesis, "audit", self._me.encode())
            if can_audit(state, me, peer, state.rules.max_tier)
        ]
