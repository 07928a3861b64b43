"""Bits fall only for a slow link, and a run that is slower than its fastest machine says so."""

import pytest
from lab.virtual.scenes import ADAMW, start_run
from lab.virtual.world import World

from psyche_p2p.common import events


def list_bits(world: World) -> set[float]:
    """Return the bits that the run has had: 4 at first, and those of every reported change."""
    return {4, *(event.bits for event in world.machines[0].seen(events.RoundResized))}


@pytest.mark.nightly
def test_busy_cpu_costs_no_bits_and_the_run_says_once_that_it_is_slower(world: World) -> None:
    machines = start_run(world, (0, 0), *ADAMW)
    for machine in machines:
        machine.device.weights_s = 5.0
    world.until_round(14)
    assert list_bits(world) == {4}
    for machine in machines:
        (slowdown,) = machine.seen(events.Slowdown)
        assert 1.6 < slowdown.factor < 2, "one machine trains a batch in 3 s"
        assert "applying its updates" in slowdown.cause
        assert (
            sum("slower than training on its fastest machine" in line for line in machine.log) == 1
        )
    for machine in machines:
        machine.device.weights_s = 0.02
    world.until(lambda: machines[0].seen(events.SlowdownEnded))


@pytest.mark.nightly
def test_start_up_audits_and_evaluations_raise_no_alarm(world: World) -> None:
    """The slow machine saves only a sixth of the time, and each of these pauses costs more."""
    fast, slow = start_run(world, (0, 0), *ADAMW, "checkpoint.every_rounds=8")
    fast.device.tokens_per_s = 5 * slow.device.tokens_per_s
    slow.device.start_s = 20.0
    world.until_round(18)
    assert fast.seen(events.Audited)
    assert len(fast.seen(events.Evaluated)) > 1
    assert not fast.seen(events.Slowdown)
    assert list_bits(world) == {4}


def test_machines_that_drift_cost_no_bits(world: World) -> None:
    machines = start_run(world, (0, 0), *ADAMW)
    for _ in range(4):
        world.pass_rounds(1)
        for machine in machines:
            machine.device.tokens_per_s *= 0.8
    world.pass_rounds(6)
    assert list_bits(world) == {4}


def test_pauses_cost_no_bits(world: World) -> None:
    _, laptop = start_run(world, (0, 0), *ADAMW)
    world.until_round(2)
    for _ in range(3):
        laptop.close_lid()
        world.wait(2.5)
        laptop.open_lid()
        world.pass_rounds(2)
    assert list_bits(world) == {4}


@pytest.mark.quick
def test_round_in_which_nobody_finishes_costs_no_bits(world: World) -> None:
    machines = start_run(world, (0, 0), "rounds.max_round_train_s=10")
    world.until_round(0)
    for machine in machines:
        machine.device.weights_s = 11.0
    world.until(lambda: not world.rounds[world.last_round].accepted)
    for machine in machines:
        machine.device.weights_s = 0.02
    world.pass_rounds(1)
    assert list_bits(world) == {4}


def test_partition_that_outlasts_a_round_costs_no_bits(world: World) -> None:
    start_run(world, (0, 0, 0), "rounds.max_round_train_s=10")
    world.until_round(1)
    world.wait(0.6)  # while all three train
    for side, machine in enumerate(world.machines):
        machine.link.side = side
    world.wait(30)
    world.partition()
    world.pass_rounds(2)
    assert all(closed.accepted for closed in world.rounds.values())
    assert list_bits(world) == {4}


@pytest.mark.parametrize("sleepers", [1, 2], ids=["a wait", "a halt"])
def test_sleeping_machines_are_no_communication_overhead(world: World, sleepers: int) -> None:
    founder, *friends = start_run(world, (0, 0, 0))
    world.until_round(0)
    for friend in friends[:sleepers]:
        friend.close_lid()
    if sleepers == 2:
        world.wait(30)
        friends[0].open_lid()
    world.until_round(3)
    assert not founder.seen(events.RoundResized)
