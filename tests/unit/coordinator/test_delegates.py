"""Delegates: further machines of a member, which train beside it and share its one voice."""

from __future__ import annotations

from collections import Counter

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import State, committee_at
from psyche_p2p.coordinator.epochs import count_late_places
from psyche_p2p.coordinator.membership import eject
from psyche_p2p.coordinator.state.invitations import MAX_DELEGATES
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.messages import OwnerAction, Withdraw
from psyche_p2p.wire.records import Delegation, MemberStatus, Trust
from tests.support.coordinator.invited import (
    FOUNDERS,
    MEMBER,
    begin_next_epoch,
    close_rounds,
    join_with,
    make_admit,
    make_code,
    start_invited,
)
from tests.support.coordinator.world import World, identity
from tests.unit.coordinator.test_owner import order

LAPTOP, SERVER, GUEST = identity(10), identity(11), identity(12)


def with_delegates(world: World, delegates: list[Identity]) -> World:
    code = make_code(world.run_id, MEMBER, uses=len(delegates))
    world.decide(*(make_admit(world, key, code.ticket(key)) for key in delegates))
    return world


def withdraw(world: World, key: Identity) -> None:
    world.wait(1)
    withdrawal = world.sign(key.peer_id, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(key.peer_id, withdrawal.message, withdrawal.signature))
    world.dead.add(key.peer_id)


def count_samples(state: State) -> Counter[PeerId]:
    samples: Counter[PeerId] = Counter()
    for slot in state.open_rounds[-1].slots:
        samples[state.principal_of(slot.trainer)] += slot.batch.size
    return samples


def earned(state: State, key: Identity) -> int:
    account = state.find_account(key.peer_id)
    assert account is not None
    return account.earned_points


@pytest.mark.slow
def test_100_delegates_add_no_voice_and_less_than_a_third_of_the_samples() -> None:
    alone = start_invited()
    crowd = with_delegates(start_invited(), [identity(100 + n) for n in range(100)])
    for _ in range(3):
        for world in (alone, crowd):
            begin_next_epoch(world)
            close_rounds(world, 2)
        state = crowd.state
        assert len(state.active_members) == FOUNDERS + 100
        assert set(committee_at(state)) == set(committee_at(alone.state))
        trusts = Counter(slot.trust for slot in state.open_rounds[-1].slots)
        assert trusts == {Trust.TRUSTED: FOUNDERS, Trust.DELEGATED: 4}
        assert count_samples(state) - count_samples(alone.state) == {MEMBER.peer_id: 11}
        assert count_samples(alone.state).total() == 24
        assert state.open_rounds[-1].fault_bound == alone.state.open_rounds[-1].fault_bound
        assert earned(state, MEMBER) > earned(alone.state, MEMBER)
        assert count_late_places(state, ()) == count_late_places(alone.state, ())


def test_idle_delegates_do_not_keep_a_new_member_out() -> None:
    world = with_delegates(start_invited(), [identity(100 + n) for n in range(20)])
    close_rounds(world, 3)
    join_with(world, GUEST, make_code(world.run_id, salt=1))
    close_rounds(world, 1)
    assert world.state.find_member(GUEST.peer_id) is not None


@pytest.mark.slow
def test_delegate_takes_over_slot_and_vote_and_earns_for_its_member() -> None:
    world = with_delegates(start_invited(), [LAPTOP, SERVER])
    close_rounds(world, 3)
    withdraw(world, MEMBER)
    before = earned(world.state, MEMBER)
    close_rounds(world, 4)
    assert MEMBER.peer_id in count_samples(world.state)
    assert earned(world.state, MEMBER) > before
    assert earned(world.state, LAPTOP) == earned(world.state, SERVER) == 0
    begin_next_epoch(world)
    assert len({LAPTOP.peer_id, SERVER.peer_id}.intersection(committee_at(world.state))) == 1
    world.dead.clear()
    world.decide(make_admit(world, MEMBER, None))
    begin_next_epoch(world)
    assert len(committee_at(world.state)) == FOUNDERS, "the member's return adds no vote"


@pytest.mark.slow
def test_member_and_delegate_both_train_and_the_member_speaks() -> None:
    world = start_invited()
    join_with(world, GUEST, make_code(world.run_id), tier=2)
    join_with(world, SERVER, make_code(world.run_id, GUEST, salt=1), tier=0)
    begin_next_epoch(world)
    trusts = {slot.trainer: slot.trust for slot in world.state.open_rounds[-1].slots}
    assert (trusts[GUEST.peer_id], trusts[SERVER.peer_id]) == (Trust.TRUSTED, Trust.DELEGATED)
    close_rounds(world, 1)
    assert world.state.closed_rounds[-1].delegations == (Delegation(SERVER.peer_id, GUEST.peer_id),)


@pytest.mark.slow
def test_delegate_and_member_count_once_in_the_fault_bound() -> None:
    world = start_invited()
    for salt, key in enumerate((GUEST, identity(13))):
        join_with(world, key, make_code(world.run_id, salt=salt), tier=1)
    begin_next_epoch(world)
    join_with(world, SERVER, make_code(world.run_id, GUEST, salt=2), tier=0)
    close_rounds(world, 3)
    opened = world.state.open_rounds[-1]
    assert SERVER.peer_id in {slot.trainer for slot in opened.slots}
    assert (len(opened.slots), opened.fault_bound) == (7, 1), "seven keys would make it 2"


def test_delegate_cannot_invite() -> None:
    world = with_delegates(start_invited(), [LAPTOP])
    with pytest.raises(Rejected, match="neither the owner nor a full member"):
        join_with(world, SERVER, make_code(world.run_id, LAPTOP, salt=1))


@pytest.mark.slow
def test_delegates_of_a_member_are_bounded() -> None:
    world = with_delegates(start_invited(), [identity(100 + n) for n in range(MAX_DELEGATES)])
    with pytest.raises(Rejected, match=f"has {MAX_DELEGATES} delegates already"):
        join_with(world, LAPTOP, make_code(world.run_id, MEMBER, salt=1))


def test_voter_of_an_open_run_does_not_become_a_delegate() -> None:
    world = start_invited(members={"open": True})
    world.decide(make_admit(world, GUEST, None))
    world.wait(1)
    assert not join_with(world, GUEST, make_code(world.run_id, MEMBER)).is_delegate(GUEST.peer_id)


def is_banned(state: State, key: Identity) -> bool:
    account = state.find_account(key.peer_id)
    return account is not None and account.is_banned


@pytest.mark.slow
def test_ejecting_a_delegate_ejects_its_member_and_the_other_delegates() -> None:
    world = with_delegates(start_invited(), [LAPTOP, SERVER])
    begin_next_epoch(world)
    state = eject(world.state, LAPTOP.peer_id)
    gone = {member.peer for member in state.members if member.status is MemberStatus.EJECTED}
    assert gone == {MEMBER.peer_id, LAPTOP.peer_id, SERVER.peer_id}
    world.state = state
    with pytest.raises(Rejected, match="neither the owner nor a full member"):
        join_with(world, GUEST, make_code(world.run_id, MEMBER, salt=1))


def test_owner_bans_one_delegate_or_a_member_with_all_its_delegates() -> None:
    world = with_delegates(start_invited(), [LAPTOP, SERVER])
    state = order(world, OwnerAction.BAN, LAPTOP.peer_id)
    assert [is_banned(state, key) for key in (MEMBER, LAPTOP, SERVER)] == [False, True, False]
    assert is_banned(order(world, OwnerAction.BAN, MEMBER.peer_id), SERVER)


@pytest.mark.slow
def test_member_keeps_its_points_if_its_delegate_is_banned() -> None:
    world = with_delegates(start_invited(), [LAPTOP, SERVER])
    close_rounds(world, 4)
    assert earned(order(world, OwnerAction.BAN, SERVER.peer_id), MEMBER) > 0


def test_owner_promotes_a_delegate() -> None:
    world = with_delegates(start_invited(), [LAPTOP])
    order(world, OwnerAction.INVITE, LAPTOP.peer_id)
    begin_next_epoch(world)
    assert {MEMBER.peer_id, LAPTOP.peer_id} <= set(committee_at(world.state))
