"""Joining, leaving, and who may not."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.coordinator import (
    AnyCommand,
    Statements,
    committee_at,
    due_commands,
    genesis_state,
    membership,
)
from psyche_p2p.coordinator.membership import eject
from psyche_p2p.coordinator.state.ledger import Ledger
from psyche_p2p.errors import Rejected
from psyche_p2p.identity import Identity
from psyche_p2p.ids import EpochIndex, PeerId, RunId, SchemaHash, Tier
from psyche_p2p.wire import Capabilities, Phase, Role, Withdraw
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.records import Account, MemberStatus
from tests.coordinator.world import (
    SCHEMA,
    START_MS,
    World,
    admit,
    identity,
    make_config,
    make_genesis,
    make_join,
    require_welcome,
)

NEWCOMER = identity(30)


def withdrawal(
    world: World, peer: PeerId, epoch: int | None = None, nonce: int = START_MS + 1
) -> Release:
    about = world.state.epoch if epoch is None else EpochIndex(epoch)
    said = world.say(peer, Withdraw(about, "bye", nonce))
    return Release(peer, said.message, said.signature)


def test_another_schema_is_refused_with_both_hashes() -> None:
    world = World.start(make_config())
    other = SchemaHash(bytes(range(32)))
    join = replace(make_join(), schema_hash=other)
    with pytest.raises(Rejected) as caught:
        world.decide(admit(NEWCOMER, join, world.run_id))
    assert other.hex() in str(caught.value)
    assert SCHEMA.hex() in str(caught.value)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"roles": ()}, "at least one role"),
        ({"roles": (Role.WITNESS, Role.TRAINER)}, "rising order"),
        ({"roles": (Role.TRAINER, Role.TRAINER)}, "each once"),
        ({"tier": Tier(3)}, "tier 3, this run allows 0 to 2"),
        ({"addresses": ("/ip4/1.2.3.4/tcp/1",) * 9}, "9 addresses"),
        ({"addresses": ("x" * 257,)}, "at most 256 ASCII characters"),
        ({"addresses": ("/dns4/\u00e9",)}, "ASCII"),
        ({"capabilities": Capabilities(1, 1, "x" * 129)}, "more than 128 characters"),
        ({"name": "x" * 33}, "more than 32 characters"),
    ],
)
def test_joins_that_mean_nothing(changes: dict[str, Any], reason: str) -> None:
    world = World.start(make_config())
    with pytest.raises(Rejected, match=reason):
        world.decide(admit(NEWCOMER, replace(make_join(), **changes), world.run_id))


def test_lists_of_invited_and_blocked_peers() -> None:
    peers = [identity(index).peer_id for index in range(1, 5)]
    invited = World.start(make_config(members={"allowlist": peers}))
    with pytest.raises(Rejected, match="not invited"):
        invited.decide(admit(NEWCOMER, make_join(), invited.run_id))
    blocking = World.start(make_config(members={"denylist": [NEWCOMER.peer_id]}))
    with pytest.raises(Rejected, match="blocked"):
        blocking.decide(admit(NEWCOMER, make_join(), blocking.run_id))


def test_a_join_is_the_peers_own_and_of_this_run() -> None:
    world = World.start(make_config())
    foreign = admit(NEWCOMER, make_join(), RunId(bytes(32)))
    with pytest.raises(Rejected, match="did not sign this Join"):
        world.decide(foreign)
    stolen = replace(admit(NEWCOMER, make_join(), world.run_id), peer=identity(31).peer_id)
    with pytest.raises(Rejected, match="did not sign this Join"):
        world.decide(stolen)


def test_the_newest_join_wins_and_old_ones_are_not_replayed() -> None:
    world = World.start(make_config())
    at = START_MS
    world.decide(admit(NEWCOMER, make_join(nonce=at, tier=1), world.run_id))
    for nonce in (at - 1, at):
        with pytest.raises(Rejected, match="not newer"):
            world.decide(admit(NEWCOMER, make_join(nonce=nonce), world.run_id))
    world.decide(admit(NEWCOMER, make_join(nonce=at + 1, tier=2), world.run_id))
    joins = [one.join for one in world.state.applicants if one.peer == NEWCOMER.peer_id]
    assert [join.tier for join in joins] == [2]
    world.decide(withdrawal(world, NEWCOMER.peer_id, nonce=at + 3))
    for nonce in (at + 1, at + 3):
        with pytest.raises(Rejected, match="not newer"):
            world.decide(admit(NEWCOMER, make_join(nonce=nonce), world.run_id))


def test_a_joiner_in_the_middle_that_is_not_ready_waits_for_the_next_epoch() -> None:
    world = World.start(make_config())
    world.run_until(Phase.TRAIN, rounds=2)
    world.dead.add(NEWCOMER.peer_id)
    world.decide(admit(NEWCOMER, make_join(), world.run_id))
    world.run_until(Phase.TRAIN, rounds=4)
    assert world.state.find_member(NEWCOMER.peer_id) is None
    world.dead.clear()
    world.wait(1000)
    world.run_until(Phase.COOLDOWN)
    world.run_until(Phase.TRAIN)
    assert world.state.find_member(NEWCOMER.peer_id) is not None


def test_a_member_that_leaves_is_not_waited_for() -> None:
    world = World.start(make_config(), 5)
    world.run_until(Phase.TRAIN, rounds=2)
    leaver = world.state.members[0].peer
    world.decide(withdrawal(world, leaver))
    world.dead.add(leaver)
    assert leaver not in committee_at(world.state)
    assert world.step()
    world.run_until(Phase.FINISHED)


@pytest.mark.parametrize("epoch", [1, 7])
def test_a_withdrawal_of_another_epoch_is_stale(epoch: int) -> None:
    world = World.start(make_config())
    with pytest.raises(Rejected, match=f"epoch {epoch}"):
        world.decide(withdrawal(world, world.state.members[0].peer, epoch))


def test_who_comes_back_is_not_sent_away_by_what_it_said_before() -> None:
    """Everyone has the withdrawal still, and it is of this epoch."""
    world = World.start(make_config(), 5)
    world.run_until(Phase.TRAIN, rounds=1)
    leaver = world.state.members[0].peer
    gone, at = withdrawal(world, leaver), START_MS + 1
    world.decide(gone)
    with pytest.raises(Rejected, match="does not take part"):
        world.decide(gone)
    with pytest.raises(Rejected, match="not newer"):
        world.decide(admit(world.people[leaver], make_join(nonce=at), world.run_id))
    world.decide(admit(world.people[leaver], make_join(nonce=at + 1), world.run_id))
    with pytest.raises(Rejected, match="has asked to join since"):
        world.decide(gone)
    assert leaver in {one.peer for one in world.state.applicants}
    world.decide(withdrawal(world, leaver, nonce=at + 2))
    assert leaver not in {one.peer for one in world.state.applicants}


def test_only_those_who_take_part_can_leave_and_only_by_themselves() -> None:
    world = World.start(make_config())
    with pytest.raises(Rejected, match="does not take part"):
        world.decide(withdrawal(world, NEWCOMER.peer_id))
    release = withdrawal(world, world.state.members[0].peer)
    with pytest.raises(Rejected, match="did not sign this Withdraw"):
        world.decide(replace(release, peer=world.state.members[1].peer))


def test_the_last_voter_stays() -> None:
    world = World.start(make_config(), 2)
    first, last = (member.peer for member in world.state.members)
    world.decide(withdrawal(world, first))
    with pytest.raises(Rejected, match="last voter"):
        world.decide(withdrawal(world, last))


def test_of_more_applicants_than_places_some_are_drawn_and_strangers_ask_again() -> None:
    config = make_config(members={"max_members": 6})
    world = World.start(config, 4)
    for index in range(20, 30):
        world.decide(admit(identity(index), make_join(), world.run_id))
    world.run_until(Phase.WARMUP)
    entrants = {one.peer for one in world.state.entrants}
    assert len(entrants) == 6
    assert entrants > {member.peer for member in world.state.members}
    assert not world.state.applicants


def test_who_asks_last_displaces_the_stranger_that_asked_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World.start(make_config(), 2)
    monkeypatch.setattr(membership, "MAX_APPLICANTS", 4)
    first, second, third, worker = (identity(number) for number in range(20, 24))
    for who, nonce in ((second, 2), (first, 1)):
        world.decide(admit(who, make_join(nonce=START_MS + nonce), world.run_id))
    with pytest.raises(Rejected, match="4 peers are waiting already"):
        world.decide(admit(third, make_join(nonce=START_MS + 1), world.run_id))
    world.decide(admit(third, make_join(nonce=START_MS + 3), world.run_id))
    founders = {member.peer for member in world.state.members}
    assert waiting(world) == {second.peer_id, third.peer_id, *founders}
    account = Account(worker.peer_id, 1, 7, 0, False)
    world.state = replace(
        world.state, accounts=world.state.accounts.updated({worker.peer_id: account})
    )
    world.decide(admit(worker, make_join(), world.run_id))
    assert waiting(world) == {worker.peer_id, third.peer_id, *founders}


def test_strangers_cannot_have_block_after_block_made_of_a_run_that_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each would stay on every member's disk."""
    world = World.start(make_config(members={"init_min_members": 4}), 2)
    monkeypatch.setattr(membership, "MAX_APPLICANTS", 3)
    first, second = identity(20).peer_id, identity(21).peer_id

    def blocks_due(who: PeerId, nonce: int) -> bool:
        said = Statements(joins=(world.say(who, make_join(nonce=START_MS + nonce)),))
        commands = due_commands(world.state, said, world.clock_ms)
        if commands:
            world.decide(*commands)
        return bool(commands)

    assert blocks_due(first, 1)
    assert not blocks_due(first, 2), "it is waiting already"
    assert not blocks_due(second, 3), "it would only take the other stranger's place"
    monkeypatch.setattr(membership, "MAX_APPLICANTS", 4)
    assert blocks_due(second, 4)


def test_strangers_do_not_take_the_places_of_members(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those who founded the run have not worked yet."""
    world = World.start(make_config(), 4)
    monkeypatch.setattr(membership, "MAX_APPLICANTS", 4)
    with pytest.raises(Rejected, match="4 peers are waiting already"):
        world.decide(admit(NEWCOMER, make_join(nonce=START_MS + 1), world.run_id))


def crowded(monkeypatch: pytest.MonkeyPatch, *waiting: Identity) -> World:
    """Room for two, and only the first is a trainer. It has passed probation, but has no points."""
    committee = {"authorities": [identity(50).peer_id]}
    world = World.start(make_config(committee=committee, members={"init_min_members": 2}), {})
    passed = Account(waiting[0].peer_id, 0, 0, 0, False, has_passed_probation=True)
    world.state = replace(world.state, accounts=Ledger.of([passed]))
    monkeypatch.setattr(membership, "MAX_APPLICANTS", 2)
    for nonce, who in enumerate(waiting):
        role = Role.WITNESS if nonce else Role.TRAINER
        world.decide(admit(who, make_join([role], nonce=START_MS + nonce), world.run_id))
    return world


def due_with(world: World, who: Identity, role: Role) -> tuple[AnyCommand, ...]:
    """What is due when this one asks to join."""
    join = make_join([role], nonce=START_MS + 9)
    said = Statements(joins=(world.say(who.peer_id, join),))
    return due_commands(world.state, said, world.clock_ms)


def test_an_epoch_opens_before_strangers_take_the_places_of_its_trainers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    trainer, second, third = (identity(number) for number in range(20, 23))
    world = crowded(monkeypatch, trainer, second)
    world.wait(2)
    world.decide(*due_with(world, third, Role.WITNESS))
    assert {one.peer for one in world.state.entrants} == {trainer.peer_id, second.peer_id}


def test_a_trainer_comes_back_into_a_room_full_of_strangers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """They wait for a trainer, so its join does not wait for another block."""
    trainer, second, third = (identity(number) for number in range(20, 23))
    world = crowded(monkeypatch, trainer, second, third)
    assert waiting(world) == {second.peer_id, third.peer_id}
    assert not due_with(world, trainer, Role.WITNESS)
    world.decide(*due_with(world, trainer, Role.TRAINER))
    assert waiting(world) == {trainer.peer_id, third.peer_id}


def waiting(world: World) -> set[PeerId]:
    return {one.peer for one in world.state.applicants}


def test_a_dropped_member_may_ask_again() -> None:
    world = World.start(make_config(run={"total_rounds": 40}), 5)
    world.run_until(Phase.TRAIN, rounds=1)
    lost = world.state.members[0].peer
    world.dead.add(lost)
    world.run_until(Phase.TRAIN, rounds=5)
    member = world.state.find_member(lost)
    assert member is not None
    assert member.status is MemberStatus.DROPPED
    world.dead.clear()
    who = world.people[lost]
    world.decide(admit(who, make_join(nonce=world.clock_ms), world.run_id))
    world.wait(1000)
    world.run_until(Phase.COOLDOWN)
    world.run_until(Phase.TRAIN)
    member = world.state.find_member(lost)
    assert member is not None
    assert member.status is MemberStatus.ACTIVE


def test_a_genesis_of_another_run_or_out_of_order_is_refused() -> None:
    config = make_config()
    genesis = make_genesis(config, {1: make_join(), 2: make_join()})
    with pytest.raises(Rejected, match="another run"):
        genesis_state(make_config(run={"name": "other", "total_rounds": 3}), genesis)
    with pytest.raises(Rejected, match="rising public key"):
        genesis_state(config, replace(genesis, founders=genesis.founders[::-1]))
    with pytest.raises(Rejected, match="at least one founder"):
        genesis_state(config, replace(genesis, founders=()))
    forged = replace(genesis.founders[0], join=make_join(nonce=9))
    with pytest.raises(Rejected, match="did not sign this Join"):
        genesis_state(config, replace(genesis, founders=(forged,)))


def test_who_can_never_be_admitted_is_told_why() -> None:
    invited = World.start(make_config(members={"allowlist": [identity(1).peer_id]}), 1)
    require_welcome(invited.state, identity(1).peer_id)
    with pytest.raises(Rejected, match=r"not invited to this run; only a run"):
        require_welcome(invited.state, NEWCOMER.peer_id)
    blocking = World.start(make_config(members={"denylist": [NEWCOMER.peer_id]}), 2)
    with pytest.raises(Rejected, match=r"blocked \(members.denylist\); only a run"):
        require_welcome(blocking.state, NEWCOMER.peer_id)
    state = World.start(make_config(), 2).state
    require_welcome(state, NEWCOMER.peer_id)
    ejected = eject(state, identity(1).peer_id)
    require_welcome(ejected, identity(2).peer_id)
    with pytest.raises(Rejected, match="ejected from this run; only its owner"):
        require_welcome(ejected, identity(1).peer_id)
