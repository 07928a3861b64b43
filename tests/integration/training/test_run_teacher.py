"""Distillation from a run's named teacher: on the data, and on on-policy rollouts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from lab.trainer.commands import make_train

from psyche_p2p.annotators.sampler import Noise
from psyche_p2p.annotators.teachers import Logprobs, Reply
from psyche_p2p.blobs import read_layout, read_rollouts, read_teacher_targets
from psyche_p2p.codec.top_logits import LOGSUMEXP_STEP
from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import BatchInterval, RoundIndex
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.training.ipc.messages import (
    Save,
    TargetsStored,
    UpdateStored,
)
from psyche_p2p.training.targets_io import MissingTargets
from psyche_p2p.training.teacher import RunTeacher
from psyche_p2p.training.trainer import Trainer
from tests.support.training.messages import ask_targets, commit_targets
from tests.unit.training.test_distillation import (
    BITS,
    STUDENT,
    TEACHER,
    config_with,
    stats_of,
    trainer_in,
)

ON_POLICY_SETTINGS = {"enabled": True, "start_round": 2, "anchor_every": 5, "prompt_tokens": 4}
ON_DATA, ON_POLICY, ANCHOR = 1, 2, 4
BATCH = BatchInterval(0, 6)


def config_of(**on_policy: Any) -> RunConfig:
    distillation = {
        "enabled": True,
        "start_round": 0,
        "warmup_rounds": 0,
        "top_k": 9,
        "teachers": (TEACHER,),
        "on_policy": ON_POLICY_SETTINGS | on_policy,
    }
    return config_with(distillation=distillation)


@pytest.fixture(scope="module")
def teacher_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Save a model other than the run's, in a directory that transformers can load."""
    folder = tmp_path_factory.mktemp("teacher")
    config = config_with(run={"seed": 77}, model={"hidden_size": 48, "num_layers": 2})
    trainer_in(folder, 0, config).save(Save(str(folder / "model")))
    return folder / "model"


def open_trainer(folder: Path, config: RunConfig, teacher_dir: Path | None = None) -> Trainer:
    changes = {"peer": STUDENT} if teacher_dir is None else {"teacher": str(teacher_dir)}
    return trainer_in(folder, 0, config, **changes)


def teach(teacher: Trainer, round_index: int) -> TargetsStored:
    return teacher.make_targets(ask_targets(round_index, BATCH.start, BATCH.end))


def learn(student: Trainer, made: TargetsStored, bits: int = BITS) -> UpdateStored:
    command = make_train(
        made.commitment.round,
        BATCH.start,
        BATCH.end,
        bits,
        teacher=TEACHER,
        targets_commitment=commit_targets(made.commitment.blob_hash),
    )
    return student.train(command)


def read(trainer: Trainer, made: TargetsStored) -> Any:
    return read_layout(trainer._state.store.read(made.commitment.blob_hash))


def test_targets_on_data_match_the_teacher_model(tmp_path: Path, teacher_dir: Path) -> None:
    from transformers import AutoModelForCausalLM

    teacher, student = (
        open_trainer(tmp_path, config_of(), teacher_dir),
        open_trainer(tmp_path, config_of()),
    )
    made = teach(teacher, ON_DATA)
    found = read_teacher_targets(read(teacher, made))
    tokens_bt = torch.from_numpy(teacher._state.samples.train_samples(BATCH))
    with torch.no_grad():
        logits_btv = AutoModelForCausalLM.from_pretrained(teacher_dir)(tokens_bt[:, :-1]).logits
    logprobs_btk = found.logits - found.logsumexp[..., None]
    expected = logits_btv.log_softmax(dim=2).gather(2, torch.from_numpy(found.indices))
    np.testing.assert_allclose(logprobs_btk, expected, atol=0.05)  # of the compact form
    stats = stats_of(learn(student, made))
    assert stats.kd > 0 < stats.ce


def test_rollouts_are_sampled_from_the_run_model_with_the_rounds_noise(
    tmp_path: Path, teacher_dir: Path
) -> None:
    config = config_of()
    teacher, student = open_trainer(tmp_path, config, teacher_dir), open_trainer(tmp_path, config)
    made = teach(teacher, ON_POLICY)
    rollouts_bt = torch.from_numpy(read_rollouts(read(teacher, made)))
    data_bt = torch.from_numpy(teacher._state.samples.train_samples(BATCH))
    joined_bt = torch.cat([data_bt[:, :4], rollouts_bt[:, 4:]], dim=1)
    noise = Noise(teacher._state.run_id, ON_POLICY, config.model.vocab_size, torch.device("cpu"))
    assert mismatch_of(student._state.model, joined_bt, noise) == 0
    assert mismatch_of(student._state.model, data_bt, noise) > 0.8
    room = data_bt.shape[1] - 4
    assert made.metrics == {
        "rollouts_finished_ratio": 0,
        "rollouts/mode=any": BATCH.size,
        "rollout_tokens/mode=any": room,
    }

    trained = learn(student, made)
    assert trained.metrics["free_memory_bytes"] > 0
    assert trained.loss == stats_of(trained).ce > stats_of(trained).kd_raw > 0


def mismatch_of(model: Transformer, tokens_bt: torch.Tensor, noise: Noise) -> float:
    with torch.no_grad():
        logits_btv = model(tokens_bt[:, :-1])[:, 3:]
    windows = [noise.locate(sample, 0, logits_btv.shape[1]) for sample in range(BATCH.size)]
    noise_nv = noise.read(torch.from_numpy(np.concatenate(windows)))
    chosen_n = (logits_btv.flatten(0, 1) + noise_nv).argmax(dim=1)
    return float((chosen_n != tokens_bt[:, 4:].flatten()).float().mean())


def test_with_one_target_the_teacher_scores_the_sampled_tokens(
    tmp_path: Path, teacher_dir: Path
) -> None:
    from transformers import AutoModelForCausalLM

    config = with_changes(config_of(), {"distillation.top_k": 1, "data.answer_token_id": 101})
    teacher, student = open_trainer(tmp_path, config, teacher_dir), open_trainer(tmp_path, config)
    view = read(teacher, made := teach(teacher, ON_POLICY))
    found, data_bt = read_teacher_targets(view), teacher._state.samples.train_samples(BATCH)
    joined_bt = torch.from_numpy(np.c_[data_bt[:, :4], read_rollouts(view)[:, 4:]])
    with torch.no_grad():
        logits_btv = AutoModelForCausalLM.from_pretrained(teacher_dir)(joined_bt[:, :-1]).logits
    expected_bt = logits_btv.log_softmax(dim=2).gather(2, joined_bt[:, 1:, None])[:, 3:, 0]
    assert (found.indices[:, 3:, 0] == joined_bt[:, 4:].numpy()).all()
    np.testing.assert_allclose(-found.logsumexp[:, 3:], expected_bt, atol=1e-4 + LOGSUMEXP_STEP / 2)
    assert learn(student, made).metrics["teacher_divergence/span=reasoning"] > 0


def test_anchor_round_trains_on_the_data_alone(tmp_path: Path) -> None:
    student = open_trainer(tmp_path, config_of())
    trained = student.train(make_train(ANCHOR, BATCH.start, BATCH.end, BITS, teacher=TEACHER))
    assert "teacher_divergence" not in trained.metrics


def test_trainer_without_a_teacher_in_its_slot_trains_on_the_data(tmp_path: Path) -> None:
    student = open_trainer(tmp_path, config_of())
    assert (
        "teacher_divergence"
        not in student.train(make_train(ON_POLICY, BATCH.start, BATCH.end, BITS)).metrics
    )


def test_student_of_a_named_teacher_never_trains_without_targets(tmp_path: Path) -> None:
    student = open_trainer(tmp_path, config_of())
    with pytest.raises(MissingTargets):
        student.train(make_train(ON_DATA, BATCH.start, BATCH.end, BITS, teacher=TEACHER))


def test_a_teacher_of_another_vocabulary_is_refused(tmp_path: Path, teacher_dir: Path) -> None:
    config = config_of().model_copy(
        update={"model": config_of().model.model_copy(update={"vocab_size": 300})}
    )
    with pytest.raises(ModelError, match="vocabulary of 256 tokens"):
        open_trainer(tmp_path, config, teacher_dir)


def test_probabilities_that_a_server_rounds_above_one_are_normalized(tmp_path: Path) -> None:
    class Rounding:
        def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
            lengths = (len(reply.tokens) - reply.start for reply in replies)
            rows = (np.full((n, top), np.log(1.01 / top), np.float32) for n in lengths)
            return [Logprobs(r[:, 0], np.tile(np.arange(top), (len(r), 1)), r) for r in rows]

    state = open_trainer(tmp_path, config_of())._state
    teacher = RunTeacher(state.config, Rounding(), state.model)
    targets, _, _ = teacher.make_targets(RoundIndex(ON_DATA), BATCH, (), state.samples)
    mass_bt = (targets.logits_btk - targets.logsumexp_bt.unsqueeze(2)).exp().sum(dim=2)
    assert float(mass_bt.max()) == pytest.approx(1, abs=1e-4)
