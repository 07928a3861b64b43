"""The run's lifecycle: phases, mid-epoch entry, every way an epoch ends, pause and finish."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId, Signature
from psyche_p2p.coordinator import (
    committee_at,
    compute_quorum,
    final_attestation,
    max_faulty,
    ready_statement,
)
from psyche_p2p.coordinator.transition import apply_command
from psyche_p2p.crypto.identity import verify
from psyche_p2p.wire import Phase, Role, Withdraw
from psyche_p2p.wire.commands import (
    BeginTraining,
    CloseEpoch,
    Enter,
    OpenEpoch,
    OwnerCommand,
    PeerSignature,
    Release,
)
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder
from tests.support.coordinator.world import (
    LISTED,
    START_MS,
    World,
    admit,
    identity,
    make_config,
    make_join,
    make_listed_config,
    param_roots,
    sign,
)

OWNER = identity(60)


@pytest.mark.slow
@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("peers", [1, 2, 3, 4, 7])
def test_a_run_finishes_with_every_round_settled(depth: int, peers: int) -> None:
    world = World.start(make_config(optimizer={"overlap": bool(depth)}), peers)
    world.run_until(Phase.FINISHED)
    assert world.settled_rounds() == list(range(20))
    assert world.state.closed_count == world.state.param_round == 20
    assert world.state.open_rounds == ()
    assert not world.step()


@pytest.mark.slow
@pytest.mark.parametrize("depth", [0, 1])
def test_the_pipeline_keeps_its_depth(depth: int) -> None:
    world = World.start(make_config(optimizer={"overlap": bool(depth)}))
    world.run_until(Phase.TRAIN)
    for closed in range(18):
        world.run_until(Phase.TRAIN, rounds=closed)
        rounds = [opened.round for opened in world.state.open_rounds]
        assert rounds == list(range(closed, closed + depth + 1))
        assert len({opened.seed for opened in world.state.open_rounds}) == depth + 1


WAITS_FOR_THREE = LISTED | {"init_min_members": 3}


def test_only_trainers_end_the_wait_for_round_0() -> None:
    world = World.start(make_config(members=WAITS_FOR_THREE), 1)
    world.decide(admit(identity(2), make_join(), world.run_id))
    world.decide(admit(identity(4), make_join([Role.WITNESS]), world.run_id))
    world.wait(100)
    assert not world.step()
    world.decide(admit(identity(3), make_join(), world.run_id))
    world.run_until(Phase.TRAIN)
    assert {voter.peer for voter in world.state.voters} == {
        identity(n).peer_id for n in range(1, 5)
    }


def test_round_0_does_not_begin_without_an_awaited_trainer_that_fails_to_warm_up() -> None:
    world = World.start(make_config(members=WAITS_FOR_THREE), 1)
    for number in (2, 3):
        world.decide(admit(identity(number), make_join(), world.run_id))
    world.run_until(Phase.WARMUP)
    world.dead.add(identity(3).peer_id)
    world.wait(100)
    assert world.step()
    assert world.state.phase is Phase.WAITING_FOR_MEMBERS


def test_an_epoch_waits_for_enough_members_and_a_little_longer() -> None:
    config = make_listed_config(members=WAITS_FOR_THREE | {"waiting_for_members_extra_s": 2.0})
    world = World.start(config, 2)
    world.wait(100)
    assert not world.step()
    newcomer = identity(3)
    world.decide(admit(newcomer, make_join(), world.run_id))
    world.wait(1.9)
    with pytest.raises(Rejected, match="too early by 100 ms"):
        world.decide(OpenEpoch(world.state.epoch))
    world.wait(0.1)
    assert world.step()
    assert world.state.phase is Phase.WARMUP
    assert newcomer.peer_id in {entrant.peer for entrant in world.state.entrants}


@pytest.mark.slow
def test_later_epochs_need_only_min_members() -> None:
    """Otherwise one founder could end the run for all the others by leaving."""
    world = World.start(make_config(members={"init_min_members": 4}), 4)
    world.run_until(Phase.TRAIN)
    leaver = world.state.members[0].peer
    signed = world.sign(leaver, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(leaver, signed.message, signed.signature))
    world.wait(1000)
    world.run_until(Phase.TRAIN, rounds=4)
    assert world.state.epoch == 1


def test_witnesses_alone_open_no_epoch() -> None:
    """Otherwise they would open and abandon epochs forever, and the log would never idle."""
    world = World.start(make_config(), {1: make_join((Role.WITNESS,))})
    world.wait(100)
    assert not world.step()
    with pytest.raises(Rejected, match="needed, including a trainer"):
        world.decide(OpenEpoch(world.state.epoch))


def test_entrants_not_warm_in_time_get_no_work_but_voters_keep_voting() -> None:
    world = World.start(make_listed_config(), 4)
    sleeper, newcomer = identity(4).peer_id, identity(5)
    world.decide(admit(newcomer, make_join(), world.run_id))
    world.dead.update((sleeper, newcomer.peer_id))
    world.run_until(Phase.WARMUP)
    world.wait(9)
    assert not world.step()
    world.wait(1)
    assert world.step()
    assert world.state.phase is Phase.TRAIN
    assert world.state.find_member(newcomer.peer_id) is None
    assert sleeper in committee_at(world.state)
    assert sleeper not in {slot.trainer for slot in world.state.open_rounds[0].slots}


@pytest.mark.slow
@pytest.mark.parametrize("peers", [4, 7, 10, 13])
def test_censoring_one_warm_voter_gives_byzantine_voters_no_veto(peers: int) -> None:
    """A proposer may omit a warm voter; the honest voters must still form a quorum."""
    world = World.start(make_config(), peers)
    world.run_until(Phase.WARMUP)
    entrants = sorted(entrant.peer for entrant in world.state.entrants)
    byzantine, victim = entrants[: max_faulty(peers)], entrants[-1]
    world.dead.add(victim)
    world.run_until(Phase.TRAIN)
    committee = committee_at(world.state)
    assert len(set(committee).difference(byzantine)) >= compute_quorum(len(committee))
    world.dead = set(byzantine)
    world.run_until(Phase.TRAIN, rounds=12)
    assert set(committee_at(world.state)).isdisjoint(byzantine)
    assert victim in committee_at(world.state)


def test_first_join_gets_a_block_at_once_and_its_renewal_waits_for_the_rounds_end() -> None:
    """So joining peers have the weights when the round ends, and cannot fill the disks."""
    world = World.start(make_listed_config(rounds={"epoch_s": 1000.0}), 4)
    world.run_until(Phase.TRAIN, rounds=3)
    world.busy = {member.peer for member in world.state.members}
    world.dead = {identity(10).peer_id, identity(11).peer_id}  # they are still loading

    def ask(index: int) -> None:
        world.wait(0.001)
        join = make_join(nonce=world.clock_ms)
        world.pool = replace(world.pool, joins=(sign(identity(index), join, world.run_id),))

    for index in (10, 11):
        ask(index)
        assert world.step()
    assert {applicant.peer for applicant in world.state.applicants} == world.dead
    ask(11)
    assert not world.step()
    world.busy = set()
    assert world.step()
    assert world.clock_ms in {applicant.join.nonce for applicant in world.state.applicants}


def test_next_round_to_open_has_a_slot_for_a_mid_epoch_joiner() -> None:
    world = World.start(make_listed_config(), 4)
    world.run_until(Phase.TRAIN, rounds=3)
    late = identity(10)
    world.decide(admit(late, make_join(nonce=world.clock_ms), world.run_id))
    before = {opened.round for opened in world.state.open_rounds}
    world.run_until(Phase.TRAIN, rounds=4)
    (opened,) = (opened for opened in world.state.open_rounds if opened.round not in before)
    assert late.peer_id in {slot.trainer for slot in opened.slots}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"ready": ()}, "0 enter, there is room for 1"),
        ({"epoch": 1}, "epoch"),
        ({"ready": (PeerSignature(identity(1).peer_id, Signature(bytes(64))),)}, "not a waiting"),
        ({"ready": (PeerSignature(identity(5).peer_id, Signature(bytes(64))),)}, "did not sign"),
    ],
    ids=["empty", "another epoch", "a member", "not signed"],
)
def test_invalid_enter_command_is_rejected(change: dict[str, Any], reason: str) -> None:
    world = World.start(make_listed_config(), 4)
    world.run_until(Phase.TRAIN, rounds=1)
    world.decide(admit(identity(5), make_join(), world.run_id))
    signed = world.sign(identity(5).peer_id, ready_statement(world.state, make_join()))
    good = Enter(world.state.epoch, (PeerSignature(signed.sender, signed.signature),))
    with pytest.raises(Rejected, match=reason):
        apply_command(world.state, replace(good, **change), verify)
    assert apply_command(world.state, good, verify).find_member(signed.sender) is not None


def test_too_few_warm_members_abandon_the_epoch() -> None:
    world = World.start(make_config(members={"min_members": 3, "init_min_members": 3}), 3)
    world.dead.add(identity(3).peer_id)
    world.run_until(Phase.WARMUP)
    world.wait(10)
    assert world.step()
    assert world.state.phase is Phase.WAITING_FOR_MEMBERS
    assert world.state.epoch == 0
    world.dead.clear()
    world.run_until(Phase.TRAIN)


def test_byzantine_proposer_cannot_begin_training_alone() -> None:
    """It omits the others' WarmupDone after the timeout, so the epoch is abandoned."""
    world = World.start(make_config(), 4)
    world.run_until(Phase.WARMUP)
    world.wait(10)
    world.dead.update(entrant.peer for entrant in world.state.entrants[1:])
    assert world.step()
    assert world.state.phase is Phase.WAITING_FOR_MEMBERS
    assert len(committee_at(world.state)) == 4


def test_warmup_statement_must_match_the_epochs_parameters() -> None:
    world = World.start(make_config(), 1)
    world.run_until(Phase.WARMUP)
    peer = identity(1).peer_id
    wrong = world.sign(peer, replace(world.statements().warm[0].message, param_round=1))
    command = BeginTraining(world.state.epoch, (PeerSignature(peer, wrong.signature),))
    with pytest.raises(Rejected, match="did not sign this Warm"):
        apply_command(world.state, command, verify)


def by_time(world: World) -> None:
    world.wait(1000)


def by_pause(world: World) -> None:
    order_pause(world, 1)


def by_too_few_members(world: World) -> None:
    leave(world, world.state.active_members[0].peer)


def by_nearly_all_leaving(world: World) -> None:
    for member in world.state.active_members[1:]:
        leave(world, member.peer)


@pytest.mark.slow
@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("end", [by_time, by_pause, by_too_few_members, by_nearly_all_leaving])
def test_every_end_of_an_epoch_drains(depth: int, end: Callable[[World], None]) -> None:
    """Open rounds are closed, and no samples are consumed by rounds that are not trained."""
    config = make_config(
        run={"owner": OWNER.peer_id},
        members={"min_members": 4, "init_min_members": 4},
        optimizer={"overlap": bool(depth)},
    )
    world = World.start(config, 4)
    world.run_until(Phase.TRAIN, rounds=3)
    opened, data_index = world.state.next_round, world.state.data_index
    end(world)
    world.run_until(Phase.COOLDOWN)
    assert world.settled_rounds() == list(range(opened))
    assert world.state.closed_count == world.state.next_round == opened
    assert world.state.data_index == data_index
    world.wait(5)
    assert world.step()
    assert world.state.param_round == opened


def test_the_cooldown_lasts_and_needs_a_quorum_for_one_root() -> None:
    world = World.start(make_config(rounds={"epoch_s": 61.0}), 4)
    world.run_until(Phase.TRAIN)
    world.wait(61)
    world.run_until(Phase.COOLDOWN)
    epoch, roots = world.state.epoch, world.statements().attestations[0].message.param_roots
    with pytest.raises(Rejected, match="too early"):
        world.decide(CloseEpoch(epoch, roots, ()))
    world.wait(5)
    with pytest.raises(Rejected, match="0 of 3 witnesses"):
        world.decide(CloseEpoch(epoch, roots, ()))
    world.dead.update(member.peer for member in world.state.active_members[:2])
    assert not world.step()
    world.dead.clear()
    assert world.step()
    assert (world.state.phase, world.state.epoch) == (Phase.WAITING_FOR_MEMBERS, 1)
    world.run_until(Phase.TRAIN)


def test_parameters_need_a_quorum_even_if_the_closing_committee_is_gone() -> None:
    world = World.start(make_config(run={"total_rounds": 1}), 5)
    world.run_until(Phase.COOLDOWN)
    world.wait(5)
    first = world.state.closing_committee[0]
    world.state = replace(world.state, closing_committee=(first,))
    leave(world, first)
    command = CloseEpoch(world.state.epoch, param_roots(9), ())
    with pytest.raises(Rejected, match="0 of 3 witnesses"):
        world.decide(command)
    final = final_attestation(world.state, param_roots(1))
    signed = [world.sign(member.peer, final) for member in world.state.active_members]
    world.pool = replace(world.pool, attestations=tuple(signed))
    assert world.step()
    assert world.state.phase is Phase.FINISHED
    assert world.state.param_roots == param_roots(1)


@pytest.mark.slow
def test_the_owner_pauses_and_resumes() -> None:
    world = World.start(make_config(run={"owner": OWNER.peer_id}), 4)
    world.run_until(Phase.TRAIN, rounds=2)
    order_pause(world, 1)
    assert world.state.phase is Phase.TRAIN
    world.run_until(Phase.PAUSED)
    world.wait(100)
    assert not world.step()
    order_resume(world, 2)
    world.run_until(Phase.TRAIN)


@pytest.mark.slow
def test_pause_is_immediate_outside_training_and_can_be_cancelled() -> None:
    world = World.start(make_config(run={"owner": OWNER.peer_id}), 4)
    order_pause(world, 1)
    assert world.state.phase is Phase.PAUSED
    order_resume(world, 2)
    world.run_until(Phase.WARMUP)
    order_pause(world, 3)
    assert world.state.phase is Phase.PAUSED
    assert len(world.state.applicants) == 4
    order_resume(world, 4)
    world.run_until(Phase.TRAIN)
    order_pause(world, 5)
    order_resume(world, 6)
    world.run_until(Phase.TRAIN, rounds=5)


def test_only_the_owner_orders_and_each_order_counts_once() -> None:
    world = World.start(make_config(run={"owner": OWNER.peer_id}), 4)
    order = OwnerOrder(OwnerAction.PAUSE, 1)
    stranger = world.sign(identity(1).peer_id, order)
    with pytest.raises(Rejected, match="did not sign this OwnerOrder"):
        world.decide(OwnerCommand(order, stranger.signature))
    order_pause(world, 1)
    order_resume(world, 2)
    with pytest.raises(Rejected, match="not newer"):
        order_pause(world, 1)


def test_a_run_without_an_owner_is_not_paused() -> None:
    world = World.start(make_listed_config(), 1)
    with pytest.raises(Rejected, match="no owner"):
        order_pause(world, 1)


def order_pause(world: World, nonce: int) -> None:
    give_order(world, OwnerOrder(OwnerAction.PAUSE, nonce))


def order_resume(world: World, nonce: int) -> None:
    give_order(world, OwnerOrder(OwnerAction.RESUME, nonce))


def give_order(world: World, order: OwnerOrder) -> None:
    world.decide(OwnerCommand(order, world.sign(OWNER.peer_id, order).signature))


def leave(world: World, peer: PeerId) -> None:
    signed = world.sign(peer, Withdraw(world.state.epoch, "bye", START_MS + 1))
    world.decide(Release(peer, signed.message, signed.signature))
    world.dead.add(peer)
