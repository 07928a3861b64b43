"""A teacher with a model of its own teaches a run's trainers: on the data, and on their answers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from psyche_p2p.blobs import read_answers, read_layout, read_teacher_targets
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.distill.on_policy import Doubt, draw_numbers
from psyche_p2p.distill.stats import AnswerStats
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import BatchInterval, BlobHash, RoundIndex
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.train import teacher as teaching
from psyche_p2p.train.ipc.messages import (
    Apply,
    Compare,
    MakeTargets,
    Save,
    TargetsMade,
    Train,
    Trained,
)
from psyche_p2p.train.teacher import RunTeacher, Speaker
from psyche_p2p.train.trainer import Trainer
from tests.model.known_models import make_known_run
from tests.train.test_distillation import BITS, STUDENT, TEACHER, config_with, trainer_in

ANSWERS = {"enabled": True, "start_round": 2, "anchor_every": 5, "prompt_tokens": 4}
FAST = learning_rate_to_bits(2e-2)
ON_DATA, ON_ANSWERS, ANCHOR = 1, 2, 4
BATCH = BatchInterval(0, 6)


def config_of(**answers: Any) -> RunConfig:
    taught = {
        "enabled": True,
        "start_round": 0,
        "warmup_rounds": 0,
        "top_k": 9,
        "teachers": (TEACHER,),
        "answers": ANSWERS | answers,
    }
    return config_with(distillation=taught)


@pytest.fixture(scope="module")
def wise(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model that is not the run's, as a folder that `transformers` opens."""
    folder = tmp_path_factory.mktemp("wise")
    config = config_with(run={"seed": 77}, model={"hidden_size": 48, "num_layers": 2})
    trainer_in(folder, 0, config).save(Save(str(folder / "model")))
    return folder / "model"


def open_trainer(folder: Path, config: RunConfig, wise: Path | None = None) -> Trainer:
    changes = {"peer": STUDENT} if wise is None else {"teacher": str(wise)}
    return trainer_in(folder, 0, config, **changes)


def teach(teacher: Trainer, round_index: int) -> TargetsMade:
    return teacher.make_targets(MakeTargets(0, round_index, BATCH.start, BATCH.end))


def learn(student: Trainer, made: TargetsMade, bits: int = BITS) -> Trained:
    command = Train(0, made.round, BATCH.start, BATCH.end, bits, teacher=TEACHER, targets=made.blob)
    return student.train(command)


def read(trainer: Trainer, made: TargetsMade) -> Any:
    return read_layout(trainer._state.store.read(BlobHash(bytes.fromhex(made.blob))))


def test_targets_on_data_are_the_other_models(tmp_path: Path, wise: Path) -> None:
    from transformers import AutoModelForCausalLM

    teacher, student = (
        open_trainer(tmp_path, config_of(), wise),
        open_trainer(tmp_path, config_of()),
    )
    made = teach(teacher, ON_DATA)
    found = read_teacher_targets(read(teacher, made))
    tokens_bt = torch.from_numpy(teacher._state.samples.train_samples(BATCH))
    with torch.no_grad():
        logits_btv = AutoModelForCausalLM.from_pretrained(wise)(tokens_bt[:, :-1]).logits
    logs_btk = found.logits - found.logsumexp[..., None]
    expected = logits_btv.log_softmax(dim=2).gather(2, torch.from_numpy(found.indices))
    np.testing.assert_allclose(logs_btk, expected, atol=0.05)  # of the compact form
    stats = learn(student, made).distillation
    assert stats is not None
    assert stats.kd > 0 < stats.ce


def test_answers_are_the_run_models_own_by_the_rounds_numbers(tmp_path: Path, wise: Path) -> None:
    config = config_of()
    teacher, student = open_trainer(tmp_path, config, wise), open_trainer(tmp_path, config)
    made = teach(teacher, ON_ANSWERS)
    answers_bt = torch.from_numpy(read_answers(read(teacher, made)))
    data_bt = torch.from_numpy(teacher._state.samples.train_samples(BATCH))
    said_bt = torch.cat([data_bt[:, :4], answers_bt[:, 4:]], dim=1)
    numbers = draw_numbers(teacher._state.run_id, RoundIndex(made.round), BATCH, said_bt.shape[1])
    assert doubt(student._state.model, said_bt, numbers) == 0
    assert doubt(student._state.model, data_bt, numbers) > 0.8
    room = data_bt.shape[1] - 4
    assert made.answers == AnswerStats(("any",), (BATCH.size,), (room,), 0)

    trained = learn(student, made)
    assert trained.free_bytes > 0
    assert trained.distillation is not None
    assert trained.loss == trained.distillation.ce > trained.distillation.kd_raw > 0


@pytest.mark.parametrize("kind", ["a mixture", "adapters"])
def test_who_answers_computes_what_trainers_do(tmp_path: Path, kind: str) -> None:
    config, places = config_of(), {}
    if kind == "a mixture":
        changes = {"num_experts": 8, "experts_per_token": 2}
        config = config.model_copy(update={"model": config.model.model_copy(update=changes)})
    else:
        known = make_known_run(tmp_path, "qwen3", lora=4)
        config = known.model_copy(update={"distillation": config.distillation})
        places = {"data_dir": str(tmp_path / "tokens"), "base": str(tmp_path / "known")}
    state = trainer_in(tmp_path, 0, config, **places)._state
    speaker, tokens_bt = Speaker(config.model, state.base), torch.arange(40).view(2, 20)
    with torch.no_grad():
        for parameter in state.model.parameters():
            parameter.add_(torch.randn(parameter.shape), alpha=0.1)
        speaker.follow(dict(state.model.named_parameters()), state.device)
        said_btv = speaker._model(tokens_bt).logits
        torch.testing.assert_close(said_btv, state.model(tokens_bt), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("lie", ["another round's numbers", "the data"])
def test_students_notice_answers_that_are_not_their_models(
    tmp_path: Path, wise: Path, lie: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("psyche_p2p.train.targets_io.secrets.randbelow", lambda _: 0)
    config = config_of()
    teacher, student = open_trainer(tmp_path, config, wise), open_trainer(tmp_path, config)
    assert learn(student, teach(teacher, ON_ANSWERS)).misdrawn == 0
    if lie == "the data":
        monkeypatch.setattr(RunTeacher, "_have_answered", quote_data)
    else:
        monkeypatch.setattr(
            teaching, "draw_numbers", lambda run, _, *rest: draw_numbers(run, RoundIndex(99), *rest)
        )
    assert (learn(student, teach(teacher, ON_ANSWERS + 1)).misdrawn or 0) > 0.5


def quote_data(_: RunTeacher, index: RoundIndex, batches: Any, samples: Any) -> dict[Any, Any]:
    return {(index, one): torch.from_numpy(samples.train_samples(one)) for one in batches}


@pytest.mark.parametrize("index", [ON_DATA, ON_ANSWERS])
def test_a_teacher_tells_what_its_own_model_said_from_what_another_did(
    tmp_path: Path, wise: Path, index: int
) -> None:
    other = tmp_path / "other"
    trainer_in(tmp_path, 0, config_with()).save(Save(str(other)))
    made = teach(open_trainer(tmp_path, config_of(), wise), index)
    command = Compare(0, index, BATCH.start, BATCH.end, TEACHER, made.blob)
    same, another = (open_trainer(tmp_path, config_of(), model) for model in (wise, other))
    assert isinstance(same._state.teacher, RunTeacher)
    same._state.teacher._teacher._model.bfloat16()  # type: ignore[attr-defined]
    assert same.compare_targets(command).distance < 0.05
    assert another.compare_targets(command).distance > 0.3


def doubt(model: Transformer, tokens_bt: torch.Tensor, numbers: Any) -> float:
    with torch.no_grad():
        logs_btv = model(tokens_bt[:, :-1]).log_softmax(dim=2)[:, 3:]
    wanted_bt = torch.from_numpy(numbers)[:, : logs_btv.shape[1]]
    found = Doubt()
    found.look(logs_btv.flatten(0, 1), tokens_bt[:, 4:].flatten(), wanted_bt.flatten())
    return found.share


def test_every_so_many_rounds_learn_from_the_data_alone(tmp_path: Path) -> None:
    student = open_trainer(tmp_path, config_of())
    trained = student.train(Train(0, ANCHOR, BATCH.start, BATCH.end, BITS, teacher=TEACHER))
    assert trained.distillation is None


def test_without_a_teacher_trainers_learn_from_the_data(tmp_path: Path) -> None:
    student = open_trainer(tmp_path, config_of())
    assert student.train(Train(0, ON_ANSWERS, BATCH.start, BATCH.end, BITS)).distillation is None


def test_the_runs_model_comes_to_say_what_the_teacher_would(tmp_path: Path, wise: Path) -> None:
    config = config_of(start_round=0, anchor_every=0)
    teacher, student = open_trainer(tmp_path, config, wise), open_trainer(tmp_path, config)
    losses = []
    for index in range(60):
        trained = learn(student, teach(teacher, index), FAST)
        assert trained.distillation is not None
        losses.append(trained.distillation.kd_raw)
        for trainer in (teacher, student):
            trainer.apply(Apply(index, (trained.blob,), FAST))
    assert np.mean(losses[-10:]) < 0.9 * np.mean(losses[:5])


def test_a_teacher_of_another_vocabulary_is_refused(tmp_path: Path, wise: Path) -> None:
    config = config_of().model_copy(
        update={"model": config_of().model.model_copy(update={"vocab_size": 300})}
    )
    with pytest.raises(ModelError, match="vocabulary of 256 tokens"):
        open_trainer(tmp_path, config, wise)
