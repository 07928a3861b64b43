"""Honest machines crash, sleep, lose their links and corrupt their memory."""

import math
from functools import partial
from itertools import pairwise

import pytest
from lab.virtual.homes import KINDS, play_home
from lab.virtual.machine import Machine
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import (
    ADAMW,
    SHORT_EPOCHS,
    find_log,
    lasting,
    list_dropped,
    read_commands,
    start_run,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import (
    ExitCode,
)
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.spec.param_root import bind_roots
from psyche_p2p.observe.event_log import read_events
from psyche_p2p.wire import Proposal, open_envelope
from psyche_p2p.wire.commands import CloseRound
from tests.support.cli.shell import run

PHASES = ("TRAIN", "COOLDOWN", "WAITING_FOR_MEMBERS", "WARMUP")


@pytest.mark.nightly
def test_laptop_sleeps_until_it_is_dropped_and_trains_again(world: World) -> None:
    *_, laptop = start_run(world, (0, 0, 1))
    world.until_round(2)
    laptop.close_lid()
    world.until(lambda: list_dropped(world))
    world.pass_rounds(3)
    laptop.open_lid()
    world.until_training(laptop)
    world.expect_one_root()
    assert list_dropped(world) == [laptop]


@pytest.mark.nightly
def test_joiner_waits_for_a_sleeping_machine_only_once(world: World) -> None:
    *_, laptop = start_run(world, (0, 0, 0))
    world.until_round(0)
    laptop.close_lid()
    world.pass_rounds(2)
    joiner = world.join(world.add())
    world.until(lambda: joiner.seen(events.RoundClosed), 15)


@pytest.mark.nightly
def test_member_that_wakes_up_skips_the_rounds_of_its_backlog(world: World) -> None:
    *_, laptop = start_run(world, (0, 0, 0), *ADAMW, "members.max_missed_rounds=1000")
    world.until_round(2)
    laptop.close_lid()
    world.until_round(14)
    laptop.open_lid()
    world.until_training(laptop)
    world.expect_one_root()
    assert not [event for event in laptop.seen(events.Trained) if 6 <= event.round < 12]


def test_trainer_is_killed_in_mid_round(world: World) -> None:
    _, victim = start_run(world, (0, 1), *ADAMW)
    world.until_round(2)
    victim.kill_trainer()
    world.until_training(victim)
    world.expect_one_root()
    assert len(victim.seen(events.Restarted, what="trainer")) == 1


def test_trainer_is_killed_with_an_update_in_memory(world: World) -> None:
    """The next round has looked ahead by that update, which never gets a hash."""
    auditor, victim = start_run(world, (0, 0), *ADAMW, "committee.audit_fraction=0.25")
    victim.device.storing_s = 0.5
    world.until_round(3)
    victim.device.dies_while_storing = True
    world.until(lambda: victim.seen(events.Restarted, what="trainer"))
    killed_in = world.last_round
    world.until(lambda: [each for each in auditor.seen(events.Audited) if each.round > killed_in])
    world.until_training(victim)
    world.expect_one_root()
    assert {each.verdict for each in auditor.seen(events.Audited)} == {"pass"}
    assert sum(victim.id not in closed.trainers for closed in world.rounds.values()) <= 2


def test_proposer_is_killed_before_its_proposal_leaves(world: World) -> None:
    _, victim, _ = start_run(world, (0, 0, 0))
    world.until_round(1)
    lost: list[bytes] = []

    def lose_proposals(method: str, data: bytes) -> bytes | None:
        if method == "Gossip" and isinstance(
            open_envelope(data, world.code.run_id).message, Proposal
        ):
            lost.append(data)
        return None if lost else data

    victim.link.tamper = lose_proposals
    world.until(lambda: lost)
    victim.kill()
    victim.link.tamper = None
    world.pass_rounds(2)
    victim.start()
    world.until_training(victim)
    world.expect_one_root()


def test_peer_that_is_killed_after_its_commitment_signs_no_other(world: World) -> None:
    """Of two, it finds the round still open, and without its look-ahead would equivocate."""
    founder, victim = start_run(world, (0, 0), *ADAMW)
    world.until(lambda: founder.seen(events.Received, peer=victim.id, round=2))
    victim.kill()
    victim.start()
    world.until_training(founder, victim)
    world.expect_one_root()
    assert len(victim.seen(events.Trained, round=2)) == 1


@pytest.mark.quick
def test_voter_that_lost_its_wal_signs_nothing_that_it_may_have_signed(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(1)
    founder.kill()
    founder.open_home().locate_run(world.code.run_id).wal.unlink()
    founder.start()
    world.wait(30)
    assert world.last_round == 1
    assert founder.has_logged("has lost the record of its votes")


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("count", [2, 3])
def test_peer_with_a_full_disk_withdraws_and_returns_once_there_is_room(
    world: World, count: int
) -> None:
    founder, *_, victim = start_run(world, [0] * count)
    world.until_round(1)
    victim.fill_disk()
    world.until(lambda: founder.seen(events.MemberChanged, peer=victim.id, what="withdrew"), 15)
    world.pass_rounds(5)
    assert victim.has_logged("until there is enough free disk space")
    victim.free_disk()
    back_s = world.now_s
    world.until_training(victim)
    assert world.now_s - back_s < 30
    world.expect_one_root()


def test_run_of_two_waits_for_a_founder_with_a_full_disk(world: World) -> None:
    founder, laptop = start_run(world, (0, 0))
    world.until_round(1)
    founder.fill_disk()
    world.until(lambda: laptop.has_logged("waiting for machine-0"), 30)
    founder.free_disk()
    world.until_training(founder, laptop)
    world.expect_one_root()


def test_no_half_of_a_partition_goes_on_alone(world: World) -> None:
    machines = start_run(world, (0, 0, 0, 0))
    world.until_round(1)
    world.partition(*machines[2:])
    world.until(lambda: all(machine.has_logged("no quorum") for machine in machines))
    assert world.last_round <= 2, "only a block that was all but decided"
    world.partition()
    world.until_training(*machines)
    world.expect_one_root()


def test_majority_goes_on_without_a_founder_that_is_cut_off(world: World) -> None:
    founder, *_ = start_run(world, (0, 0, 0))
    world.until_round(1)
    world.partition(founder)
    world.until(lambda: list_dropped(world))
    assert len(founder.seen(events.RoundClosed)) <= 3
    world.partition()
    world.until_training(founder)
    world.expect_one_root()
    assert list_dropped(world) == [founder]


@pytest.mark.ci_cases("1.0")
@pytest.mark.parametrize("loss", [0.1, 1.0])
def test_anti_entropy_makes_up_for_lost_gossip(world: World, loss: float) -> None:
    machines = start_run(world, (0, 0))
    world.until_round(0)
    machines[1].link.loss = loss
    world.until_training(*machines)
    world.expect_one_root()


@pytest.mark.ci_cases("one of three", "the founder of two")
@pytest.mark.parametrize(
    ("count", "index"),
    [(3, 2), (3, 0), (2, 1), (2, 0)],
    ids=["one of three", "the founder of three", "the friend of two", "the founder of two"],
)
def test_flipped_bit_is_noticed_and_repaired(world: World, count: int, index: int) -> None:
    machines = start_run(world, (0,) * count, *ADAMW, lasting(10))
    victim = machines[index]
    world.until_round(1)
    victim.is_honest, victim.device.bit_flips = False, 1
    result = world.until_exit(victim)
    assert victim.seen(events.Diverged)
    require_final_model(world, result)
    assert result.unconfirmed is None


@pytest.mark.nightly
def test_peer_that_keeps_diverging_withdraws(world: World) -> None:
    founder, other, victim = start_run(world, (0, 0, 0), "members.max_missed_rounds=1000")
    world.until_round(1)
    victim.is_honest, victim.device.bit_flips = False, math.inf
    assert "either it is faulty" in str(world.until_exit(victim).failure)
    world.until_training(founder, other)
    assert founder.seen(events.MemberChanged, peer=victim.id, what="withdrew")


def test_ctrl_c_leaves_the_run_and_the_newest_weights(world: World) -> None:
    founder, friend = start_run(world, (0, 0))
    world.until(lambda: friend.seen(events.Applied, param_round=3))
    friend.interrupt()
    result = world.until_exit(friend)
    manifest, (_, moments) = open_checkpoint(result.newest).manifest, friend.replica.compute_roots()
    assert manifest is not None
    (saved,) = bind_roots([manifest.param_root], moments[-1:])  # the log may not have it yet
    assert result.rounds >= 2
    world.until_training(founder)
    (applied,) = founder.seen(events.Applied, param_round=result.rounds)
    assert saved.hex() == applied.roots[-1]
    assert founder.seen(events.MemberChanged, peer=friend.id, what="withdrew")
    friend.start()
    world.until_training(friend)


def test_run_has_one_history_after_all_are_killed_in_every_phase(world: World) -> None:
    machines = start_run(world, (0, 0, 1), *ADAMW, *SHORT_EPOCHS)
    world.until_round(0)
    for phase in PHASES:
        world.until(partial(_is_in, machines[0], phase))
        world.wait(world.rng.uniform(0, 0.5))
        for machine in machines:
            machine.kill()
            machine.start()
        world.until_training(*machines)
    for machine in machines:
        machine.kill()
    for machine in machines[1:]:
        machine.start()
    world.until_training(*machines[1:])
    world.expect_one_root()

    histories = sorted(map(read_commands, machines), key=len)
    assert all(longer[: len(shorter)] == shorter for shorter, longer in pairwise(histories))
    closed = [command.round for command in histories[-1] if isinstance(command, CloseRound)]
    assert closed == list(range(len(closed)))
    for machine in machines:
        assert run("inspect", "log", "--verify", find_log(machine)) == ExitCode.OK
        _require_consecutive_rounds(machine)


def _is_in(machine: Machine, phase: str) -> bool:
    return machine.seen(events.PhaseEntered)[-1].phase == phase


def _require_consecutive_rounds(machine: Machine) -> None:
    """Assert that each process applied every round once, from where it loaded its weights."""
    last: int | None = None
    for recorded in read_events(machine.options.event_log):
        match recorded.event:
            case events.Started() | events.Resynced():
                last = None
            case events.Applied(param_round=rounds):
                assert last in (None, rounds - 1)
                last = rounds


@pytest.mark.ci_cases("1-built-in", "1-owner decides")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("home", range(3))
def test_random_home_keeps_its_promises(world: World, kind: str, home: int) -> None:
    """`tools/bench home random` plays 300."""
    world.rng.seed(f"{world.seed} {kind} {home}")
    play_home(world, kind)
