"""Taking updates back out of real weights: the right amount, on every tier, and under audit."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.errors import StorageError
from psyche_p2p.train.audit import AuditExecutor
from psyche_p2p.train.ipc.messages import (
    Apply,
    Reexecute,
    ReplayStart,
    Revert,
    Snapshot,
    Train,
    Work,
)
from psyche_p2p.train.state import TrainingState, open_training_state
from psyche_p2p.train.trainer import Trainer, apply_round
from tests.support.coordinator.world import identity
from tests.support.train.teams import make_setup
from tests.unit.train.test_distillation import config_with

CONFIG = config_with(
    distillation={"enabled": False}, optimizer={"weight_decay": 0.9, "reset_interval_rounds": 2}
)
BITS = learning_rate_to_bits(1e-2)
TIERS, SAMPLES = (0, 1, 0, 0), (3, 2, 4, 3)


def open_state(folder: Path, number: int, tier: int = 0) -> TrainingState:
    return open_training_state(make_setup(folder, CONFIG, tier, peer=identity(number).peer_id))


def flatten(state: TrainingState) -> torch.Tensor:
    return torch.cat([master.reshape(-1) for master in state.optimizer.masters.values()])


class Team:
    """Trainers of two tiers with unequal batches, which are one round stale."""

    def __init__(self, folder: Path) -> None:
        states = (open_state(folder, number, tier) for number, tier in enumerate(TIERS))
        self.trainers = [Trainer(state, lambda _: None) for state in states]
        self.rounds: list[Apply] = []

    def play(self, *reverted: tuple[int, int]) -> None:
        """Train a round that takes back these (trainer, round) pairs, and apply the one before."""
        index = len(self.rounds)
        blobs = tuple(
            trainer.train(Train(0, index, *self.find_batch(number, index), BITS)).blob
            for number, trainer in enumerate(self.trainers)
        )
        if self.rounds:
            roots = [trainer.apply(self.rounds[-1]).roots for trainer in self.trainers]
            assert all(own == roots[0][: len(own)] for own in roots)
        reverts = tuple(
            Revert(self.rounds[past], identity(number).peer_id, (BITS,) * (index - past))
            for number, past in reverted
        )
        self.rounds.append(Apply(index, blobs, BITS, missing_samples=2, reverts=reverts))

    def find_batch(self, number: int, index: int) -> tuple[int, int]:
        return 20 * index + 5 * number, 20 * index + 5 * number + SAMPLES[number]


def test_taking_back_every_update_of_a_round_leaves_no_trace_of_it(tmp_path: Path) -> None:
    team = Team(tmp_path)
    team.play()
    team.play()
    team.play(*((number, 0) for number in range(len(TIERS))))
    first, second, third = team.rounds
    rolled_back, without, kept = (open_state(tmp_path, 9) for _ in range(3))
    for settled in (first, second, third):
        apply_round(rolled_back, settled)
        apply_round(kept, replace(settled, reverts=()))
    for master in without.optimizer.masters.values():
        master.mul_(1 - 1e-2 * CONFIG.optimizer.weight_decay)
    for settled in (second, replace(third, reverts=())):
        apply_round(without, settled)
    assert (flatten(kept) - flatten(without)).abs().max() > 1e-3
    assert (flatten(rolled_back) - flatten(without)).abs().max() < 1e-6


def test_missing_past_update_leaves_the_weights_unchanged(tmp_path: Path) -> None:
    team, state = Team(tmp_path), open_state(tmp_path, 9)
    team.play()
    before = flatten(state)
    gone = Revert(Apply(0, ("00" * 32,), BITS), identity(0).peer_id, ())
    with pytest.raises(StorageError, match="not in this store"):
        apply_round(state, replace(team.rounds[0], reverts=(gone,)))
    assert torch.equal(flatten(state), before)


def test_honest_work_passes_an_audit_across_a_rollback(tmp_path: Path) -> None:
    """The snapshot is of after the rollback, which the audited trainer had not applied yet."""
    team = Team(tmp_path)
    for reverted in ((), ((3, 0),), ((3, 1),)):
        team.play(*reverted)
    snapshot = team.trainers[0].snapshot(Snapshot(2, 0)).blob
    team.play()
    before, auditor = team.rounds[1], AuditExecutor(open_state(tmp_path, 9))
    start: ReplayStart | None = ReplayStart(snapshot, (), before, before.blobs[0])
    for settled in team.rounds[2:]:
        work = Work(0, settled, *team.find_batch(0, settled.round), settled.blobs[0])
        assert auditor.reexecute(Reexecute(work, start)).differing < 1e-3
        start = None
