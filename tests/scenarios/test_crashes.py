"""A short round closes without a crashed trainer, and waits for one that is only hard to reach."""

from dataclasses import replace
from typing import Any

import pytest
from lab.virtual.links import Link
from lab.virtual.machine import Machine
from lab.virtual.scenes import tiny_run
from lab.virtual.world import World

from psyche_p2p.consensus.signing import IdentitySigner
from psyche_p2p.wire import Attestation

_SAMPLE_TOKENS = 32
_TRAINING_S = 5.0


def start(world: World, peers: int, training_s: float = _TRAINING_S) -> list[Machine]:
    """Start a run whose exchange takes about a second, and pass its first rounds."""
    machines = [world.add() for _ in range(peers)]
    for machine in machines:
        machine.link = Link(0.05 * peers, 0.002, down_mbit=1.0)
        machine.device.tokens_per_s = _SAMPLE_TOKENS / training_s
        machine.device.evaluation_share = 0.0
    config = tiny_run(
        "optimizer.local_steps=1",
        "optimizer.bits=2",
        f"rounds.global_batch_size={peers}",
        "rounds.max_batch_growth=1",
        "rounds.max_round_train_s=600",
        "rounds.epoch_s=7200",
        "committee.audit_fraction=0",
    )
    world.start_run(config)
    world.until_round(2)
    return machines


def until_training_has_left(world: World, machine: Machine, seconds: float) -> None:
    """Pass time until so many seconds before the machine commits to its next update."""
    while machine.training_left_s <= seconds:
        world.wait(0.1)
    world.wait(machine.training_left_s - seconds)


def require_every_update(world: World, trainer: Machine) -> None:
    world.pass_rounds(2)
    assert [index for index, closed in world.rounds.items() if trainer.id in closed.missed] == []


@pytest.mark.parametrize("left_s", [4.5, 2.0])
def test_crash_does_not_cost_the_witnesses_patience(world: World, left_s: float) -> None:
    """Each survivor calls the victim every 3 s, and needs two failures. Patience ends at 12 s."""
    *_, victim = start(world, 4)
    until_training_has_left(world, victim, left_s)
    victim.kill()
    killed_s = world.now_s
    world.pass_rounds(1)
    assert world.now_s - killed_s < 8.5
    assert world.rounds[world.last_round].missed == (victim.id,)


@pytest.mark.ci_cases("short round")
@pytest.mark.parametrize(
    ("training_s", "down_s"), [(_TRAINING_S, 2.5), (120.0, 14.0)], ids=["short round", "long round"]
)
def test_brief_disconnection_at_the_end_of_training_loses_no_update(
    world: World, training_s: float, down_s: float
) -> None:
    world.patience_s = 600
    *_, trainer = start(world, 4, training_s)
    for fraction in (0.2, 0.4, 0.6, 0.8):
        until_training_has_left(world, trainer, fraction * down_s)
        world.reset_connections(trainer, down_s)
        world.pass_rounds(1)
    require_every_update(world, trainer)


def test_slow_trainer_on_a_lossy_link_loses_no_update(world: World) -> None:
    *_, trainer = start(world, 4)
    trainer.link.loss = 0.3
    trainer.device.tokens_per_s *= 0.7
    world.pass_rounds(4)
    require_every_update(world, trainer)


@pytest.mark.nightly
def test_trainer_whose_relay_is_briefly_disconnected_loses_no_update(world: World) -> None:
    *_, hub, trainer = start(world, 7)
    trainer.link.hub = hub.link
    for left_s in (0.5, 1.0, 2.0):
        until_training_has_left(world, trainer, left_s)
        world.reset_connections(hub, 2.5)
        world.pass_rounds(1)
    require_every_update(world, trainer)


@pytest.mark.ci_cases("one of four")
@pytest.mark.parametrize("faults", [1, 2], ids=["one of four", "two of seven"])
def test_colluders_cannot_have_a_late_trainer_given_up(
    world: World, monkeypatch: pytest.MonkeyPatch, faults: int
) -> None:
    """They call each round deserted and omit its update, while its connection drops at times."""
    # In a shorter round, the delay and the outage together would outlast the patience.
    _, *others, trainer = start(world, 3 * faults + 1, 2 * _TRAINING_S)
    colluders = {machine.id for machine in others[:faults]}
    seal = IdentitySigner.seal

    def lie(signer: IdentitySigner, message: Any) -> Any:
        if isinstance(message, Attestation) and signer.peer in colluders:
            blobs = tuple(blob for blob in message.blobs if blob.trainer != trainer.id)
            message = replace(message, blobs=blobs, is_deserted=True)
        return seal(signer, message)

    monkeypatch.setattr(IdentitySigner, "seal", lie)
    trainer.device.tokens_per_s *= 0.7
    for left_s in (0.5, 2.0):
        until_training_has_left(world, trainer, left_s)
        world.reset_connections(trainer, 2.5)
        world.pass_rounds(1)
    require_every_update(world, trainer)
