"""On-policy distillation from `run create` to the gradient and its audit, against forgers."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from lab.trainer.audited_run import AuditedRun, Participant
from lab.trainer.commands import make_train

from psyche_p2p import create_run
from psyche_p2p.annotators.on_policy import score_rollouts
from psyche_p2p.annotators.teachers import Reply
from psyche_p2p.blobs import BlobError, read_layout
from psyche_p2p.blobs.layout import seal_blob
from psyche_p2p.blobs.rollouts import bound_rollouts_bytes, decode_rollouts, round_scores
from psyche_p2p.blobs.shards import ROLLOUTS
from psyche_p2p.common.errors import ConfigError, Unavailable
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.outages import OutageWaiter
from psyche_p2p.data.prepare.encoders import load_tokenizer
from psyche_p2p.data.samples import SlotSamples
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.objectives.opd import weigh_scored
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.ipc.messages import Evaluate, UpdateStored
from psyche_p2p.training.ipc.rounds import read_update
from psyche_p2p.training.state import TrainingState, open_training_state
from psyche_p2p.training.teacher import open_teacher
from psyche_p2p.training.trainer import Trainer
from tests.support.model.chat_model import END
from tests.support.training.grpo import FORGERIES, ROWS, forging, train_again
from tests.support.training.opd import LIES, Tampered, create_opd_run
from tests.support.training.teams import make_setup

_ANSWER = 99


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("run")


@pytest.fixture(scope="module")
def created(folder: Path) -> tuple[Any, dict[str, Any]]:
    return create_opd_run(folder, learning_rate=1e-2, max_completion_length=24)


@pytest.fixture(scope="module")
def run(folder: Path, created: Any) -> AuditedRun:
    """Two rounds of a bf16 trainer and an fp32 one, of which the second looks ahead."""
    config, places = created
    trainers = Participant(Precision.BFLOAT16), Participant()
    audited = AuditedRun(folder, config, trainers, shard_count=2, **places)
    audited.play(2)
    return audited


@contextmanager
def tampering(state: TrainingState, **changes: Any) -> Iterator[Tampered]:
    """Change the answers of a state's teacher."""
    assert state.teacher is not None
    honest = type("Honest", (), {"score": staticmethod(state.teacher.score)})()
    tampered = Tampered(honest, **changes)
    with patch.object(state.teacher, "score", tampered.score):
        yield tampered


def open_trainer(tmp_path: Path, created: Any, **changes: Any) -> tuple[TrainingState, Trainer]:
    config, places = created
    state = open_training_state(make_setup(tmp_path, with_changes(config, changes), 0, **places))
    return state, Trainer(state, lambda _: None)


def train(trainer: Trainer, start: int, end: int) -> UpdateStored:
    return trainer.train(make_train(0, start, end, 0x3A83126F))


@pytest.mark.parametrize("top_k", [8, 0])
def test_loss_and_gradient_are_those_of_a_plain_computation(tmp_path: Path, top_k: int) -> None:
    """Span means of three rollouts, and an anchor, against transformers' logits of each alone."""
    from transformers import AutoModelForCausalLM

    config, places = create_opd_run(tmp_path, full=True, max_completion_length=8)
    changes = {"objective.teacher_top_k": top_k, "data.answer_token_id": _ANSWER}
    config = with_changes(config, changes | {"data.answer_weight": 0.7})
    checkpoint = tmp_path / "run" / "checkpoint"
    state = open_training_state(make_setup(tmp_path, config, 0, checkpoint=checkpoint, **places))
    assert state.teacher is not None
    rows = [[5, 6, 7, 8, _ANSWER, 9], [10, 11, 12], [13, 14, _ANSWER, 15, 16, 17, 18]]
    replies = [Reply(np.array(row), 2) for row in rows]
    anchor = [20, 21, 22, _ANSWER, 23]
    scores = score_rollouts(state.teacher, replies, top_k)
    batch = weigh_scored(config, replies, scores, [(np.array(anchor[:2]), np.array(anchor[2:]))])
    terms = accumulate_gradients(state.model, batch, micro_batch=1)

    load: Any = AutoModelForCausalLM.from_pretrained
    student, teacher = load(tmp_path / "student"), load(tmp_path / "teacher")

    def read(model: Any, row: list[int]) -> torch.Tensor:
        logprobs: torch.Tensor = model(torch.tensor([row])).logits[0, 1:-1].log_softmax(1)
        return logprobs

    def mix(losses: torch.Tensor, rows: list[list[int]]) -> torch.Tensor:
        is_answer = torch.tensor(
            [_ANSWER in row[: at + 1] for row in rows for at in range(2, len(row))]
        )
        return 0.3 * losses[~is_answer].mean() + 0.7 * losses[is_answer].mean()

    log_p = torch.cat([read(student, row) for row in rows])
    log_q = torch.cat([read(teacher, row) for row in rows]).detach()
    if top_k:
        top = log_q.topk(top_k).indices
        p, q = (each.gather(1, top).exp() for each in (log_p, log_q))
        p, q = (torch.cat([each, 1 - each.sum(1, keepdim=True)], 1) for each in (p, q))
        divergences = losses = (p * (p / q).log()).sum(1)
    else:  # the source's formula: -stop_grad(log q - log p) * log p
        sampled = torch.tensor([token for row in rows for token in row[2:]])[:, None]
        log_p, log_q = log_p.gather(1, sampled)[:, 0], log_q.gather(1, sampled)[:, 0]
        divergences = (log_p - log_q).detach()
        losses = divergences * log_p
    entropies = -read(student, anchor).gather(1, torch.tensor(anchor[2:])[:, None])[:, 0]
    (0.75 * mix(losses, rows) + 0.25 * mix(entropies, [anchor])).backward()  # type: ignore[no-untyped-call]

    expected = 0.75 * mix(divergences, rows) + 0.25 * mix(entropies, [anchor])
    assert terms["loss"] == pytest.approx(expected.item(), rel=1e-4)
    assert terms["teacher_divergence"] == pytest.approx(divergences.mean().item(), rel=1e-4)
    assert terms["anchor_loss"] == pytest.approx(entropies.mean().item(), rel=1e-4)
    by_span = terms["teacher_divergence/span=reasoning"], terms["teacher_divergence/span=answer"]
    assert 0.3 * by_span[0] + 0.7 * by_span[1] == pytest.approx(
        mix(divergences, rows).item(), rel=1e-4
    )
    ours: dict[str, Any] = dict(state.model.named_parameters())
    theirs = dict(student.named_parameters())
    found, wanted = (torch.cat([p[name].grad.flatten() for name in ours]) for p in (ours, theirs))
    assert (found - wanted).norm() < 1e-4 * wanted.norm()


def test_unusable_samples_count_in_the_mean_as_they_do_in_the_updates_weight(
    tmp_path: Path, created: Any
) -> None:
    state, _ = open_trainer(tmp_path, created)
    assert state.teacher is not None
    replies = [Reply(np.array(row), 2) for row in ([5, 6, 7, 8], [10, 11, 12], [13, 14, 15])]
    scores = score_rollouts(state.teacher, replies, state.config.objective.teacher_top_k)
    whole, diluted = (weigh_scored(state.config, replies, scores, skipped=n) for n in (0, 1))
    assert (whole.count(), diluted.count()) == (3, 4)
    losses = [accumulate_gradients(state.model, batch)["loss"] for batch in (whole, diluted)]
    assert losses[1] == pytest.approx(0.75 * losses[0])


def test_every_prompt_is_used_and_rollouts_stop_at_the_end_of_the_turn(
    tmp_path: Path, created: Any
) -> None:
    state, trainer = open_trainer(tmp_path, created)
    assert isinstance(state.samples, SlotSamples)
    with tampering(state) as teacher:
        trained = train(trainer, 0, state.samples.train_count)
        trainer.evaluate(Evaluate(state.samples.heldout_count))
    assert len({reply.tokens[: reply.start].tobytes() for reply in teacher.asked}) == len(ROWS)
    end = load_tokenizer(Path(created[1]["base"], "tokenizer.json")).token_to_id(END)
    rollouts = [reply.tokens[reply.start :].tolist() for reply in teacher.asked]
    ended = [rollout for rollout in rollouts if end in rollout]
    assert ended
    assert all(rollout.index(end) == len(rollout) - 1 for rollout in ended)
    assert 0 < trained.metrics["rollouts_valid_ratio"] < 1
    assert trained.loss == trained.metrics["teacher_divergence"] > 0


def test_heldout_figure_is_the_divergence_and_near_zero_from_the_student_itself(
    tmp_path: Path, created: Any
) -> None:
    config, places = created
    state, trainer = open_trainer(tmp_path, created)
    assert trainer.evaluate(Evaluate(2)).losses[0] > 0.3
    itself = open_teacher(places["base"], "vllm", "cpu", config.model.vocab_size)
    alike = Trainer(replace(state, teacher=itself), lambda _: None)
    assert alike.evaluate(Evaluate(2)).losses[0] < 0.001


def test_reward_is_reported_as_accuracy_and_changes_no_update(tmp_path: Path, created: Any) -> None:
    other, plain = open_trainer(tmp_path, created)
    state, rewarded = open_trainer(tmp_path, created, **{"objective.rewards": ["length"]})
    vars(state)["run_id"] = other.run_id  # from which the sampler's noise follows
    without, trained = train(plain, 0, 8), train(rewarded, 0, 8)
    updates = (
        read_update(state.config, state.store, each.commitment.blob_hash)
        for each in (without, trained)
    )
    assert all(
        ours.encode() == theirs.encode() for (_, ours), (_, theirs) in zip(*updates, strict=True)
    )
    assert trained.loss == 1 - trained.metrics["reward/kind=accuracy"]
    assert trained.metrics["teacher_divergence"] == without.loss
    with tampering(state, outages=math.inf):
        evaluated = rewarded.evaluate(Evaluate(2))
    assert evaluated.losses[0] == 1 - evaluated.metrics["heldout_reward/kind=accuracy"]


@pytest.mark.parametrize("number", [0, 1])
def test_honest_work_passes(run: AuditedRun, number: int) -> None:
    result = run.audit(number)
    assert result.outcome == "pass"
    assert result.score_error == pytest.approx(0, abs=0.05)


@pytest.mark.parametrize("kind", [*FORGERIES, "negated"])
def test_forged_work_fails_even_while_the_teacher_is_down(run: AuditedRun, kind: str) -> None:
    if kind == "negated":
        update = run.train_negated(0)
    else:
        with forging(kind):
            update = train_again(run)
    with tampering(run.audits._state, outages=math.inf):
        assert run.audit(0, update).outcome == "fail"


@pytest.mark.parametrize("lie", LIES)
def test_false_scores_are_a_mismatch_though_the_gradient_follows_them(
    run: AuditedRun, lie: str
) -> None:
    with tampering(run.states[0], lie=LIES[lie]):
        update = train_again(run)
    result = run.audit(0, update)
    assert result.distance < result.limit
    assert result.outcome == "mismatch"


def test_true_scores_hide_no_gradient_of_false_ones(run: AuditedRun) -> None:
    def shift(config: Any, scores: Any) -> Any:
        return round_scores(
            config, replace(scores, logits=scores.logits[::-1], indices=scores.indices[::-1])
        )

    with patch("psyche_p2p.training.batches.round_scores", shift):
        update = train_again(run)
    assert run.audit(0, update).outcome == "fail"


def test_auditor_passes_nothing_without_its_teacher(run: AuditedRun) -> None:
    own = run.audits._state
    with tampering(own, outages=math.inf), pytest.raises(Unavailable, match="teacher is down"):
        run.audit(0)
    with patch.object(run, "audits", AuditExecutor(replace(own, teacher=None))):
        assert run.audit(0).outcome == "abstain"


def test_trainer_waits_for_its_teacher_says_why_and_trains_on_nothing_else(
    tmp_path: Path, created: Any
) -> None:
    state, plain = open_trainer(tmp_path, created)
    expected = train(plain, 0, 4).commitment
    causes: list[str | None] = []
    clock = [0.0]

    def sleep(seconds: float) -> None:
        clock[0] += seconds

    waiter = OutageWaiter(causes.append, sleep, lambda: clock[0])
    trainer = Trainer(replace(state, waiter=waiter), lambda _: None)
    with tampering(state, outages=2):
        assert train(trainer, 0, 4).commitment == expected
    assert causes == ["the teacher is down", "the teacher is down", None]
    with tampering(state, outages=math.inf), pytest.raises(Unavailable, match="teacher is down"):
        train(trainer, 0, 4)
    assert clock[0] >= state.config.rounds.max_round_train_s


@pytest.mark.parametrize("flaw", ["none", "short", "long", "vocabulary", "other tokens"])
def test_witnesses_refuse_malformed_scores(run: AuditedRun, flaw: str) -> None:
    config, batch = run.states[0].config, run.commands[0].batch
    view = read_layout(run.states[0].store.read(run.closed[-1].accepted[0].blob_hash))
    honest = decode_rollouts(config, view)
    assert len(view.sections()[-1]) <= bound_rollouts_bytes(config, batch.size)
    scores = honest.scores
    assert scores is not None
    if flaw == "other tokens":
        config = with_changes(config, {"objective.teacher_top_k": 0})
    first = replace(scores, indices=scores.indices[:, :1], logits=scores.logits[:, :1])
    forged = {
        "none": honest._replace(scores=None).encode(batch),
        "short": honest.encode(batch)[:-1],
        "long": honest.encode(batch) + b"\0",
        "vocabulary": honest._replace(scores=replace(scores, indices=scores.indices + 320)).encode(
            batch
        ),
        "other tokens": honest._replace(scores=first).encode(batch),
    }
    with pytest.raises(BlobError):
        decode_rollouts(
            config, read_layout(seal_blob(view.header, [(ROLLOUTS, forged[flaw])]).to_bytes())
        )


@pytest.mark.parametrize("kinds", ["APAP", "A", "X", "XA"])
def test_anchors_and_unusable_samples_are_alike_for_trainer_and_auditor(
    tmp_path: Path, created: Any, kinds: str
) -> None:
    """Each letter is a sample: an anchor, a prompt, or two packed conversations."""
    config, places = created
    length = config.data.slot_length
    changes = {"data.row_bytes": 0, "data.sequence_length": length, "objective.anchor_every": 2}
    config = with_changes(config, changes | {"model.max_seq_len": 256})
    run = AuditedRun(tmp_path, config, samples=len(kinds), **places)
    one = [~5, ~6, 7, 8]
    rows = [one * 2 if kind == "X" else one for kind in kinds]
    samples_bt = np.array([row + [~0] * (length + 1 - len(row)) for row in rows])
    first = int(kinds[0] == "A")
    run.play()
    command = replace(run.commands[0], batch=BatchInterval(first, first + len(kinds)))
    run.commands[0] = command
    with patch.object(type(run.states[0].samples), "train_samples", lambda *_: samples_bt):
        with tampering(run.states[0]) as teacher:
            trained = run.trainers[0].train(command)
        assert run.audit(0, trained.commitment.blob_hash).outcome == "pass"
    assert ("anchor_loss" in trained.metrics) == (kinds != "X")
    assert len(teacher.asked) == (2 if kinds == "APAP" else 0)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"objective": "opd", "num_generations": 1}, "needs a teacher"),
        (
            {"teacher": True, "objective": "grpo", "reward": "json", "num_generations": 2},
            "has no teacher",
        ),
        ({"teacher": True, "num_generations": 2}, "num_generations = 2: must be 1"),
        ({"teacher": True, "settings": {"objective.anchor_every": 7}}, "without replies"),
    ],
)
def test_contradictory_options_are_refused(
    tmp_path: Path, folder: Path, created: Any, options: dict[str, Any], reason: str
) -> None:
    if "teacher" in options:
        options = options | {"teacher": created[1]["teacher"]}
    with pytest.raises(ConfigError, match=reason):
        create_run(
            tmp_path / "run",
            model=folder / "student",
            data=folder / "prompts.jsonl",
            max_completion_length=8,
            **options,
        )
