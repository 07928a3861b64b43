"""Audits by re-execution: honest work passes, and work on a swapped sample fails."""

from __future__ import annotations

from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from unittest.mock import patch

import pytest
from lab.trainer.commands import make_apply, make_train, make_work

from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.errors import LocalError, ResourceError
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BatchInterval, BlobHash
from psyche_p2p.model.nn import gradients
from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.train import audit
from psyche_p2p.train.audit import HONEST_DISTANCE, SAME, AuditExecutor, add_doubt
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ipc.messages import (
    Apply,
    Load,
    Reexecute,
    Reexecuted,
    ReplayStart,
    Setup,
    Snapshot,
    Suspended,
    Train,
    Work,
)
from psyche_p2p.train.options import Offload
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer
from psyche_p2p.wire import SignedCommitment
from tests.support.train.messages import ask_targets, commit_targets
from tests.support.train.teams import make_setup
from tests.unit.train.test_distillation import config_with

WINDOW, SAMPLES = 4, 8
BITS = learning_rate_to_bits(1.2e-2)
TIERS = (0, 0, 1)
BASES = ("bfloat16", "nf4", "float32")
STRETCH = (1, 2)
"""How many times the usual local steps the rounds of each window have."""
CHEATING_DIFFERS = 0.1
"""The fraction of differing signs that a swapped sample must at least cause."""


@pytest.fixture
def config() -> RunConfig:
    return config_with(
        distillation={"enabled": False},
        optimizer={"reset_interval_rounds": WINDOW, "weight_decay": 0.01},
    )


def setup_of(
    folder: Path,
    config: RunConfig,
    tier: int,
    peer: int,
    micro_batch: int = 8,
    base: str = "float32",
) -> Setup:
    """Build a trainer's setup; `base` is its base model's precision in a LoRA run."""
    has_base = bool(config.model.lora.rank)
    return make_setup(
        folder,
        config,
        tier,
        peer=Identity.from_seed(bytes([peer]) * 32).peer_id,
        micro_batch=micro_batch,
        data_dir=folder / "tokens" if has_base else None,
        base=str(folder / "known") if has_base else "",
        base_precision=base,
    )


def tier_of(config: RunConfig, peer: int) -> int:
    """Return a peer's tier; LoRA runs have only tier 0."""
    return min(TIERS[peer], config.model.max_tier)


def open_trainer(
    folder: Path, config: RunConfig, peer: int, precision: Precision, base: str, offload: Offload
) -> Trainer:
    setup = setup_of(folder, config, tier_of(config, peer), peer, base=base)
    state = open_training_state(replace(setup, offload=offload))
    state.optimizer.dtype = precision.dtype
    accumulator = GradientAccumulator(config, state.model, 8, lambda _: None, precision, state.sums)
    return Trainer(state, lambda _: None, accumulator)


def train_claiming(trainer: Trainer, command: Train, claimed: Train) -> BlobHash:
    """Train as `command` says, and state `claimed` in the update's header."""
    seal = trainer.seal
    with patch.object(trainer, "seal", lambda _, *rest: seal(claimed, *rest)):
        return trainer.train(command).commitment.blob_hash


def is_accepted(work: Work) -> bool:
    return any(blob.blob_hash == work.update.blob_hash for blob in work.settled.closed.accepted)


class Run:
    """A run of three trainers that share one store, with a staleness of one round."""

    def __init__(
        self,
        folder: Path,
        config: RunConfig,
        precision: Precision = Precision.FLOAT32,
        offload: Offload = "off",
    ) -> None:
        self._folder, self._config = folder, config
        self._precision, self._offload = precision, offload
        self.trainers = [self._open(peer, base) for peer, base in enumerate(BASES)]
        self.works: list[list[Work]] = []
        """By round, then by trainer."""
        self.snapshots: dict[int, BlobHash] = {}
        self.lost: int | None = None
        """The round that is closed with nothing but the first trainer's work."""
        self._teacher = setup_of(folder, config, 0, 0).peer

    def _open(self, peer: int, base: str) -> Trainer:
        return open_trainer(self._folder, self._config, peer, self._precision, base, self._offload)

    def play(
        self,
        rounds: int,
        *,
        cheater: int | None = None,
        restarted: int | None = None,
        is_prompt: bool = False,
    ) -> None:
        """Train `rounds` rounds; `cheater` swaps a sample in the sixth, `restarted` dies after it.

        Each round is trained before the previous one is applied, unless `is_prompt`.
        """
        for index in range(rounds):
            if index == WINDOW + 2 and restarted is not None:
                self._restart(restarted, index)
            self.works.append(self._train(index, cheater if index == WINDOW + 1 else None))
            if index or is_prompt:
                self._apply(index - 1 + is_prompt)

    def _train(self, index: int, cheater: int | None) -> list[Work]:
        made = []
        for peer, trainer in enumerate(self.trainers):
            start = (index * len(TIERS) + peer) * SAMPLES
            batch = BatchInterval(start, start + SAMPLES - 3 * (peer == 2))
            moved = int(peer == cheater)
            trained = BatchInterval(batch.start + moved, batch.end + moved)
            command = make_train(
                index,
                trained.start,
                trained.end,
                BITS,
                teacher=self._teacher,
                targets_commitment=self._teach(index, peer, trained),
                stretch=STRETCH[index // WINDOW],
                is_fresh=peer > 0 and index - 1 == self.lost,
            )
            claimed = replace(command, targets_commitment=self._teach(index, peer, batch))
            made.append((batch, train_claiming(trainer, command, claimed)))
        accepted = tuple(blob for _, blob in (made[:1] if index == self.lost else made))
        stretch = STRETCH[index // WINDOW]
        settled = make_apply(index, accepted, BITS, stretch, missing_samples=index % 2 * SAMPLES)
        return [make_work(settled, batch.start, batch.end, blob) for batch, blob in made]

    def _teach(self, index: int, peer: int, batch: BatchInterval) -> SignedCommitment | None:
        """Return the first trainer's commitment to targets for a batch, if `peer` is a student."""
        if TIERS[peer] == 0 or not self._config.distillation.enabled:
            return None
        made = self.trainers[0].make_targets(ask_targets(index, batch.start, batch.end))
        return commit_targets(made.commitment.blob_hash)

    def _apply(self, index: int) -> None:
        for trainer in self.trainers:
            trainer.apply(self.settled(index))
        made = self.trainers[0].snapshot(Snapshot(index + 1, 0))
        self.snapshots[index + 1] = made.offer.blob_hash

    def settled(self, index: int) -> Apply:
        return self.works[index][0].settled

    def _restart(self, peer: int, index: int) -> None:
        """Replace a trainer by a new one with the current weights and an int8 base model."""
        made = self.trainers[peer].snapshot(Snapshot(index - 1, tier_of(self._config, peer)))
        self.trainers[peer] = self._open(peer, "int8")
        self.trainers[peer].load(Load(made.offer.blob_hash))

    def audit(self, peer: int, snapshot: int = WINDOW) -> list[Reexecuted]:
        """Audit a peer's second window, with the full model and another micro-batch size."""
        audits = AuditExecutor(
            open_training_state(setup_of(self._folder, self._config, 0, 9, micro_batch=3))
        )
        settled = tuple(self.settled(index) for index in range(snapshot, WINDOW))
        before = self.works[WINDOW - 1][peer]
        replay_start: ReplayStart | None = ReplayStart(
            self.snapshots[snapshot],
            settled,
            self.settled(WINDOW - 1),
            before.update.blob_hash if is_accepted(before) else None,
        )
        results, missed = [], list[Apply]()
        for works in self.works[WINDOW : 2 * WINDOW]:
            work = replace(works[peer], missed=tuple(missed))
            if not is_accepted(work):
                missed.append(self.settled(work.round))
                continue
            missed.clear()
            results.append(audits.reexecute(Reexecute(work, replay_start)))
            if not results[-1].is_same:
                break  # an audit ends at the first failure
            replay_start = None
        return results


@pytest.mark.slow
def test_honest_work_passes_and_a_swapped_sample_fails(tmp_path: Path, config: RunConfig) -> None:
    run = Run(tmp_path, config)
    run.play(2 * WINDOW, cheater=1, restarted=2)
    for peer in (0, 2):
        assert max(result.differing for result in run.audit(peer)) <= SAME
        assert all(result.is_same for result in run.audit(peer, snapshot=WINDOW - 2))
    assert [result.is_fresh for result in run.audit(2)] == [False, False, True, False]
    first, second, *_ = run.audit(1)
    assert first.differing <= SAME
    assert second.differing > CHEATING_DIFFERS
    assert second.is_same is False


@pytest.mark.slow
@pytest.mark.parametrize("lost", [WINDOW - 1, WINDOW, WINDOW + 2])
def test_round_missing_from_the_log_changes_no_verdict(
    tmp_path: Path, config: RunConfig, lost: int
) -> None:
    run = Run(tmp_path, config)
    run.lost = lost
    run.play(2 * WINDOW, cheater=1)
    honest, cheating = run.audit(2), run.audit(1)[-1]
    assert {result.round for result in honest if result.is_same} == set(
        range(WINDOW, 2 * WINDOW)
    ) - {lost}
    assert (cheating.round, cheating.is_same) == (WINDOW + 1, False)


@pytest.mark.slow
def test_work_of_a_larger_tier_is_not_audited(tmp_path: Path, config: RunConfig) -> None:
    """An auditor may be assigned such work after it has rejoined at a smaller tier."""
    run = Run(tmp_path, config)
    run.play(WINDOW + 1)
    smaller = AuditExecutor(open_training_state(setup_of(tmp_path, config, 1, 9)))
    replay_start = ReplayStart(run.snapshots[WINDOW], (), None)
    with pytest.raises(ResourceError, match="more of the model than we hold"):
        smaller.reexecute(Reexecute(run.works[WINDOW][0], replay_start))


@pytest.mark.slow
def test_slices_are_micro_batches_and_change_no_result(
    tmp_path: Path, config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The auditor trains between the slices, and drops another replay in mid-round before."""
    monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    monkeypatch.setattr(audit, "SLICE_S", 0.0)
    run = Run(tmp_path, config, Precision.BFLOAT16)
    run.play(2)
    start = ReplayStart(
        run.trainers[0].snapshot(Snapshot(1, 0)).offer.blob_hash, (), run.settled(0)
    )
    command = Reexecute(run.works[0][0], start, micro_batch=2)
    state, twin_state = (open_training_state(setup_of(tmp_path, config, 0, 9)) for _ in range(2))
    trainer, twin = (Trainer(own, lambda _: None) for own in (state, twin_state))
    audits = AuditExecutor(state)
    whole = audits.reexecute(command)
    assert whole.distance is not None, "there was no bf16 pass"
    with pytest.raises(LocalError, match="is suspended"):
        audits.run_slice(replace(command, is_resumed=True))
    assert audits.run_slice(Reexecute(run.works[0][1], start)) == Suspended()

    result, slices = audits.run_slice(command), 1
    while isinstance(result, Suspended):
        own = make_train(slices, slices, slices + 1, BITS)
        assert trainer.train(own).commitment.payload_hash == twin.train(own).commitment.payload_hash
        result, slices = audits.run_slice(replace(command, is_resumed=True)), slices + 1
    assert replace(result, seconds=0.0) == whole
    assert slices > 2 * SAMPLES // command.micro_batch


@pytest.mark.slow
def test_trainer_without_staleness_passes(tmp_path: Path, config: RunConfig) -> None:
    run = Run(tmp_path, config)
    run.play(2 * WINDOW, is_prompt=True)
    for peer in range(len(TIERS)):
        assert max(result.differing for result in run.audit(peer)) <= SAME


@pytest.mark.slow
def test_student_is_reexecuted_with_its_teacher_targets(tmp_path: Path) -> None:
    """A student that trains on another batch, with targets for that batch, fails as well."""
    config = config_with(
        distillation={"start_round": 0, "warmup_rounds": 1},
        optimizer={"reset_interval_rounds": WINDOW},
    )
    run = Run(tmp_path, config)
    run.play(2 * WINDOW, cheater=2)
    first, second = run.audit(2)
    assert first.differing <= SAME
    assert second.differing > CHEATING_DIFFERS
    assert second.is_same is False


@pytest.mark.parametrize(
    ("distances", "failing"),
    [
        ([2.9] * 16, None),
        ([4.0, 1.0] * 8, None),
        ([0.9, 6.5], 1),
        ([4.4] * 16, 2),
        ([4.4, None], 1),
    ],
)
def test_doubt_adds_up(distances: list[float | None], failing: int | None) -> None:
    doubts = list(accumulate(distances, lambda doubt, d: add_doubt(doubt, 0.2, d), initial=0.0))[1:]
    assert next((n for n, doubt in enumerate(doubts) if doubt > HONEST_DISTANCE), None) == failing


@pytest.mark.parametrize(
    ("distances", "fails"),
    [
        ([1.4, 3.3, 4.3, 5.0, 4.9, 4.4, 3.8, 3.4], False),
        ([2.3, 4.7, 5.1, 5.1, 5.5, 6.0, 6.2, 5.9, 5.8, 5.5, 6.4, 6.4, 7.2, 8.0, 8.5], False),
        ([1.9, 11.3, 23.8, 36.6, 43.0], True),
    ],
    ids=["honest in chaotic training", "honest at a low rate", "1 of 16 samples replaced"],
)
def test_measured_distances_of_local_steps_fail_only_the_cheater(
    distances: list[float], fails: bool
) -> None:
    doubts = accumulate(distances, lambda doubt, d: add_doubt(doubt, 0.2, d, 16), initial=0.0)
    assert (max(doubts) > HONEST_DISTANCE) is fails


@pytest.mark.parametrize(("steps", "limit"), [(1, 3), (2, 3), (9, 12), (16, 21), (500, 21)])
def test_distance_limit_rises_with_the_local_steps(steps: int, limit: float) -> None:
    assert add_doubt(0.0, 0.2, limit - 0.01, steps) == 0
    assert add_doubt(0.0, 0.2, limit + 0.01, steps) > 0
