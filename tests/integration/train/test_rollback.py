"""Taking updates back out of real weights: the right amount, on every tier, and under audit."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from lab.trainer.commands import make_train, make_work

from psyche_p2p.blobs import Origin, read_layout
from psyche_p2p.blobs.shards import read_index, seal_sum
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.errors import StorageError
from psyche_p2p.ids import BlobHash, EpochIndex, RoundIndex
from psyche_p2p.member.history import RevertedUpdate
from psyche_p2p.optim.reputation import Reputation
from psyche_p2p.train.audit import AuditExecutor
from psyche_p2p.train.ipc.messages import (
    Apply,
    Reexecute,
    ReplayStart,
    Snapshot,
    Work,
)
from psyche_p2p.train.ipc.rounds import list_shards, open_contributions, open_sums
from psyche_p2p.train.state import TrainingState, open_training_state
from psyche_p2p.train.trainer import Trainer, apply_round
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.messages import ShardSum
from psyche_p2p.wire.records import ClosedRound, Group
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
    """Trainers of two tiers with unequal batches, which are one round stale.

    With several shards, that of `void` gets no sum.
    """

    def __init__(self, folder: Path, shards: int = 1, void: int | None = None) -> None:
        states = [open_state(folder, number, tier) for number, tier in enumerate(TIERS)]
        self._reducer, self._shards, self._void = states[0], shards, void
        self.trainers = [Trainer(state, lambda _: None) for state in states]
        self.rounds: list[Apply] = []

    def play(self, *reverted: tuple[int, int]) -> None:
        """Train a round that takes back these (trainer, round) pairs, and apply the one before."""
        index = len(self.rounds)
        accepted = tuple(self._train(number, index) for number in range(len(TIERS)))
        if self.rounds:
            roots = [trainer.apply(self.rounds[-1]).roots for trainer in self.trainers]
            assert all(own == roots[0][: len(own)] for own in roots)
        reverts = tuple(
            RevertedUpdate(
                identity(number).peer_id, self.rounds[past].closed, (BITS,) * (index - past)
            )
            for number, past in reverted
        )
        closed = ClosedRound(RoundIndex(index), BITS, 1, accepted, missing_samples=2)
        self.rounds.append(Apply(self._reduce(closed) if self._shards > 1 else closed, reverts))

    def _train(self, number: int, index: int) -> AttestedBlob:
        command = make_train(index, *self.find_batch(number, index), BITS, shard_count=self._shards)
        own = self.trainers[number].train(command).commitment
        return AttestedBlob(own.batch, identity(number).peer_id, own.blob_hash, own.payload_hash)

    def _reduce(self, closed: ClosedRound) -> ClosedRound:
        state, sums = self._reducer, []
        origin = Origin(state.run_id, EpochIndex(0), RoundIndex(0), state.tier, state.schema_hash)
        updates = open_contributions(CONFIG, state.store, state.aggregator, closed)
        for shard in list_shards(state.aggregator, self._shards):
            stripes = state.aggregator.reduce(updates, shard.stripes, missing_samples=2)
            sealed = seal_sum(origin, shard, [stripe.encode() for stripe in stripes])
            if shard.index != self._void:
                blob = state.store.add(sealed)
                sums.append(ShardSum(shard.index, blob, sealed.manifest.size_bytes))
        return replace(closed, groups=(Group(()),) * self._shards, sums=tuple(sums))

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


def test_taking_back_every_piece_leaves_only_the_error_of_requantization(tmp_path: Path) -> None:
    """The convicted trainers' pieces of the void shard are not needed, and move nothing."""
    team = Team(tmp_path, shards=3, void=1)
    team.play()
    team.play()
    team.play(*((number, 1) for number in range(len(TIERS))))
    first, second, third = team.rounds
    team.play()
    rolled_back, without, kept = (open_state(tmp_path, 9) for _ in range(3))
    for update in second.closed.accepted:
        index = read_layout(kept.store.read(update.blob_hash))
        kept.store.remove(read_index(index)[1].blob_hash)
    for settled in (first, second, third):
        apply_round(rolled_back, settled)
        apply_round(kept, replace(settled, reverts=()))
        apply_round(without, replace(settled, reverts=()))
        if settled is second:
            without.optimizer.undo_sums(
                chain(*open_sums(kept.store, kept.aggregator, second.closed).values()), 1e-2, 1
            )
            for master in without.optimizer.masters.values():
                master.mul_(1 - 1e-2 * CONFIG.optimizer.weight_decay)
    step, left = flatten(kept) - flatten(without), flatten(rolled_back) - flatten(without)
    taken = step - left
    assert float(step @ taken / (taken @ taken)) == pytest.approx(1, abs=0.02)
    assert left.norm() < 0.4 * step.norm()


def test_private_tests_see_the_pinned_pieces_each_shard_apart(tmp_path: Path) -> None:
    team, store = Team(tmp_path, shards=3), open_state(tmp_path, 9).store
    team.play()
    index = read_layout(store.read(team.rounds[0].closed.accepted[2].blob_hash))
    store.pin(read_index(index)[1].blob_hash, RoundIndex(0))
    with patch.object(Reputation, "on_round") as on_round:
        team.trainers[0].apply(team.rounds[0])
    gains = on_round.call_args.args[1]
    assert list(gains) == [identity(2).peer_id]
    assert gains[identity(2).peer_id].reshape(3, 2).any(1).tolist() == [False, True, False]


def test_missing_past_update_leaves_the_weights_unchanged(tmp_path: Path) -> None:
    team, state = Team(tmp_path), open_state(tmp_path, 9)
    team.play()
    before = flatten(state)
    past = team.rounds[0].closed
    lost = replace(past.accepted[0], blob_hash=BlobHash(bytes(32)))
    gone = RevertedUpdate(lost.trainer, replace(past, accepted=(lost,)), ())
    with pytest.raises(StorageError, match="not in this store"):
        apply_round(state, replace(team.rounds[0], reverts=(gone,)))
    assert torch.equal(flatten(state), before)


@pytest.mark.parametrize("shards", [1, 3])
def test_only_honest_work_passes_an_audit_across_a_rollback(tmp_path: Path, shards: int) -> None:
    """The snapshot is of after the rollback, which the audited trainer had not applied yet."""
    team = Team(tmp_path, shards, void=1)
    for reverted in ((), ((3, 0),), ((3, 1),)):
        team.play(*reverted)
    snapshot = team.trainers[0].snapshot(Snapshot(2, 0)).offer.blob_hash
    team.play()
    before, auditor = team.rounds[1], AuditExecutor(open_state(tmp_path, 9))
    start: ReplayStart | None = ReplayStart(
        snapshot, (), before, before.closed.accepted[0].blob_hash
    )
    other = make_work(
        team.rounds[2], *team.find_batch(3, 2), team.rounds[2].closed.accepted[0].blob_hash
    )
    assert not auditor.reexecute(Reexecute(other, start)).is_same
    for settled in team.rounds[2:]:
        work = Work(EpochIndex(0), settled, settled.closed.accepted[0])
        assert auditor.reexecute(Reexecute(work, start)).differing < 1e-3
        start = None
