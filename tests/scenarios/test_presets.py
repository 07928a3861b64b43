"""The membership rules and the timeouts of the community presets, with a tiny model."""

from pathlib import Path

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes

pytestmark = pytest.mark.parametrize("preset", ["fineweb-124m", "llama-100m"])


def start_preset(world: World, preset: str, peers: int) -> list[Machine]:
    """Start so many machines at once, in a run that waits for the preset's number of them."""
    config = load_run_config(Path(preset))
    changes = {
        "members": config.members.model_dump(),
        "committee": config.committee.model_dump(),
        "rounds": config.rounds.model_dump() | {"global_batch_size": 16, "max_batch_growth": 1},
    }
    flat = {
        f"{section}.{key}": value
        for section, values in changes.items()
        for key, value in values.items()
    }
    founder, *others = machines = [world.add() for _ in range(peers)]
    world.create_run(with_changes(tiny_run(), flat), founder)
    founder.start()
    for machine in others:
        world.join(machine)
    return machines


@pytest.mark.ci_cases("fineweb-124m")
def test_late_join_does_not_pause_the_run_and_three_train_on(world: World, preset: str) -> None:
    founder, friend, *others = start_preset(world, preset, peers=4)
    world.until_round(0)
    late = world.join(world.add())
    world.until(lambda: late.id in world.rounds[world.last_round].trainers, within_s=40)
    assert not founder.seen(events.PhaseEntered, phase="COOLDOWN")

    for machine in others:
        machine.interrupt()
        world.until_exit(machine)
    world.until_training(founder, friend, late)


@pytest.mark.nightly
def test_all_of_eight_that_start_together_train_from_the_third_round_on(
    world: World, preset: str
) -> None:
    """The run waits only for four. The others must not end one epoch each for their votes."""
    machines = start_preset(world, preset, peers=8)
    world.until_round(5)
    assert all(len(world.rounds[index].trainers) == 8 for index in range(2, 6))
    assert not machines[0].seen(events.PhaseEntered, epoch=2)
