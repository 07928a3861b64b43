"""Clipping limits a trainer that spends the whole norm bound on one tensor, before any audit."""

import math
from collections.abc import Sequence
from statistics import fmean

import pytest
import torch
from lab.attacks.catalogue import Attack
from lab.virtual.scenes import start_with_attacker, tiny_run
from lab.virtual.world import World

from psyche_p2p.codec import Quantized
from psyche_p2p.common.events import Trained
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.training.quantizing import quantize_update

NO_AUDITS = "committee.audit_fraction=0.0"
MANY_STEPS = "optimizer.local_steps=16", "rounds.global_batch_size=64"
"""A trainer's norm bound follows its own steps, each of which needs a sample."""
FORGED_ROUNDS = 4


def find_loss(world: World, round_: int) -> float:
    """Return the loss of a round's whole batch. One trainer's part varies more than it falls."""
    parts = [part for machine in world.machines for part in machine.seen(Trained, round=round_)]
    return fmean([part.loss for part in parts], [part.tokens for part in parts])


def play_push(world: World, monkeypatch: pytest.MonkeyPatch, shards: int) -> float:
    """Return the loss's highest rise while one of four trainers erases the last norm layer."""
    model = tiny_run().model

    def push(parts: Sequence[Quantized], _kept: float, norm: float) -> list[Quantized]:
        width = model.hidden_size
        update = {"model.norm.weight": torch.full((width,), norm / math.sqrt(width))}
        return quantize_update(update, list_stripes(model, shards), UNIVERSAL, parts[0].bits, norm)

    monkeypatch.setattr("lab.attacks.forgery.push", push)
    groups = f"committee.group_size={4 // shards}"
    *_, cheater = start_with_attacker(world, (0, 0, 1, 0), NO_AUDITS, *MANY_STEPS, groups)
    world.until_round(3)
    cheater.attack(Attack.CONSTANT_PUSH)
    world.pass_rounds(FORGED_ROUNDS)
    assert cheater.id in world.rounds[world.last_round].trainers
    world.expect_one_root()
    before, *later = (find_loss(world, round_) for round_ in range(3, world.last_round + 1))
    return max(later) - before


@pytest.mark.ci_cases("sharded")
@pytest.mark.parametrize("shards", [1, 2], ids=["whole", "sharded"])
def test_run_keeps_learning_under_a_concentrated_push(
    world: World, monkeypatch: pytest.MonkeyPatch, shards: int
) -> None:
    assert play_push(world, monkeypatch, shards) < 0


@pytest.mark.nightly
def test_without_clipping_that_push_ruins_the_model(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("psyche_p2p.training.ipc.rounds.count_local_steps", lambda *_: None)
    assert play_push(world, monkeypatch, shards=1) > 1
