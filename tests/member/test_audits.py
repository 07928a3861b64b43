"""What a member has repeated: each trainer's work once."""

from __future__ import annotations

from dataclasses import replace

from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator import Mempool, State
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.audits import AuditDuties
from psyche_p2p.member.effects import FindSuspect, RepeatWork
from psyche_p2p.member.inputs import SuspectFound
from psyche_p2p.wire.records import MemberStatus
from tests.coordinator.test_audits import audited


def test_whoever_seemed_odd_and_comes_back_is_not_audited_again() -> None:
    """Its work was repeated before; and the trainers' time is short when somebody comes back."""
    world = audited()
    state = replace(world.state, audits=())
    (search, *_) = state.searches
    odd = next(one for one in state.members if one.peer != search.auditor)
    mempool = Mempool(state)
    signer = IdentitySigner(world.people[search.auditor], state.run_id, state.genesis)
    actions = Actions(signer, mempool)
    audits = AuditDuties(search.auditor, mempool, actions)

    def take_up(now: State) -> list[type]:
        audits.take_up(now)
        return [type(one) for one in actions.take_effects()]

    assert FindSuspect in take_up(state)
    audits.on_found(SuspectFound(search.first_round, odd.peer))
    assert take_up(state) == [RepeatWork]
    gone = replace(odd, status=MemberStatus.DROPPED)
    assert take_up(with_members(state, {odd.peer: gone})) == []
    assert take_up(state) == []
