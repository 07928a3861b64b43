"""A member's audit duties: what it asks its driver to re-execute, and with how much time."""

from __future__ import annotations

from dataclasses import replace

from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator import Mempool, State
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.rounds import grace_ms
from psyche_p2p.ids import PeerId
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.audits import AuditDuties, compute_allowance_s
from psyche_p2p.member.effects import RepeatWork
from tests.unit.coordinator.test_audits import audited, others, verdict


def test_audit_is_requested_once_of_its_auditor_and_of_each_judge() -> None:
    world = audited()
    state = replace(world.state, audits=world.state.audits[:1])
    (audit,) = state.audits
    mempool = Mempool(state)
    assert mempool.take(world.envelope(audit.auditor, verdict(audit)))

    def request(peer: PeerId, now: State = state) -> list[bool]:
        actions = Actions(IdentitySigner(world.people[peer], now.run_id, now.genesis), mempool)
        duties = AuditDuties(peer, mempool, actions)
        duties.on_state(now)
        duties.on_state(now)
        return [work.is_accused for work in actions.take_effects() if isinstance(work, RepeatWork)]

    judge = others(world, audit)[0]
    assert (request(audit.auditor), request(judge)) == ([False], [True])
    assert request(audit.peer) == []
    assert request(judge, replace(state, audits=(replace(audit, declined=(judge,)),))) == []


def test_audits_get_no_turn_after_a_missed_round_or_before_a_pause() -> None:
    state = audited().state
    member = state.members[0]
    allowance_s = compute_allowance_s(state, member.peer)
    assert allowance_s is not None
    assert 0 < 1000 * allowance_s < grace_ms(state)
    late = replace(member, missed_rounds=1)
    paused = replace(member, paused_until_round=state.next_round + 1)
    for changed in (late, paused):
        assert compute_allowance_s(with_members(state, {member.peer: changed}), member.peer) is None
