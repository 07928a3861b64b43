"""A member's audit duties: re-executing sampled work as an auditor or judge, and its verdicts."""

from __future__ import annotations

from typing import TypeAlias

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import list_judges
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.rounds import grace_ms
from psyche_p2p.ids import PeerId, RoundIndex
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import RepeatWork, Send
from psyche_p2p.wire import Envelope, Verdict
from psyche_p2p.wire.records import Audit

_Key: TypeAlias = tuple[PeerId, RoundIndex]
_GRACE_SHARE = 0.75
"""The share of the grace period that a round's training and auditing may fill together."""
_SLICES = 4
"""A replayed micro-batch has at most 1/N of the samples that the auditor trains in a round."""


def compute_allowance_s(state: State, peer: PeerId) -> float | None:
    """Return the time that a peer may spend on a round's training and auditing together.

    None means that it audits only when idle: it missed its last round, or is about to be paused.
    """
    member = state.find_member(peer)
    if member is None or member.missed_rounds or member.paused_until_round > state.closed_count:
        return None
    return _GRACE_SHARE * grace_ms(state) / 1000


class AuditDuties:
    """Requests each audit once, and repeats its verdict until the log has settled it.

    Nothing is persisted: a restarted peer re-executes the work and reaches the same verdict.
    """

    def __init__(self, me: PeerId, mempool: Mempool, actions: Actions) -> None:
        self._me = me
        self._mempool = mempool
        self._actions = actions
        self._verdicts: dict[_Key, Envelope | None] = {}
        """Our verdict on each open audit that we have begun; None while it runs."""
        self._closed_count = RoundIndex(0)

    def on_state(self, state: State) -> None:
        """Start the audits for which this peer is the auditor, or a judge of an accusation.

        Gossip may lose a verdict and anti-entropy does not cover them, so they are resent every
        round.
        """
        audits = {(a.peer, a.first_round): a for a in state.audits if self._me not in a.declined}
        self._verdicts = {key: said for key, said in self._verdicts.items() if key in audits}
        for key, audit in audits.items():
            if key not in self._verdicts and self._is_ours(state, audit):
                self._verdicts[key] = None
                self._actions.do(self._make_request(state, audit))
        if state.closed_count > self._closed_count:
            for envelope in filter(None, self._verdicts.values()):
                self._actions.do(Send(envelope, is_repeat=True))
        self._closed_count = state.closed_count

    def on_verdict(self, verdict: Verdict) -> None:
        """Publish a re-execution's verdict, if its audit is still open."""
        key = (verdict.peer, verdict.first_round)
        if key in self._verdicts:
            self._verdicts[key] = self._actions.publish(verdict)

    def _make_request(self, state: State, audit: Audit) -> RepeatWork:
        """Describe an audit for the driver."""
        blobs = (blob for closed in state.closed_rounds for blob in closed.work)
        samples = max((blob.batch.size for blob in blobs if blob.trainer == self._me), default=0)
        return RepeatWork(audit, audit.auditor != self._me, max(1, samples // _SLICES))

    def _is_ours(self, state: State, audit: Audit) -> bool:
        if audit.auditor == self._me:
            return True
        return self._mempool.is_accused(audit) and self._me in list_judges(state, audit)
