"""Consensus over the real state machine: a deciding owner, membership changes, light clients."""

from dataclasses import replace
from itertools import product
from statistics import mean

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.schedule import Fault, FaultKind, Schedule
from lab.sim.world import World

from psyche_p2p.common.ids import View
from psyche_p2p.consensus import (
    ConsensusCore,
    Decided,
    IdentitySigner,
    InvalidChain,
    SignatureChecker,
    Timeouts,
    WalState,
    run_application,
    verify_chain,
)
from psyche_p2p.consensus.run_application import (
    MAX_CLOCK_AHEAD_MS,
    MAX_CLOCK_BEHIND_MS,
    RunApplication,
)
from psyche_p2p.coordinator import State, Statements, encode_state
from psyche_p2p.coordinator.misconduct import make_ejection
from psyche_p2p.wire import Phase, Vote, VoteStep
from psyche_p2p.wire.commands import OpenEpoch
from tests.support.consensus.toy import ToyPeer, make_proposal, make_vote
from tests.support.coordinator.world import START_MS, identity, make_config
from tests.support.coordinator.world import World as Coordinated
from tests.unit.consensus.test_admission import SIGNERS


def _observer(state: State, world: World) -> RunApplication:
    """Build a light client, which follows the block log without voting or a clock."""
    keys = world.peers[0].keys
    verify = world.notary.verify
    return RunApplication(state, keys.peer, keys.sign, Statements, 0, verify=verify)


def _run_with_a_dead_member(*, has_real_signatures: bool = False) -> World:
    fault = Fault(FaultKind.CRASH, at_ms=1500, duration_ms=10_000_000, peers=(2,))
    schedule = Schedule(seed=3, peers=4, rounds=14, faults=(fault,))
    world = World(replace(schedule, has_real_signatures=has_real_signatures))
    world.run(60_000)
    return world


@pytest.mark.slow
@pytest.mark.parametrize("has_real_signatures", [False, True])
def test_a_light_peer_follows_the_log_through_a_drop(has_real_signatures: bool) -> None:
    world = _run_with_a_dead_member(has_real_signatures=has_real_signatures)
    disk = world.peers[0].disk
    observer = _observer(world.genesis, world)
    checker = SignatureChecker(world.genesis.genesis, world.notary.verify)
    assert len(observer.committee().members) == 4
    verify_chain(observer, disk.decided, checker)
    assert len(observer.committee().members) == 3
    assert encode_state(observer.state) == encode_state(disk.state)


@pytest.mark.slow
def test_a_light_peer_names_the_block_that_was_tampered_with() -> None:
    world = _run_with_a_dead_member()
    blocks = list(world.peers[0].disk.decided)
    tampered = replace(blocks[4].block, time_ms=blocks[4].block.time_ms + 1)
    blocks[4] = replace(blocks[4], block=tampered)
    checker = SignatureChecker(world.genesis.genesis, world.notary.verify)
    with pytest.raises(InvalidChain) as caught:
        verify_chain(_observer(world.genesis, world), blocks, checker)
    assert caught.value.height == 5


def test_owner_decides_alone_for_all_members() -> None:
    """The centralized mode is the same code with a committee of one."""
    founder = identity(1)
    config = make_config(committee={"owner_decides": True})
    people = Coordinated.start(config, 3)
    app = RunApplication(people.state, founder.peer_id, founder.sign, people.statements, START_MS)
    signer = IdentitySigner(founder, people.run_id)
    checker = SignatureChecker(people.run_id)
    core = ConsensusCore(app, signer, checker, Timeouts(), WalState(is_complete=True))
    now_ms = 0
    while app.state.closed_count < 2:
        now_ms += 500
        people.clock_ms = START_MS + now_ms
        if app.is_due(now_ms):
            core.on_due(now_ms)
            people.state = app.state
        assert now_ms < 600_000
    decided = [effect.decided for effect in core.take_effects() if isinstance(effect, Decided)]
    assert {entry.block.proposer for entry in decided} == {founder.peer_id}
    assert all(len(entry.certificate.signatures) == 1 for entry in decided)
    assert len(app.state.active_members) == 3


def test_proposer_with_invalid_due_commands_only_skips_its_turn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An exception would end its process, and again after every restart."""
    people, me = Coordinated.start(make_config(), 4), identity(1)
    app = RunApplication(people.state, me.peer_id, me.sign, people.statements, START_MS)
    too_early = (OpenEpoch(people.state.epoch),)
    monkeypatch.setattr(run_application, "due_commands", lambda *_: too_early)
    assert app.build_block(View(0), 0) is None


def test_a_block_of_another_time_is_untimely() -> None:
    people = Coordinated.start(make_config(), 4)
    people.wait(5)
    assert people.step()
    block = people.blocks[0]
    app = RunApplication(people.state, identity(1).peer_id, identity(1).sign, Statements, START_MS)
    at_ms = block.time_ms - START_MS
    assert app.find_untimely(block, at_ms - MAX_CLOCK_AHEAD_MS) is None
    assert "ahead of our clock" in str(app.find_untimely(block, at_ms - MAX_CLOCK_AHEAD_MS - 1))
    for view in range(3):
        later, most_ms = replace(block, view=View(view)), (1 + view) * MAX_CLOCK_BEHIND_MS
        assert app.find_untimely(later, at_ms + most_ms) is None
        assert "behind our clock" in str(app.find_untimely(later, at_ms + most_ms + 1))


def test_two_votes_make_an_ejection_and_two_proposals_do_not() -> None:
    first, second = (make_vote(SIGNERS[0], VoteStep.PREVOTE, value) for value in (None, None))
    command = make_ejection(first, second)
    assert command is not None
    assert isinstance(command.first, Vote)
    proposal = make_proposal(SIGNERS[1], ToyPeer(SIGNERS[3], [s.peer for s in SIGNERS]).app)
    assert make_ejection(proposal, proposal) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "attack", [Attack.DOUBLE_VOTER, Attack.EQUIVOCATING_TRAINER, Attack.EQUIVOCATING_PROPOSER]
)
def test_equivocating_peer_is_ejected_and_forfeits_its_points(attack: Attack) -> None:
    world = World(Schedule(seed=5, peers=4, rounds=24, byzantine=((1, (attack,)),)))
    result = world.run(120_000)
    assert result.is_finished
    account = world.peers[0].state.find_account(world.peer_id(1))
    assert account is not None
    assert account.is_banned
    assert account.epoch_points == 0


@pytest.mark.slow
def test_false_size_costs_only_the_attacker_its_round() -> None:
    world = World(Schedule(seed=5, peers=5, rounds=6, byzantine=((1, (Attack.FALSE_SIZE,)),)))
    result = world.run(120_000)
    assert result.violations == ()
    assert result.is_finished
    assert result.virtual_ms < 60_000, "no round lasted to its deadline but the first"
    closed = world.peers[0].state.closed_rounds
    attacker = world.peer_id(1)
    assert all(update.trainer != attacker for round_ in closed for update in round_.accepted)
    assert world.accused == {attacker}


@pytest.mark.slow
@pytest.mark.parametrize(
    "attack", [Attack.COPYING_TRAINER, Attack.LAZY_WITNESS, Attack.STALE_CLOSER]
)
def test_attacks_on_training_earn_no_extra_points_and_do_not_stall(attack: Attack) -> None:
    world = World(Schedule(seed=5, peers=7, rounds=6, byzantine=((1, (attack,)),)))
    result = world.run(120_000)
    assert result.violations == ()
    assert result.is_finished
    states = [peer.state for peer in world.peers if peer.is_honest]
    assert {state.phase for state in states} == {Phase.FINISHED}
    points = {account.peer: account.points for account in states[0].accounts}
    honest = [points[peer.keys.peer] for peer in world.peers if peer.is_honest]
    if attack is Attack.LAZY_WITNESS:
        assert points[world.peer_id(1)] < min(honest)
    else:  # a stale closer trains like the others; the next test covers free riders
        assert points[world.peer_id(1)] <= max(honest)


@pytest.mark.nightly
def test_free_rider_earns_less_than_honest_trainers() -> None:
    """Averaged over positions, because a random draw picks one of two equal payloads."""
    copied, worked = 0, 0.0
    for seed, free_rider in product(range(3), range(7)):
        byzantine = ((free_rider, (Attack.COPYING_TRAINER,)),)
        world = World(Schedule(seed=seed, peers=7, rounds=6, byzantine=byzantine))
        assert world.run(120_000).is_finished
        points = {account.peer: account.points for account in world.peers[0].state.accounts}
        copied += points.pop(world.peer_id(free_rider))
        worked += mean(points.values())
    assert copied < 0.85 * worked
