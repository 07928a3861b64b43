"""Uptimes that pause and clocks that jump keep no member out, and a wrong clock is named."""

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import order
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.wire.messages import OwnerAction
from tests.scenarios.test_disks import start_one_by_one

DAY_S = 86_400


def restart_and_time(world: World, machine: Machine) -> float:
    """Let a machine leave and return, and return the seconds until its work counts again."""
    machine.interrupt()
    world.until_exit(machine)
    world.wait(10)
    began_s = world.now_s
    machine.start()
    world.until_training(machine)
    return world.now_s - began_s


def jump_a_day_and_return(world: World, machine: Machine) -> None:
    machine.step_clock(DAY_S)
    world.wait(25)
    machine.step_clock(-DAY_S)


def test_friend_rejoins_a_founder_whose_uptime_paused(world: World) -> None:
    founder, friend = start_one_by_one(world, 2)
    founder.close_lid(pauses_uptime=True)
    world.wait(60)
    founder.open_lid()
    assert restart_and_time(world, friend) <= 30
    assert not founder.seen(events.JoinRefused)
    assert not any(machine.has_logged("clock") for machine in world.machines)


@pytest.mark.ci_cases("decider")
@pytest.mark.parametrize(
    ("count", "index"), [(2, 0), (2, 1), (3, 1)], ids=["decider", "joiner", "one of three"]
)
def test_clock_that_jumps_a_day_is_named_and_all_train_once_it_returns(
    world: World, count: int, index: int
) -> None:
    machines = start_one_by_one(world, count)
    wrong = machines[index]
    right = machines[1 - index]
    jump_a_day_and_return(world, wrong)
    assert right.has_logged(f"{wrong}'s clock is 86,400 s ahead of this machine's")
    assert wrong.has_logged(f"{right}'s clock is 86,400 s behind this machine's")
    world.until_training(*machines)
    world.until(lambda: all(m.has_logged("the clocks agree again") for m in machines), 15)
    for machine in (wrong, right):
        assert restart_and_time(world, machine) <= 30
    world.expect_one_root()


@pytest.mark.nightly
def test_joiner_that_asks_with_a_false_date_is_admitted_once_it_is_right(world: World) -> None:
    founder, friend = start_one_by_one(world, 2)
    friend.interrupt()
    world.until_exit(friend)
    friend.start()
    jump_a_day_and_return(world, friend)
    assert founder.seen(events.JoinRefused, peer=friend.id)
    assert friend.has_logged("a clock is off")
    world.until_training(founder, friend)


@pytest.mark.nightly
def test_log_that_is_a_day_ahead_admits_after_a_long_pause_and_outlives_restarts(
    world: World,
) -> None:
    """No wall clock tells the run's time any more, and no two uptimes agree on it."""
    founder, friend = start_one_by_one(world, 2)
    jump_a_day_and_return(world, founder)
    order(world, OwnerAction.PAUSE)
    world.wait(700)  # longer than a join lives
    third = world.join(world.add())
    world.wait(20)
    assert not founder.seen(events.JoinRefused, peer=third.id)
    order(world, OwnerAction.RESUME)
    world.until_training(founder, friend, third)
    founder.kill()
    friend.kill()
    world.wait(40)
    friend.start()
    world.until_training(friend, third)
