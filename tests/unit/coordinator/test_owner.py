"""The owner's bans and invitations override the configuration and a peer's past."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import Height, PeerId
from psyche_p2p.coordinator import State
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import OwnerCommand
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.world import (
    START_MS,
    World,
    admit,
    identity,
    make_config,
    make_join,
    require_welcome,
    total_points,
)
from tests.unit.coordinator.test_misconduct import double_vote, proofs, vote

OWNER, MEMBER, JOINER = identity(40), identity(2), identity(30)


def start(**members: object) -> World:
    return World.start(make_config(run={"owner": OWNER.peer_id}, members=members), 4)


def order(world: World, action: OwnerAction, peer: PeerId | None) -> State:
    statement = OwnerOrder(action, world.state.owner_nonce + 1, peer)
    return world.decide(OwnerCommand(statement, world.sign(OWNER.peer_id, statement).signature))


def join(world: World, nonce: int) -> State:
    return world.decide(admit(JOINER, make_join(nonce=nonce), world.state.run_id))


def test_a_banned_member_loses_its_place_and_its_pending_points() -> None:
    world = start()
    world.run_until(Phase.TRAIN, rounds=2)
    state = order(world, OwnerAction.BAN, MEMBER.peer_id)
    member, account = state.find_member(MEMBER.peer_id), state.find_account(MEMBER.peer_id)
    assert member is not None
    assert account is not None
    assert (member.status, account.epoch_points) == (MemberStatus.EJECTED, 0)
    points = total_points(state)
    assert points["issued"] == points["forfeited"] + points["settled"] + points["pending"]
    with pytest.raises(Rejected, match="has been ejected from this run"):
        require_welcome(state, MEMBER.peer_id)
    world.dead.add(MEMBER.peer_id)
    world.run_until(Phase.TRAIN, rounds=5)


def test_banned_peer_is_no_full_member_though_the_configuration_names_it() -> None:
    world = start(allowlist=[identity(number).peer_id for number in range(1, 5)])
    assert world.state.roster.is_invited(MEMBER.peer_id)
    assert not order(world, OwnerAction.BAN, MEMBER.peer_id).roster.is_invited(MEMBER.peer_id)


def test_nonce_of_the_last_order_is_spent() -> None:
    world = start()
    nonce = order(world, OwnerAction.BAN, JOINER.peer_id).owner_nonce
    signed = world.sign(OWNER.peer_id, OwnerOrder(OwnerAction.INVITE, nonce, JOINER.peer_id))
    with pytest.raises(Rejected, match="not newer than the owner's last"):
        world.decide(OwnerCommand(signed.message, signed.signature))


def test_unknown_peer_can_be_banned_and_invited_again() -> None:
    world = start()
    order(world, OwnerAction.BAN, JOINER.peer_id)
    with pytest.raises(Rejected, match="has been ejected from this run"):
        join(world, START_MS + 1)
    order(world, OwnerAction.INVITE, JOINER.peer_id)
    join(world, START_MS + 1)


def test_invitation_overrides_allowlist_and_denylist() -> None:
    named = [identity(index).peer_id for index in range(1, 5)]
    for members in ({"allowlist": named}, {"denylist": [JOINER.peer_id]}):
        world = start(**members)
        with pytest.raises(Rejected, match=r"is not invited|\(members\.denylist\)"):
            join(world, START_MS + 1)
        order(world, OwnerAction.INVITE, JOINER.peer_id)
        state = join(world, START_MS + 1)
        assert JOINER.peer_id in {applicant.peer for applicant in state.applicants}
        with pytest.raises(Rejected, match="is invited already"):
            order(world, OwnerAction.INVITE, JOINER.peer_id)


def test_an_order_names_a_peer_if_it_is_about_one() -> None:
    world = start()
    for action, peer in ((OwnerAction.PAUSE, JOINER.peer_id), (OwnerAction.BAN, None)):
        with pytest.raises(Rejected, match="only a ban and an invitation name a peer"):
            order(world, action, peer)


def test_pardoned_peer_is_ejected_only_for_later_offenses() -> None:
    world, peer = start(), MEMBER.peer_id
    world.run_until(Phase.TRAIN, rounds=2)
    old = proofs(world, peer)
    world.decide(old[0])
    order(world, OwnerAction.INVITE, peer)
    for proof in old:
        with pytest.raises(Rejected, match="has forgiven"):
            world.decide(proof)
    now = replace(vote(), height=Height(world.state.height + 1))
    state = world.decide(double_vote(world, peer, now, replace(now, block_hash=None)))
    with pytest.raises(Rejected, match="has been ejected from this run"):
        require_welcome(state, peer)
