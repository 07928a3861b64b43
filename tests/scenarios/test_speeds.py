"""Machines and links of unequal speed, with the shipped shares, grace periods and stretch."""

from __future__ import annotations

import pytest
from lab.virtual.machine import Machine
from lab.virtual.world import World

from psyche_p2p import events
from tests.scenarios.runs import (
    ROUND_TOKENS,
    list_dropped,
    start_run,
)


def count_samples(machine: Machine, index: int) -> int:
    return sum(e.batch_end - e.batch_start for e in machine.seen(events.Trained, round=index))


def test_shares_follow_speed_and_a_machine_that_is_too_slow_is_told_why(world: World) -> None:
    fast, slow, laptop = start_run(world, (0, 0, 0))
    fast.device.tokens_per_s, slow.device.tokens_per_s, laptop.device.tokens_per_s = 300, 100, 8
    world.until_round(8)
    assert [count_samples(machine, 8) for machine in world.machines] == [9, 3, 0]
    assert [event.reason for event in laptop.seen(events.Idle)] == ["too slow"]
    assert not list_dropped(world)


def test_trainer_that_slows_down_gets_fewer_samples_and_stays(world: World) -> None:
    _, throttled = start_run(world, (0, 0))
    world.until_round(2)
    throttled.device.tokens_per_s /= 2
    world.until_round(14)
    assert (count_samples(throttled, 2), count_samples(throttled, 14)) == (6, 4)
    assert not list_dropped(world)


@pytest.mark.slow
def test_slow_link_makes_rounds_larger_and_drops_no_peer(world: World) -> None:
    """The size of a round is revised once in each optimizer window."""
    wider = ("model.hidden_size=128", "model.intermediate_size=256")
    machines = start_run(world, (0, 0), *wider, "optimizer.reset_interval_rounds=8")
    machines[1].link.mbit = 0.1
    for machine in machines:
        machine.device.tokens_per_s = 1000
    world.until_round(18)
    first, last = (sum(count_samples(machine, index) for machine in machines) for index in (0, 18))
    assert last >= 2 * first
    assert not list_dropped(world)


def test_rounds_take_the_time_of_the_cost_model_since_transfers_overlap(world: World) -> None:
    founder, _ = start_run(world, (0, 0))
    world.until_round(2)
    began_s = world.now_s
    world.pass_rounds(6)
    compute_s = ROUND_TOKENS / 2 / founder.device.tokens_per_s + founder.device.step_s
    assert (world.now_s - began_s) / 6 == pytest.approx(compute_s, rel=0.03)
