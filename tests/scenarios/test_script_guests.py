"""A guest joins a script's run over a slow link. Such a run keeps its batch, and two bits.

Links are given in *updates a step*: the 2-bit updates that they carry while the host alone takes
one step. Below 1 no guest can catch up. A run of local steps lengthens its rounds instead.
"""

from __future__ import annotations

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import list_dropped, script_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config import RunConfig
from psyche_p2p.script.environment import RUN_FOLDER
from tests.scenarios.test_round_size import list_bits

STEPS = 256
LATE_STEPS = 8
STEP_S = 1.3
SHORT_STEP_S = 0.1
TOO_SLOW = 0.8
WIDTH = 768
"""With a much smaller model, consensus would outweigh the updates."""
UPDATE_MBIT = 2.2e-6 * WIDTH**2


def add_machines(world: World, updates_a_step: float) -> RunConfig:
    """Add a host and an equal guest, and return the template of their run."""
    host = world.add()
    guest = world.add()
    run = script_run(world, host, STEPS, width=WIDTH)
    for machine in (host, guest):
        machine.device.tokens_per_s = run.round_tokens / STEP_S
        machine.link.mbit = updates_a_step * UPDATE_MBIT / STEP_S
    return run


def join_late(world: World, updates_a_step: float) -> tuple[Machine, Machine]:
    """Return the host, and a guest that starts once the run is under way."""
    run = add_machines(world, updates_a_step)
    host, guest = world.machines
    world.create_run(run, host)
    host.start()
    world.until_round(LATE_STEPS)
    return host, world.join(guest)


@pytest.mark.ci_cases("8-20")
@pytest.mark.parametrize(("updates_a_step", "most_steps"), [(8, 20), (2, 100)])
def test_late_guest_catches_up_at_two_bits(
    world: World, updates_a_step: float, most_steps: int
) -> None:
    """It first fetches a snapshot, which is as large as 44 updates."""
    host, guest = join_late(world, updates_a_step)
    world.until(lambda: guest.id in world.rounds[world.last_round].trainers)
    assert world.last_round - LATE_STEPS <= most_steps
    world.expect_one_root()
    assert list_bits(world) == {4, 2}
    assert not host.has_logged("--machines 2")


@pytest.mark.nightly
def test_guest_that_cannot_catch_up_and_its_host_are_told_to_begin_together(world: World) -> None:
    host, guest = join_late(world, TOO_SLOW)
    began_s = world.now_s
    world.until(lambda: host.has_logged("has not caught up"), within_s=STEPS * STEP_S)
    assert guest.seen(events.CatchingUp, trend="resting")
    for machine in (host, guest):
        assert machine.has_logged(
            f"delete its {RUN_FOLDER} directory, and launch it with --machines 2"
        )
    assert list_bits(world) == {4, 2}
    alone_s = (world.last_round - LATE_STEPS) * STEP_S
    assert world.now_s - began_s < 1.05 * alone_s, "the attempt has not held the host up"


@pytest.mark.nightly
def test_run_that_waits_for_that_guest_trains_with_it_and_says_that_it_is_slower(
    world: World,
) -> None:
    world.start_run(add_machines(world, TOO_SLOW))  # as with `--machines 2`
    host, guest = world.machines
    world.until_round(20)
    assert all(guest.id in closed.trainers for closed in world.rounds.values())
    world.expect_one_root()
    assert list_bits(world) == {4, 2}
    assert host.seen(events.Slowdown)
    assert not list_dropped(world)


def add_stepping_machines(world: World, count: int) -> RunConfig:
    """Add equal machines, and return the template of a run in which they exchange weights."""
    machines = [world.add() for _ in range(count)]
    run = script_run(world, machines[0], 4000, exchange="weights")
    for machine in machines:
        machine.device.tokens_per_s = run.round_tokens / SHORT_STEP_S
        machine.device.step_s = 0
    return run


@pytest.mark.ci_cases("1")
@pytest.mark.parametrize("count", [1, 2])
def test_rounds_of_local_steps_grow_until_they_hide_the_exchange(world: World, count: int) -> None:
    exchange_s = 1.0
    run = add_stepping_machines(world, count)
    for machine in world.machines:
        machine.device.storing_s = exchange_s
    world.start_run(run)
    world.until_round(20)
    began_s = world.now_s
    world.until_round(30)
    trained = world.machines[0].seen(events.Trained)
    steps = sum(each.batch_end - each.batch_start for each in trained if 20 < each.round <= 30)
    assert steps * SHORT_STEP_S > 0.95 * (world.now_s - began_s)
    assert steps * SHORT_STEP_S / 10 < 1.6 * exchange_s, "and no further"
    world.expect_one_root()


def test_third_machine_stands_by_until_a_trainer_leaves(world: World) -> None:
    run = add_stepping_machines(world, 3)
    host, second, third = world.machines
    world.create_run(run, host)
    for machine in world.machines:
        machine.device.tokens_per_s /= 10
    host.start()
    world.until_round(1)
    world.join(second)
    world.until(lambda: second.seen(events.Trained))
    world.join(third)
    world.until(lambda: third.seen(events.Idle, reason="standing by"))
    assert third.has_logged("launch --machines 3")
    assert not third.seen(events.Trained)
    second.interrupt()
    world.until(lambda: third.id in world.rounds[world.last_round].trainers)
