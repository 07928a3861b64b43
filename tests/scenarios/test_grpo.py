"""GRPO among unequal machines. The world fails if an honest machine is accused."""

from pathlib import Path

import pytest
from lab.virtual.machine import Machine
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config.load import with_changes
from tests.support.model.chat_model import write_chat_model
from tests.support.training.grpo import create_grpo_run


def play(world: World, folder: Path, rounds: int) -> list[Machine]:
    """Train at speeds of 4:1:1, and check the audits and that the reward rises."""
    model = write_chat_model(folder / "model")
    settings = {"committee.audit_fraction": 0.25, "schedule.kind": "constant"}
    config, places = create_grpo_run(
        folder, model, batch_size=6, learning_rate=1e-2, settings=settings
    )
    machines = [world.add(**places) for _ in range(3)]
    for machine, speed in zip(machines, (4, 1, 1), strict=True):
        machine.device.tokens_per_s *= speed
    world.start_run(with_changes(config, {"run.total_tokens": 10**9}))
    for index in range(0, rounds + 1, 4):
        world.until_round(index)
    world.expect_one_root()
    audits = [audit for machine in machines for audit in machine.seen(events.Audited)]
    assert {audit.verdict for audit in audits} == {"pass"}
    assert len(audits) >= rounds // 8
    first, *_, last = (
        e.values["reward/kind=mean"]
        for e in machines[0].seen(events.Metrics)
        if "reward/kind=mean" in e.values
    )
    assert last > 1.5 * first
    return machines


@pytest.mark.nightly
def test_reward_rises_and_honest_peers_pass(world: World, tmp_path: Path) -> None:
    founder, *_ = play(world, tmp_path, 24)
    assert {made.reward is not None for made in founder.seen(events.Sampled)} == {True}
    assert 0 < founder.seen(events.Evaluated)[0].loss < 1


def test_joiner_trains_with_built_in_rewards(world: World, tmp_path: Path) -> None:
    config, places = create_grpo_run(tmp_path, write_chat_model(tmp_path / "model"), batch_size=6)
    changes = {
        "objective.rewards": ["json"],
        "objective.reward_hash": "",
        "run.total_tokens": 10**9,
    }
    founder = world.add(**places | {"reward": None})
    world.create_run(with_changes(config, changes), founder)
    founder.start()
    world.until_training(world.join(world.add(**places | {"reward": None})))
