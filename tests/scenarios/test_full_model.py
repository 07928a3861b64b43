"""Narrower peers wait for the last holder of the full model, until it returns or is given up."""

from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
from lab.virtual.machine import Machine
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import (
    SHORT_EPOCHS,
    continue_on,
    lasting,
    limit_store,
    order,
    tiny_run,
    until_rewound,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import Tier
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.wire.messages import OwnerAction
from tests.support.cli.screens import read_screens
from tests.support.cli.terminal import Terminal, add, find_command, found, until_trained

_AWAY_S = 120


def start_mixed(world: World, tiers: Iterable[int | None], *changes: str) -> list[Machine]:
    """Start a founder of tier 0 and machines with small stores, and train until all vote."""
    machines = [world.add(0), *(world.add(tier) for tier in tiers)]
    config = tiny_run(*changes)
    for volunteer in machines[1:]:
        limit_store(volunteer, config)
    world.start_run(config)
    world.until_round(4)
    return machines


def leave(world: World, machine: Machine) -> Callable[[], None]:
    machine.interrupt()
    world.until_exit(machine)
    assert machine.has_logged("the run pauses until this one returns")
    return machine.start


def crash(_world: World, machine: Machine) -> Callable[[], None]:
    machine.kill()
    return machine.start


def sleep(_world: World, machine: Machine) -> Callable[[], None]:
    machine.close_lid()
    return machine.open_lid


def until_waiting(world: World, holder: Machine, *others: Machine) -> None:
    cause = f"waiting for the full model, held only by {holder}"
    world.until(lambda: all(machine.has_logged(cause) for machine in others), 60)


def has_always_had_full_root(machine: Machine) -> bool:
    return all(int(agreed.roots[-1], 16) for agreed in machine.seen(events.RootAgreed))


@pytest.mark.ci_cases("muloco-leave", "adamw-crash", "muloco-sleep")
@pytest.mark.parametrize("go_away", [leave, crash, sleep])
def test_run_waits_for_its_last_holder(
    world: World,
    optimizer: tuple[str, ...],
    go_away: Callable[[World, Machine], Callable[[], None]],
) -> None:
    full, narrow, witness = start_mixed(world, (1, None), *optimizer)
    last_round = world.last_round
    come_back = go_away(world, full)
    until_waiting(world, full, narrow, witness)
    world.wait(_AWAY_S)
    # Two rounds show the silence, with overlap one more is open, and one may have been delivered.
    assert world.last_round <= last_round + 4
    for screen, text in read_screens(world, narrow).items():
        assert f"held only by {full}" in text, screen
    come_back()
    world.until_training(full, narrow)
    world.expect_one_root()
    assert has_always_had_full_root(narrow)
    assert not narrow.seen(events.Stalled)[-1].cause


def test_departing_holder_does_not_wait_for_itself_while_it_saves(world: World) -> None:
    full, *_ = start_mixed(world, (1, None))
    full.device.weights_s = 15
    leave(world, full)
    assert not full.has_logged("run stalled")


@pytest.mark.ci_cases("COOLDOWN-crash", "WAITING_FOR_MEMBERS-leave")
@pytest.mark.parametrize("go_away", [leave, crash])
@pytest.mark.parametrize("phase", ["COOLDOWN", "WAITING_FOR_MEMBERS", "WARMUP"])
def test_holder_that_goes_between_epochs_is_awaited_and_can_be_given_up(
    world: World, phase: str, go_away: Callable[[World, Machine], Callable[[], None]]
) -> None:
    full, *narrow = start_mixed(world, (1, 1), *SHORT_EPOCHS)

    def go_away_in_phase() -> Callable[[], None]:
        seen = len(full.seen(events.PhaseEntered, phase=phase))
        world.until(lambda: len(full.seen(events.PhaseEntered, phase=phase)) > seen)
        narrow[0].log.clear()
        come_back = go_away(world, full)
        until_waiting(world, full, narrow[0])
        return come_back

    go_away_in_phase()()
    world.until_training(full, *narrow)
    assert has_always_had_full_root(narrow[0])
    go_away_in_phase()
    order(world, OwnerAction.DROP_FULL_MODEL)
    world.until_training(*narrow)


@pytest.mark.ci_cases("leave")
@pytest.mark.parametrize("go_away", [leave, crash])
def test_students_wait_for_their_teacher_through_their_own_restart(
    world: World, go_away: Callable[[World, Machine], Callable[[], None]]
) -> None:
    distilling = ("distillation.enabled=true", "distillation.start_round=0")
    full, *students = start_mixed(world, (1, 1), *distilling)
    come_back = go_away(world, full)
    world.wait(_AWAY_S)
    until_waiting(world, full, *students)
    students[0].interrupt()
    world.until_exit(students[0])
    students[1].kill()
    come_back()
    for student in students:
        student.start()
    world.until_training(full, *students)
    world.expect_one_root()
    assert has_always_had_full_root(students[1])


def test_new_invitee_takes_over_where_only_a_witness_waits(world: World) -> None:
    full, witness = world.add(0), world.add(None)
    config = world.start_run(tiny_run())
    world.until_round(4)
    leave(world, full)
    until_waiting(world, full, witness)
    world.point_code_at(config, witness)
    invitee = world.join(world.add(0))
    world.until_training(invitee)
    world.expect_one_root()
    assert has_always_had_full_root(witness)


def test_ejection_of_the_last_holder_drops_the_full_model(world: World) -> None:
    full, *narrow = start_mixed(world, (1, 1))
    full.kill()
    until_waiting(world, full, *narrow)
    full.is_honest = False
    order(world, OwnerAction.BAN, peer=full.id)
    world.until_training(*narrow)
    assert all(machine.has_logged(f"its last holder was ejected ({full})") for machine in narrow)
    assert not has_always_had_full_root(narrow[0])


def test_after_a_drop_the_run_waits_for_the_next_tier(world: World) -> None:
    full, half, quarter = start_mixed(world, (1, 2))
    leave(world, full)
    order(world, OwnerAction.DROP_FULL_MODEL)
    world.until_training(half, quarter)
    come_back = leave(world, half)
    until_waiting(world, half, quarter)
    assert "back at tier 1" in quarter.seen(events.Stalled)[-1].remedy
    half.device.weights_s = 10
    come_back()
    world.until(lambda: f"once {half} has caught up" in quarter.seen(events.Stalled)[-1].remedy)
    half.device.weights_s = 0
    world.until_training(half, quarter)
    assert all(int(agreed.roots[1], 16) for agreed in quarter.seen(events.RootAgreed))


def test_drop_ends_distillation_also_for_auditors_and_a_successor(world: World) -> None:
    full, *students = (world.add(tier) for tier in (0, 1, 1))
    world.start_run(tiny_run("distillation.enabled=true", "committee.audit_fraction=0.5"))
    world.until_round(2)
    leave(world, full)
    until_waiting(world, full, *students)
    first = order(world, OwnerAction.DROP_FULL_MODEL).next_round
    world.until_training(*students)
    assert students[0].has_logged(f"no distillation from round {first} on")
    world.until(
        lambda: any(a.round >= first for a in students[0].seen(events.Audited, verdict="pass"))
    )
    full.start()
    world.until_training(full, *students)
    leave(world, full)
    assert not continue_on(world, full).distillation.enabled


@pytest.mark.nightly
def test_students_of_an_ejected_teacher_still_stop(world: World) -> None:
    full, student, _ = start_mixed(
        world,
        (1, None),
        "distillation.enabled=true",
        "rounds.max_round_train_s=15",
    )
    full.kill()
    until_waiting(world, full, student)
    full.is_honest = False
    order(world, OwnerAction.BAN, peer=full.id)
    with pytest.raises(Unavailable, match="no valid targets"):
        world.until_exit(student)


def test_run_does_not_finish_without_its_full_model(world: World) -> None:
    full, narrow = start_mixed(world, (1,), lasting(6))
    leave(world, full)
    until_waiting(world, full, narrow)
    full.start()
    require_final_model(world, world.until_exit(full))
    assert has_always_had_full_root(narrow)


def test_holder_must_return_at_tier_0_and_a_rollback_waits_for_it(world: World) -> None:
    full, narrow = start_mixed(world, (1,))
    leave(world, full)
    until_waiting(world, full, narrow)
    order(world, OwnerAction.REWIND, round=2)
    full.start(tier=Tier(1))
    until_waiting(world, full, full)
    assert not narrow.seen(events.Rewound)
    full.kill()
    full.start(tier=Tier(0))
    until_rewound(world, full, narrow)
    world.until_training(full, narrow)


@pytest.fixture
def pair(world: World, monkeypatch: pytest.MonkeyPatch) -> tuple[Terminal, Terminal]:
    """The terminals of an owner of tier 0, and of a friend of tier 1 that votes."""
    monkeypatch.chdir(world.folder)
    owner = found(world)
    friend = add(world)
    friend.enter(f"{find_command(owner.enter(f'run invite {owner.home}'))} --tier 1 {friend.home}")
    until_trained(world, friend)
    world.pass_rounds(3)
    return owner, friend


def test_advised_order_drops_the_full_model(world: World, pair: tuple[Terminal, Terminal]) -> None:
    owner, friend = pair
    owner.stop()
    key = owner.machine.open_home().owner_path
    assert "accepted" in friend.enter(f"{friend.read('run amend')} --key '{key}'")
    assert "stop training the full model" in friend.questions[0]
    until_trained(world, friend)
    assert friend.machine.has_logged("the run has dropped the full model")


@pytest.mark.ci_cases("crash")
@pytest.mark.parametrize("go_away", [leave, crash])
def test_advised_new_run_trains_the_slice(
    world: World,
    pair: tuple[Terminal, Terminal],
    go_away: Callable[[World, Machine], Callable[[], None]],
) -> None:
    """After a crash of the decider, the friend has no quorum either."""
    owner, friend = pair
    go_away(world, owner.machine)
    create = friend.read("run create")
    friend.machine.interrupt()
    friend.finish()
    friend.enter(create)
    assert open_checkpoint(Path("new-run/checkpoint")).config.intermediate_size == 32
    friend.enter(f"start new-run {friend.home}")
    until_trained(world, friend)
