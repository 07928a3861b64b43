"""Scenes in which machines go away, and the time that the owner loses against training alone."""

from collections.abc import Callable, Sequence
from functools import partial

from lab.virtual.homes import plan_run
from lab.virtual.machine import Machine
from lab.virtual.world import World
from psyche_p2p.common import events
from psyche_p2p.config import RunConfig

ROUND_S = 8.0
"""The time of a round on the owner's machine alone."""
MOST_LOST_S = 60


def add_machines(world: World, kind: str, *speeds: float) -> RunConfig:
    """Add an owner, and friends that are so many times as fast. Return their run's template."""
    owner = world.add()
    run = plan_run(kind, 2000, ROUND_S)
    owner.device.tokens_per_s = run.round_tokens / ROUND_S
    for speed in speeds:
        world.add().device.tokens_per_s = speed * owner.device.tokens_per_s
    return run


def gather(world: World, run: RunConfig) -> list[Machine]:
    """Start the owner alone, and let the friends join, train and get their votes."""
    owner, *friends = world.machines
    world.create_run(run, owner)
    owner.start()
    world.until_round(0)
    for friend in friends:
        world.join(friend)
    world.pass_rounds(12)
    world.wait(world.rng.uniform(0, ROUND_S))
    return world.machines


def measure_lost_s(world: World, run: RunConfig) -> float:
    """Return how much longer the next eight rounds' samples take than on the owner's machine."""

    def count_tokens() -> int:
        return world.machines[0].seen(events.RoundClosed)[-1].tokens

    began_s = world.now_s
    goal = count_tokens() + 8 * run.round_tokens
    world.until(lambda: count_tokens() >= goal, within_s=300)
    return world.now_s - began_s - 8 * ROUND_S


def _switch_two_off(world: World) -> None:
    for friend in world.machines[1:3]:
        friend.kill()


def _wake_first(world: World, gap_s: float, night_s: float) -> None:
    world.machines[0].close_lid()
    for machine in world.machines[1:]:
        world.wait(gap_s)
        machine.close_lid()
    world.wait(night_s)
    world.machines[0].open_lid()


def _restart_first(world: World) -> None:
    for machine in world.machines:
        machine.interrupt()
        world.until_exit(machine)
        world.wait(5)
    world.machines[0].start()


SCENES: dict[str, Callable[[World], None]] = {
    "two off": _switch_two_off,
    "offline": lambda world: world.partition(world.machines[0]),
    "nap": partial(_wake_first, gap_s=15, night_s=200),
    "night": partial(_wake_first, gap_s=75, night_s=600),
    "ctrl-c": _restart_first,
}
"""After each of these the owner's machine is up, and those that went away stay away."""


def play_absence(world: World, kind: str, scene: str, speeds: Sequence[float]) -> float:
    """Return the seconds that an owner loses in one of `SCENES`, with friends of these speeds."""
    run = add_machines(world, kind, *speeds)
    gather(world, run)
    SCENES[scene](world)
    return measure_lost_s(world, run)
