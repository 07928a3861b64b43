"""Admission and withdrawal of peers, and the limits on both."""

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import EpochIndex, PeerId, RunId, SchemaHash, Tier
from psyche_p2p.coordinator import (
    Statements,
    committee_at,
    due_commands,
    genesis_state,
    membership,
)
from psyche_p2p.coordinator.membership import eject
from psyche_p2p.wire import Capabilities, Phase, Role, Withdraw
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.world import (
    SCHEMA,
    START_MS,
    World,
    admit,
    identity,
    make_config,
    make_genesis,
    make_join,
    make_listed_config,
    require_welcome,
)

NEWCOMER = identity(30)


def withdrawal(
    world: World, peer: PeerId, epoch: int | None = None, nonce: int = START_MS + 1
) -> Release:
    about = world.state.epoch if epoch is None else EpochIndex(epoch)
    signed = world.sign(peer, Withdraw(about, "bye", nonce))
    return Release(peer, signed.message, signed.signature)


def test_another_schema_is_refused_with_both_hashes() -> None:
    world = World.start(make_listed_config())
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
        ({"roles": (Role.WITNESS, Role.TRAINER)}, "ascending order"),
        ({"roles": (Role.TRAINER, Role.TRAINER)}, "each once"),
        ({"tier": Tier(3)}, "tier 3, this run allows 0 to 2"),
        ({"addresses": ("/ip4/1.2.3.4/tcp/1",) * 9}, "9 addresses"),
        ({"addresses": ("x" * 257,)}, "at most 256 ASCII characters"),
        ({"addresses": ("/dns4/\u00e9",)}, "ASCII"),
        ({"capabilities": Capabilities(1, 1, "x" * 129)}, "more than 128 characters"),
        ({"capabilities": Capabilities(1, 1, "", environment="x" * 161)}, "more than 160"),
        ({"name": "x" * 33}, "more than 32 characters"),
    ],
)
def test_malformed_join_is_rejected(changes: dict[str, Any], reason: str) -> None:
    world = World.start(make_listed_config())
    with pytest.raises(Rejected, match=reason):
        world.decide(admit(NEWCOMER, replace(make_join(), **changes), world.run_id))


def test_allowlist_and_denylist_refuse_joins() -> None:
    peers = [identity(index).peer_id for index in range(1, 5)]
    invited = World.start(make_config(members={"allowlist": peers}))
    with pytest.raises(Rejected, match="not invited"):
        invited.decide(admit(NEWCOMER, make_join(), invited.run_id))
    blocking = World.start(make_config(members={"denylist": [NEWCOMER.peer_id]}))
    with pytest.raises(Rejected, match="blocked"):
        blocking.decide(admit(NEWCOMER, make_join(), blocking.run_id))


def test_a_join_is_the_peers_own_and_of_this_run() -> None:
    world = World.start(make_listed_config())
    foreign = admit(NEWCOMER, make_join(), RunId(bytes(32)))
    with pytest.raises(Rejected, match="did not sign this Join"):
        world.decide(foreign)
    stolen = replace(admit(NEWCOMER, make_join(), world.run_id), peer=identity(31).peer_id)
    with pytest.raises(Rejected, match="did not sign this Join"):
        world.decide(stolen)


def test_the_newest_join_wins_and_old_ones_are_not_replayed() -> None:
    world = World.start(make_listed_config())
    at = START_MS
    world.decide(admit(NEWCOMER, make_join(nonce=at, tier=1), world.run_id))
    for nonce in (at - 1, at):
        with pytest.raises(Rejected, match="not newer"):
            world.decide(admit(NEWCOMER, make_join(nonce=nonce), world.run_id))
    world.decide(admit(NEWCOMER, make_join(nonce=at + 1, tier=2), world.run_id))
    joins = [
        applicant.join for applicant in world.state.applicants if applicant.peer == NEWCOMER.peer_id
    ]
    assert [join.tier for join in joins] == [2]
    world.decide(withdrawal(world, NEWCOMER.peer_id, nonce=at + 3))
    for nonce in (at + 1, at + 3):
        with pytest.raises(Rejected, match="not newer"):
            world.decide(admit(NEWCOMER, make_join(nonce=nonce), world.run_id))


@pytest.mark.slow
def test_a_joiner_in_the_middle_that_is_not_ready_waits_for_the_next_epoch() -> None:
    world = World.start(make_listed_config())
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


@pytest.mark.slow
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


def test_old_withdrawal_cannot_be_replayed_after_a_rejoin() -> None:
    """All peers still have the withdrawal, and it is of the current epoch."""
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
    assert leaver in {applicant.peer for applicant in world.state.applicants}
    world.decide(withdrawal(world, leaver, nonce=at + 2))
    assert leaver not in {applicant.peer for applicant in world.state.applicants}


def test_withdrawal_needs_a_participant_and_its_own_signature() -> None:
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


def test_excess_applicants_are_sampled_and_the_others_stay_in_line() -> None:
    config = make_listed_config(members={"max_members": 6})
    world = World.start(config, 4)
    for index in range(20, 30):
        world.decide(admit(identity(index), make_join(), world.run_id))
    world.run_until(Phase.WARMUP)
    entrants = {entrant.peer for entrant in world.state.entrants}
    assert len(entrants) == 6
    assert entrants > {member.peer for member in world.state.members}
    assert len(world.state.applicants) == 8


def test_applicants_cannot_force_endless_blocks_while_waiting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Every block stays on every member's disk."""
    world = World.start(make_listed_config(members={"init_min_members": 4}), 2)
    monkeypatch.setattr(membership, "MAX_APPLICANTS", 3)
    first, second = identity(20).peer_id, identity(21).peer_id

    def blocks_due(key: PeerId, nonce: int) -> bool:
        statements = Statements(joins=(world.sign(key, make_join(nonce=START_MS + nonce)),))
        commands = due_commands(world.state, statements, world.clock_ms)
        if commands:
            world.decide(*commands)
        return bool(commands)

    assert blocks_due(first, 1)
    assert not blocks_due(first, 2), "it is waiting already"
    assert not blocks_due(second, 3), "the queue is full"
    monkeypatch.setattr(membership, "MAX_APPLICANTS", 4)
    assert blocks_due(second, 4)


def test_full_queue_takes_only_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World.start(make_listed_config(), 4)
    monkeypatch.setattr(membership, "MAX_APPLICANTS", 4)
    with pytest.raises(Rejected, match="4 peers are waiting already"):
        world.decide(admit(NEWCOMER, make_join(nonce=START_MS + 1), world.run_id))
    world.decide(admit(identity(1), make_join(nonce=START_MS + 1), world.run_id))


def waiting(world: World) -> set[PeerId]:
    return {applicant.peer for applicant in world.state.applicants}


@pytest.mark.slow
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
    key = world.people[lost]
    world.decide(admit(key, make_join(nonce=world.clock_ms), world.run_id))
    world.wait(1000)
    world.run_until(Phase.COOLDOWN)
    world.run_until(Phase.TRAIN)
    member = world.state.find_member(lost)
    assert member is not None
    assert member.status is MemberStatus.ACTIVE


def test_a_genesis_of_another_run_or_out_of_order_is_refused() -> None:
    config = make_listed_config()
    genesis = make_genesis(config, {1: make_join(), 2: make_join()})
    with pytest.raises(Rejected, match="another run"):
        genesis_state(make_listed_config(run={"name": "other", "total_rounds": 3}), genesis)
    with pytest.raises(Rejected, match="sorted by public key"):
        genesis_state(config, replace(genesis, members=genesis.members[::-1]))
    with pytest.raises(Rejected, match="at least one member"):
        genesis_state(config, replace(genesis, members=()))
    forged = replace(genesis.members[0], join=make_join(nonce=9))
    with pytest.raises(Rejected, match="did not sign this Join"):
        genesis_state(config, replace(genesis, members=(forged,)))


def test_inadmissible_peer_gets_the_reason() -> None:
    invited = World.start(make_config(members={"allowlist": [identity(1).peer_id]}), 1)
    require_welcome(invited.state, identity(1).peer_id)
    with pytest.raises(Rejected, match=r"not invited to this run; only a run"):
        require_welcome(invited.state, NEWCOMER.peer_id)
    lists = {"allowlist": [identity(1).peer_id], "denylist": [NEWCOMER.peer_id]}
    blocking = World.start(make_config(members=lists), 1)
    with pytest.raises(Rejected, match=r"blocked \(members.denylist\); only a run"):
        require_welcome(blocking.state, NEWCOMER.peer_id)
    state = World.start(make_listed_config(), 2).state
    require_welcome(state, NEWCOMER.peer_id)
    ejected = eject(state, identity(1).peer_id)
    require_welcome(ejected, identity(2).peer_id)
    with pytest.raises(Rejected, match="ejected from this run; only a run"):
        require_welcome(ejected, identity(1).peer_id)
