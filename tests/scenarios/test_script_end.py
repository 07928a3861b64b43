"""A script waits for its node's exit, so that does only what another machine may need."""

from __future__ import annotations

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import script_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.node.driver import LINGER_S

STEPS = 12


def start_scripts(world: World, count: int) -> list[Machine]:
    machines = [world.add(skips_checkpoints=True) for _ in range(count)]
    run = script_run(world, machines[0], STEPS)
    for machine in machines:
        machine.device.tokens_per_s = run.round_tokens
    world.start_run(run)
    return machines


def measure_lingering_s(world: World, *machines: Machine) -> float:
    """Return the time from the first machine's final weights to the exit of all."""
    world.until(lambda: machines[0].seen(events.Finished))
    began_ms = world.timeline.time_ms()
    for machine in machines:
        assert world.until_exit(machine) is None
        assert machine.seen(events.Finished)
        assert not list(machine.options.home.glob("runs/*/checkpoints/*"))
    return (world.timeline.time_ms() - began_ms) / 1000


@pytest.mark.ci_cases("1", "2")
@pytest.mark.parametrize("count", [1, pytest.param(2, marks=pytest.mark.quick), 3])
def test_nodes_exit_once_all_have_the_final_weights(world: World, count: int) -> None:
    assert measure_lingering_s(world, *start_scripts(world, count)) < LINGER_S / 3


def test_host_lingers_for_an_absent_guest_and_later_serves_it(world: World) -> None:
    host, guest = start_scripts(world, 2)
    world.until_round(2)
    guest.interrupt()
    world.until_exit(guest)
    assert measure_lingering_s(world, host) > 0.9 * LINGER_S
    final_roots = host.seen(events.Applied)[-1].roots
    host.start(serves_result=True, checkpoint=None)
    world.until(lambda: host.has_logged("serving the result"))
    guest.start()
    world.until(lambda: guest.seen(events.Finished))
    assert guest.seen(events.Applied)[-1].roots == final_roots
