"""Teacher and student trainers: targets reach the student, and without them it never trains."""

from collections.abc import Callable
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from lab.trainer.commands import make_train

from psyche_p2p.blobs import (
    Origin,
    SealedBlob,
    read_layout,
    read_teacher_targets,
    seal_teacher_targets,
)
from psyche_p2p.blobs.summary import summarise_targets
from psyche_p2p.codec import TopLogits
from psyche_p2p.common.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.model.checkpoint.reader import load_model, open_checkpoint, plan_load
from psyche_p2p.model.spec.tiers import matformer_prefix_dim
from psyche_p2p.objectives.distillation import DistillationStats
from psyche_p2p.objectives.evaluation import evaluate
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.training import gradients
from psyche_p2p.training.ipc.messages import (
    ComputeUpdate,
    Evaluate,
    Save,
    TargetsStored,
    UpdateStored,
)
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.targets_io import InvalidTargets, MissingTargets
from psyche_p2p.training.trainer import Trainer
from tests.support.paths import ROOT
from tests.support.training.messages import ask_targets, close_round, commit_targets
from tests.support.training.teams import SAME_UPDATE, make_setup, measure_difference

BITS = learning_rate_to_bits(2e-3)
TEACHER, STUDENT = (Identity.from_seed(seed * 32).peer_id for seed in (b"t", b"s"))
OPTIMIZERS = {"adamw": 1, "muloco": 2}
"""The local steps that the tests take with each optimizer."""
_UP = "model.layers.0.mlp.up_proj.weight"
ROUND, START, END = 5, 8, 12
BATCH = BatchInterval(START, END)
SMALL: dict[str, dict[str, Any]] = {
    "model": {
        "hidden_size": 32,
        "intermediate_size": 256,
        "num_layers": 1,
        "max_seq_len": 32,
        "init_std": 0.3,  # so that teacher and student are not both uniform
    },
    "data": {"sequence_length": 32},
    "distillation": {"enabled": True, "start_round": 3, "warmup_rounds": 4, "top_k": 9},
}
UNTAUGHT = {"enabled": False, "start_round": 0, "warmup_rounds": 0}


def config_with(**changes: dict[str, Any]) -> RunConfig:
    """The nano run, much smaller, with distillation from round 4 on."""
    config = load_run_config(ROOT / "configs" / "nano.toml")
    for section, values in (*SMALL.items(), *changes.items()):
        settings = getattr(config, section).model_dump() | values
        config = config.model_copy(
            update={section: type(getattr(config, section)).model_validate(settings)}
        )
    return config


def trainer_in(folder: Path, tier: int, config: RunConfig, **changes: Any) -> Trainer:
    given = {"peer": TEACHER if tier == 0 else STUDENT, "micro_batch": 3, **changes}
    setup = make_setup(folder, config, tier, **given)
    return Trainer(open_training_state(setup), lambda _: None)


@pytest.fixture
def config() -> RunConfig:
    return config_with()


@pytest.fixture
def teacher(tmp_path: Path, config: RunConfig) -> Trainer:
    return trainer_in(tmp_path, 0, config)


@pytest.fixture
def student(tmp_path: Path, config: RunConfig) -> Trainer:
    return trainer_in(tmp_path, 2, config)


@pytest.fixture
def never_trains(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> float:
        raise AssertionError("a student trained without its teacher")

    monkeypatch.setattr(gradients, "accumulate_gradients", fail)


def train(
    targets: BlobHash | None = None, teacher: PeerId | None = TEACHER, round_index: int = ROUND
) -> ComputeUpdate:
    signed = None if targets is None else commit_targets(targets)
    return make_train(round_index, START, END, BITS, teacher=teacher, targets_commitment=signed)


def stats_of(trained: UpdateStored) -> DistillationStats:
    keys = (f"distillation/term={field.name}" for field in fields(DistillationStats))
    return DistillationStats(*(trained.metrics[key] for key in keys))


def made_by(teacher: Trainer, round_index: int = ROUND) -> TargetsStored:
    return teacher.make_targets(ask_targets(round_index, START, END))


def add(trainer: Trainer, sealed: SealedBlob) -> BlobHash:
    return trainer._state.store.add(sealed)


def test_student_trains_on_teacher_targets(tmp_path: Path, config: RunConfig) -> None:
    teacher, student = (trainer_in(tmp_path, tier, config) for tier in (0, 2))
    made = made_by(teacher)
    trained = student.train(train(made.commitment.blob_hash))
    stats = stats_of(trained)
    assert stats.beta_requested == stats.beta == pytest.approx(0.1)
    view = read_layout(teacher._state.store.read(made.commitment.blob_hash))
    assert stats.q_topk_mass == pytest.approx(summarise_targets(view).mean_mass, rel=1e-3)
    assert stats.kd == pytest.approx(stats.kd_raw * stats.kd_scale)
    assert all(getattr(stats, field.name) > 0 for field in fields(stats))
    assert trained.loss == stats.ce
    assert made.commitment.size_bytes > 0


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_distillation_changes_the_update(tmp_path: Path, optimizer: str) -> None:
    config = config_with(optimizer={"name": optimizer})
    teacher, student = (trainer_in(tmp_path, tier, config) for tier in (0, 2))
    command = train(made_by(teacher).commitment.blob_hash)
    command = replace(command, local_steps=OPTIMIZERS[optimizer], bits=8)
    distilled = student.train(command)
    untaught = config_with(optimizer={"name": optimizer}, distillation=UNTAUGHT)
    plain = trainer_in(tmp_path, 2, untaught).train(replace(command, targets_commitment=None))
    assert "teacher_divergence" in distilled.metrics.keys() - plain.metrics.keys()
    assert distilled.loss == pytest.approx(plain.loss, rel=1e-5 if optimizer == "adamw" else 1e-2)
    assert 3 * SAME_UPDATE < measure_difference(student, distilled, plain) < 1


@pytest.mark.slow
def test_statistics_do_not_depend_on_micro_batch_size(
    tmp_path: Path, config: RunConfig, teacher: Trainer
) -> None:
    found: list[DistillationStats] = []
    for micro_batch in (1, 4):
        student = trainer_in(tmp_path, 2, config)
        student.gradients.micro_batch = micro_batch
        found.append(stats_of(student.train(train(made_by(teacher).commitment.blob_hash))))
    for field in fields(DistillationStats):
        left, right = (getattr(stats, field.name) for stats in found)
        assert left == pytest.approx(right, rel=1e-4), field.name


@pytest.mark.usefixtures("never_trains")
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (train(), f"no targets for batch {BATCH} from teacher {TEACHER}: they did not arrive"),
        (train(teacher=None), f"no targets for batch {BATCH} from teacher \\(none\\): no tier 0"),
        (
            train(BlobHash(b"\xab" * 32)),
            f"no targets for batch {BATCH} from teacher {TEACHER}: blob abab",
        ),
    ],
    ids=["late", "no teacher", "lost"],
)
def test_missing_targets_error_names_batch_and_teacher(
    student: Trainer, command: ComputeUpdate, reason: str
) -> None:
    with pytest.raises(MissingTargets, match=reason.replace("[8, 12)", r"\[8, 12\)")) as caught:
        student.train(command)
    assert f"batch {BATCH} from teacher {command.teacher or '(none)'}" in str(caught.value)


def forged(change: Callable[[TopLogits], TopLogits]) -> Callable[[Trainer, TopLogits], SealedBlob]:
    """Return a sealer of modified targets, with consistent hashes."""

    def seal(teacher: Trainer, top: TopLogits) -> SealedBlob:
        return elsewhere()(teacher, change(top))

    return seal


def origin_of(teacher: Trainer, **changes: Any) -> Origin:
    state = teacher._state
    origin = Origin(
        run_id=state.run_id,
        epoch=EpochIndex(0),
        round=RoundIndex(ROUND),
        tier=state.tier,
        schema_hash=state.schema_hash,
        batch=BATCH,
        producer=TEACHER,
    )
    return replace(origin, **changes)


def elsewhere(**changes: Any) -> Callable[[Trainer, TopLogits], SealedBlob]:
    """Return a sealer of valid targets with another origin."""

    def seal(teacher: Trainer, top: TopLogits) -> SealedBlob:
        vocab_size = teacher._state.config.model.vocab_size
        return seal_teacher_targets(origin_of(teacher, **changes), top, vocab_size)

    return seal


INVALID: dict[str, tuple[Callable[[Trainer, TopLogits], SealedBlob], str]] = {
    "wrong batch": (elsewhere(batch=BatchInterval(0, 4)), r"batch \[0, 4\), expected \[8, 12\)"),
    "wrong round": (elsewhere(round=RoundIndex(4)), "round 4, expected 5"),
    "another's": (elsewhere(producer=STUDENT), "producer"),
    "wrong shape": (
        forged(lambda top: replace(top, indices=top.indices[..., :4], logits=top.logits[..., :4])),
        "codec .*top_k=4",
    ),
    "mass above 1": (
        forged(lambda top: replace(top, logsumexp=top.logsumexp - np.float32(4))),
        "of the probability",
    ),
}


@pytest.mark.usefixtures("never_trains")
@pytest.mark.parametrize("case", INVALID)
def test_invalid_targets_are_never_trained_on(
    teacher: Trainer, student: Trainer, case: str
) -> None:
    seal, reason = INVALID[case]
    state = teacher._state
    honest = made_by(teacher).commitment.blob_hash
    top = read_teacher_targets(read_layout(state.store.read(honest)))
    with pytest.raises(InvalidTargets, match=reason) as caught:
        student.train(train(add(teacher, seal(teacher, top))))
    assert f"batch {BATCH} from teacher {TEACHER}" in str(caught.value)
    assert TEACHER in str(caught.value)


@pytest.mark.slow
def test_student_trains_again_after_a_failed_round(
    tmp_path: Path, config: RunConfig, teacher: Trainer, student: Trainer
) -> None:
    with pytest.raises(MissingTargets):
        student.train(train())
    command = train(made_by(teacher, ROUND + 1).commitment.blob_hash, round_index=ROUND + 1)
    again = student.train(command)
    assert "teacher_divergence" in again.metrics
    assert (
        again.commitment.payload_hash
        == trainer_in(tmp_path, 2, config).train(command).commitment.payload_hash
    )


@pytest.mark.slow
def test_no_distillation_before_start_round_or_at_tier_0(
    teacher: Trainer, student: Trainer
) -> None:
    assert "teacher_divergence" not in student.train(train(round_index=3)).metrics
    assert "teacher_divergence" not in teacher.train(train()).metrics


@pytest.mark.slow
def test_targets_come_from_the_master_weights(
    tmp_path: Path, config: RunConfig, teacher: Trainer
) -> None:
    """Local steps move the working copy, but equal master weights give equal targets."""
    teacher.train(train())
    blob = made_by(teacher).commitment.payload_hash
    assert blob == made_by(trainer_in(tmp_path, 0, config)).commitment.payload_hash


def gated_config(optimizer: str = "muloco") -> RunConfig:
    gate = {"enabled": True}
    synergy = {"phase_a_rounds": 2, "ramp_rounds": 4}
    distillation = {**UNTAUGHT, "suffix_gate": gate, "synergy": synergy}
    return config_with(distillation=distillation, optimizer={"name": optimizer})


@pytest.mark.slow
def test_the_gate_follows_the_round_in_training_evaluation_and_checkpoints(tmp_path: Path) -> None:
    trainer = trainer_in(tmp_path, 0, gated_config())
    for round_index in range(7):
        command = make_train(round_index, 4 * round_index, 4 * round_index + 4, BITS)
        trainer.apply(close_round(command, trainer.train(command)))
        full, half, *_ = trainer.evaluate(Evaluate(8)).losses
        assert (full == half) == (round_index + 1 <= 2), round_index
        trainer.save(Save(str(tmp_path / "checkpoint")))
        checkpoint = open_checkpoint(tmp_path / "checkpoint")
        assert (checkpoint.suffix_gate is None) == (round_index + 1 >= 6), round_index
        tokens_bt = torch.from_numpy(trainer._state.samples.heldout_samples(0, 8))
        stored, *_ = evaluate(load_model(plan_load(checkpoint)), [tokens_bt])
        assert stored.loss == pytest.approx(full, rel=1e-6), round_index


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_closed_gate_leaves_the_suffix_unchanged(tmp_path: Path, optimizer: str) -> None:
    trainer = trainer_in(tmp_path, 0, gated_config(optimizer))
    command = make_train(0, 0, 4, BITS)
    before = {name: value.clone() for name, value in trainer._state.masters.items()}
    trainer.apply(close_round(command, trainer.train(command)))
    after = trainer._state.masters
    name = "model.layers.0.mlp.gate_proj.weight"
    assert not torch.equal(after[name][:128], before[name][:128])
    # the guard against subnormal numbers may round a small weight once
    torch.testing.assert_close(after[name][128:], before[name][128:], rtol=0, atol=2.0**-35)


def shrink_suffix(trainer: Trainer) -> None:
    """Make the suffix as much smaller than the prefix as a long phase A leaves it."""
    for name, weight in trainer._state.masters.items():
        if (dimension := matformer_prefix_dim(name)) is not None:
            weight.chunk(2, dimension)[1].mul_(0.05)


@pytest.mark.slow
def test_suffix_that_the_gate_has_kept_small_takes_steps_like_the_prefix(tmp_path: Path) -> None:
    trainer = trainer_in(tmp_path, 0, gated_config())
    for round_index in range(7):  # the last has an open gate
        if round_index == 6:
            shrink_suffix(trainer)
        command = make_train(round_index, 4 * round_index, 4 * round_index + 4, BITS)
        before_fd = trainer._state.masters[_UP].clone()
        trained = trainer.train(command)
        trainer.apply(close_round(command, trained))
    prefix, suffix = (trainer._state.masters[_UP] - before_fd).chunk(2)
    assert suffix.norm() > 0.6 * prefix.norm()


@pytest.mark.slow
def test_student_loss_is_used_only_in_distillation_rounds(
    teacher: Trainer, student: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    losses: list[object] = []

    def noted(*arguments: Any, **options: Any) -> Any:
        losses.append(arguments[1].objective)
        return accumulate_gradients(*arguments, **options)

    monkeypatch.setattr(gradients, "accumulate_gradients", noted)
    student.train(train(made_by(teacher).commitment.blob_hash))
    student.train(train(round_index=2))
    assert [type(loss).__name__ for loss in losses] == ["Distillation", "CrossEntropy"]
