"""A member's part in audits: it repeats the work that it is drawn for, accuses, and judges."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import find_audit, list_judges, list_suspects
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.ids import PeerId, RoundIndex
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import FindSuspect, RepeatWork, Send
from psyche_p2p.member.inputs import SuspectFound, WorkRepeated
from psyche_p2p.wire import Envelope, Verdict
from psyche_p2p.wire.records import Audit

_Key: TypeAlias = tuple[PeerId, RoundIndex]


class AuditDuties:
    """Has each audit done once, and says what came of it until the log has settled it.

    Nothing is written down: whoever is started anew does it again, and comes to the same.
    """

    def __init__(self, me: PeerId, mempool: Mempool, actions: Actions) -> None:
        self._me = me
        self._mempool = mempool
        self._actions = actions
        self._open: dict[_Key, Audit] = {}
        self._asked: set[_Key] = set()
        self._said: dict[_Key, Envelope] = {}
        self._odd: dict[RoundIndex, PeerId | None] = {}
        """By first round, whom our searches have found; None while they look."""
        self._closed_count = RoundIndex(0)

    def take_up(self, state: State) -> None:
        """Begin with the audits that are ours to do, or that need our judgement.

        Gossip may lose a verdict, and nobody is asked for one: so it is said again every round.
        """
        audits = (*state.audits, *self._list_found(state))
        self._open = {(one.peer, one.first_round): one for one in audits}
        known = {one.first_round for one in state.audits}
        known.update(one.first_round for one in state.searches)
        self._asked = {key for key in self._asked if key[1] in known}  # also of who is away
        self._said = {key: one for key, one in self._said.items() if key in self._open}
        for key, audit in self._open.items():
            is_known = state.find_member(audit.peer) is not None
            if is_known and key not in self._asked and self._is_ours(state, audit):
                self._asked.add(key)
                self._actions.do(RepeatWork(audit, is_accused=audit.auditor != self._me))
        if state.closed_count > self._closed_count:
            for envelope in self._said.values():
                self._actions.do(Send(envelope, is_repeat=True))
        self._closed_count = state.closed_count

    def _list_found(self, state: State) -> Iterator[Audit]:
        """What searches have come to, ours and those of others who accuse somebody."""
        self._odd = {
            first: peer
            for first, peer in self._odd.items()
            if any(one.first_round == first for one in state.searches)
        }
        for search in state.searches:
            first = search.first_round
            if search.auditor == self._me and first not in self._odd:
                self._odd[first] = None
                rounds = state.rules.reset_interval_rounds
                self._actions.do(FindSuspect(first, rounds, list_suspects(state, search)))
            peer = self._odd.get(first) or self._mempool.find_accused(search)
            audit = None if peer is None else find_audit(state, peer, first)
            if audit is not None:
                yield audit

    def _is_ours(self, state: State, audit: Audit) -> bool:
        if audit.auditor == self._me:
            return True
        return self._mempool.is_accused(audit) and self._me in list_judges(state, audit)

    def on_found(self, event: SuspectFound) -> None:
        """Our search has found somebody: repeat its work when the next block comes."""
        self._odd[event.first_round] = event.peer

    def on_repeated(self, event: WorkRepeated) -> None:
        """The work was done again: accuse, judge an accusation, or pass a probation window."""
        key = (event.peer, event.first_round)
        audit = self._open.get(key)
        if audit is not None and (
            event.is_failed or audit.is_probation or audit.auditor != self._me
        ):
            self._said[key] = self._actions.say(Verdict(*key, event.is_failed))
