"""GRPO from the data's columns to the gradient and its audit, against TRL and against forgers."""

import os
import time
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
from psyche_p2p.annotators.sampler import CachedSampler
from psyche_p2p.blobs import BlobError, read_layout
from psyche_p2p.blobs.layout import seal_blob
from psyche_p2p.blobs.rollouts import Rollouts, bound_rollouts_bytes, decode_rollouts
from psyche_p2p.blobs.shards import ROLLOUTS
from psyche_p2p.common.errors import ConfigError, DataError, LocalError, ModelError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.prepare.prompts import decode_prompt
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.runs.budget import count_epoch_tokens
from psyche_p2p.runs.creation.create import CreatedRun
from psyche_p2p.runs.progress import Progress
from psyche_p2p.training.ipc import messages as ipc
from psyche_p2p.training.ipc.messages import Warned
from psyche_p2p.training.ipc.rounds import read_update
from psyche_p2p.training.rollouts import make_batch
from psyche_p2p.training.scoring import Scorer
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.trainer import Trainer
from tests.support.model.chat_model import write_chat_model, write_rows
from tests.support.training.grpo import (
    FORGERIES,
    ROWS,
    count_vowels,
    create_grpo_run,
    forging,
    train_again,
)
from tests.support.training.teams import make_setup

pytestmark = pytest.mark.filterwarnings("ignore")  # TRL's and accelerate's
PLAIN = [{"prompt": f"Who jumps {'far ' * n}", "answer": n} for n in range(3)]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_chat_model(tmp_path_factory.mktemp("model"))


@pytest.mark.ci_cases("rows1-0.7")
@pytest.mark.parametrize(("rows", "temperature"), [(ROWS[8:11], 1.0), (PLAIN, 0.7)])
def test_loss_and_gradient_are_trls(
    tmp_path: Path, model: Path, rows: list[Any], temperature: float
) -> None:
    from datasets import Dataset
    from peft import LoraConfig
    from trl import GRPOConfig, GRPOTrainer

    settings = {"data.heldout_fraction": 0.0, "objective.temperature": temperature}
    config, places = create_grpo_run(tmp_path, model, rows, settings=settings)
    state = open_training_state(make_setup(tmp_path, config, 0, **places))
    recipe = GRPOConfig(
        str(tmp_path / "trl"),
        loss_type="dr_grpo",
        scale_rewards="none",
        beta=0.0,
        temperature=temperature,
        num_generations=4,
        max_completion_length=8,
        per_device_train_batch_size=12,
        bf16=False,
        gradient_checkpointing=False,
    )
    adapters = LoraConfig(r=4, lora_alpha=8, target_modules="all-linear")
    trainer = GRPOTrainer(
        str(model), count_vowels, recipe, Dataset.from_list(rows), peft_config=adapters
    )
    theirs = {
        name.removeprefix("base_model.model.").replace(".default", ""): parameter
        for name, parameter in trainer.model.train().named_parameters()
        if parameter.requires_grad
    }
    ours: dict[str, Any] = dict(state.model.named_parameters())
    with torch.no_grad():
        for name, parameter in theirs.items():
            ours[name].copy_(parameter.normal_(std=0.05))
    decoded = map(decode_prompt, state.samples.train_samples(BatchInterval(0, 3)))
    prompts = [row for row in decoded if row is not None]
    made = trainer._generate_and_score_completions([p.columns for p in prompts for _ in range(4)])
    assert [p.tokens.tolist() for p in prompts] == [
        ids[mask.bool()].tolist()
        for ids, mask in zip(made["prompt_ids"][::4], made["prompt_mask"][::4], strict=True)
    ]
    assert state.scorer is not None
    whole = [
        ids[: mask.sum()].numpy()
        for ids, mask in zip(made["completion_ids"], made["completion_mask"], strict=True)
    ]
    groups = [state.scorer.score(row, whole[4 * at :][:4]) for at, row in enumerate(prompts)]
    made["completion_mask"][0, 3:] = 0  # as after a stop token
    groups[0] = replace(groups[0], rollouts=[whole[0][:3], *whole[1:4]])
    trainer.current_gradient_accumulation_steps = 1
    (expected := trainer.compute_loss(trainer.model, made)).backward()

    batch = make_batch(state, groups)
    assert 1 < len(batch) < 12, "rollouts share samples"
    terms = accumulate_gradients(state.model, batch, micro_batch=2)
    assert terms["loss"] == pytest.approx(expected.item(), abs=1e-7)
    found, wanted = (torch.cat([p[name].grad.flatten() for name in ours]) for p in (ours, theirs))
    assert (found - wanted).norm() < 1e-5 * wanted.norm()


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory, model: Path) -> AuditedRun:
    """Two rounds of a bf16 trainer and an fp32 one, of which the second looks ahead."""
    folder = tmp_path_factory.mktemp("run")
    config, places = create_grpo_run(folder, model, learning_rate=1e-2, max_completion_length=24)
    trainers = Participant(Precision.BFLOAT16), Participant()
    audited = AuditedRun(folder, config, trainers, shard_count=2, **places)
    audited.play(2)
    return audited


@pytest.mark.parametrize("number", [0, 1])
def test_honest_rollouts_pass(run: AuditedRun, number: int) -> None:
    assert run.commands[number].previous is not None
    assert run.audit(number).outcome == "pass"


@pytest.mark.parametrize("kind", FORGERIES)
def test_forged_tokens_fail(run: AuditedRun, kind: str) -> None:
    with forging(kind):
        update = train_again(run)
    assert run.audit(0, update).outcome == "fail"


def test_progress_counts_prompts_however_their_rollouts_are_packed(run: AuditedRun) -> None:
    events: list[object] = []
    command = run.commands[0]
    Trainer(run.states[0], events.append).train(command)
    reports = [event for event in events if isinstance(event, ipc.Progressed)]
    assert {report.total for report in reports} == {command.batch.size}
    assert reports[-1].done == command.batch.size


def test_false_rewards_fail_though_the_gradient_follows_them(run: AuditedRun) -> None:
    honest = Scorer.score

    def flatter(*given: Any) -> Any:
        group = honest(*given)
        return replace(group, rewards_g=group.rewards_g + np.eye(4, dtype=np.float32)[0])

    with patch.object(Scorer, "score", flatter):
        update = train_again(run)
    assert run.audit(0, update).outcome == "fail"


def test_gradient_of_other_advantages_fails_though_the_rollouts_are_true(run: AuditedRun) -> None:
    def reverse(state: Any, groups: Any) -> Any:
        return make_batch(state, [replace(g, rewards_g=-g.rewards_g) for g in groups])

    with patch("psyche_p2p.training.batches.make_batch", reverse):
        update = train_again(run)
    assert run.audit(0, update).outcome == "fail"


def test_tokens_that_only_differ_hide_no_false_gradient(run: AuditedRun) -> None:
    def reverse(state: Any, groups: Any) -> Any:
        return make_batch(state, [replace(g, rewards_g=-g.rewards_g) for g in groups])

    def differ(theirs: object, *_: object, **__: object) -> float:
        return 1.5 if theirs is None else 0.0  # in units of the limit

    with patch("psyche_p2p.training.batches.make_batch", reverse):
        false = train_again(run)
    with patch("psyche_p2p.training.audits.replay.compare_margins", differ):
        assert run.audit(0, tolerance=0.5).outcome == "differ"
        assert run.audit(0, false, tolerance=0.5).outcome == "fail"


@pytest.mark.parametrize("flaw", ["cut short", "goes on", "vocabulary", "missing", "infinite"])
def test_witnesses_refuse_malformed_rollouts(run: AuditedRun, flaw: str) -> None:
    config, batch = run.states[0].config, run.commands[0].batch
    view = read_layout(run.states[0].store.read(run.closed[-1].accepted[0].blob_hash))
    tokens, rewards_bg, _ = decode_rollouts(config, view)
    assert len(view.sections()[-1]) <= bound_rollouts_bytes(config, batch.size)
    (stop,), first = config.objective.stop_tokens[:1], np.full(24, 77)
    changed = {"cut short": [first[:5]], "goes on": [np.r_[stop, first[1:]]], "missing": []}
    changed |= {"vocabulary": [first * 10], "infinite": [first]}
    forged = Rollouts(
        [*changed[flaw], *tokens[1:]], rewards_bg + (np.inf if flaw == "infinite" else 0)
    )
    with pytest.raises(BlobError):
        decode_rollouts(
            config,
            read_layout(seal_blob(view.header, [(ROLLOUTS, forged.encode(batch))]).to_bytes()),
        )


def test_groups_without_signal_give_a_zero_update_that_passes(tmp_path: Path, model: Path) -> None:
    messages: list[str] = []
    config, places = create_grpo_run(
        tmp_path,
        model,
        reward="json",
        lora_rank=None,
        full=True,
        progress=Progress(messages.append),
    )
    assert "warning: no rollout earns a reward" in messages[-1]
    assert "the first reward alone" not in messages[-1]
    run = AuditedRun(tmp_path, config, checkpoint=tmp_path / "run" / "checkpoint", **places)
    run.play()
    parts = read_update(config, run.states[0].store, run.closed[0].accepted[0].blob_hash)
    assert not any(part.compute_squared_norm() for _, part in parts)
    assert run.audit().outcome == "pass"


def test_creation_says_if_the_curves_will_not_show_the_whole_reward(
    tmp_path: Path, model: Path
) -> None:
    messages: list[str] = []
    rewards = ["json", count_vowels]
    create_grpo_run(tmp_path, model, reward=rewards, progress=Progress(messages.append))
    assert any("the first reward alone" in message for message in messages)


def test_unused_column_changes_neither_memory_nor_budget(tmp_path: Path, model: Path) -> None:
    def create(name: str, rows: list[Any]) -> CreatedRun:
        data = write_rows(tmp_path / f"{name}.jsonl", rows)
        options: dict[str, Any] = {"reward": "last-number", "max_completion_length": 2, "epochs": 2}
        return create_run(tmp_path / name, model=model, data=data, lora_rank=4, **options).created

    solution = "x" * 10_000
    plain, wide = create("plain", ROWS), create("wide", [ROWS[0] | {"how": solution}, *ROWS[1:]])
    assert wide.summary.memory_bytes == pytest.approx(plain.summary.memory_bytes, rel=0.05)
    assert wide.config.run.total_tokens == plain.config.run.total_tokens
    assert "60 prompts, 6 of them held out" in wide.summary.lines[0]
    assert "2 epochs in 27 rounds of 4 prompts" in wide.summary.lines[1]
    pass_tokens = 54 * wide.config.data.sequence_length
    assert count_epoch_tokens(wide.config, 1) == pytest.approx(pass_tokens, abs=1)
    samples = load_samples(wide.config, tmp_path / "wide" / "tokens")
    samples_bt = [*samples.train_samples(BatchInterval(0, 54)), *samples.heldout_samples(0, 6)]
    assert solution in {row.columns.get("how") for row in map(decode_prompt, samples_bt) if row}


def fails_later(completions: list[Any], answer: list[int], **_: Any) -> list[float]:
    if os.environ.get("REWARD_FAILS") and answer[0] % 2:
        raise KeyError("\x1b[2J")
    return [*range(len(completions))]


def test_group_whose_reward_fails_is_skipped_and_counted_and_accuses_no_peer(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, places = create_grpo_run(tmp_path, model, reward=fails_later)
    run = AuditedRun(tmp_path, config, **places)
    run.play()
    monkeypatch.setenv("REWARD_FAILS", "1")
    assert run.audit().outcome == "pass", "it fails only at the auditor"

    events: list[object] = []
    trainer = Trainer(state := run.open_state(Participant(), 0), events.append)
    trained = trainer.train(run.commands[0])
    rows = map(decode_prompt, state.samples.train_samples(run.commands[0].batch))
    assert (
        trained.metrics["groups_skipped_total"]
        == sum(r.columns["answer"] % 2 for r in rows if r)
        > 0
    )
    warning, *_ = (event.text for event in events if isinstance(event, Warned))
    assert "KeyError" in warning
    assert warning.isprintable()
    monkeypatch.delenv("REWARD_FAILS")
    run.audits = type(run.audits)(run.open_state(Participant(), 1))
    assert run.audit(0, trained.commitment.blob_hash).outcome == "pass", "only at the trainer"


def reads_the_clock(completions: list[Any], **_: Any) -> list[float]:
    noise = 0 if os.environ.get("REWARD_IS_PURE") else time.time_ns() % 997
    return [noise + n for n in range(len(completions))]


def test_impure_reward_is_refused_and_convicts_no_peer(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError, match="differs between two calls"):
        create_grpo_run(tmp_path, model, reward=reads_the_clock)
    monkeypatch.setenv("REWARD_IS_PURE", "1")
    config, places = create_grpo_run(tmp_path, model, reward=reads_the_clock)
    monkeypatch.delenv("REWARD_IS_PURE")
    (run := AuditedRun(tmp_path, config, **places)).play()
    with pytest.raises(LocalError, match="differs between two calls"):
        run.audit()


def returns_nan(completions: list[Any], **_: Any) -> list[float]:
    return [float("nan")] * len(completions)


@pytest.mark.parametrize(
    ("rows", "options", "message"),
    [
        (ROWS, {"reward": returns_nan}, r"it returns \[nan"),
        (ROWS, {"reward": "last_number"}, "neither built in nor a file; choose from exact-match"),
        (ROWS, {"reward": (), "objective": "grpo"}, "must name a reward"),
        (ROWS, {"settings": {"objective.scale_rewards": "batch"}}, "scale_rewards: .* other peers"),
        (ROWS, {"settings": {"objective.loss_type": "dapo"}}, "loss_type: .* other peers"),
        (ROWS, {"settings": {"objective.beta": 0.04}}, "grpo has no KL term"),
        (ROWS, {"reward": "choice"}, "the reward choice needs an answer that is A to H"),
        ([*ROWS, {"prompt": "Who?"}], {"reward": "exact-match"}, "before byte .* needs an answer"),
        ([*ROWS, {"text": "Who?"}], {}, "has no prompt"),
        ([*ROWS, {"prompt": "Who? " * 300}], {}, "exceed the model's 256 positions"),
        (ROWS, {"sequence_length": 12}, "exceed the sequence length of 12 positions"),
        ([*ROWS, ROWS[0] | {"how": "x" * 2**20}], {}, "remove the columns that no reward needs"),
    ],
)
def test_unusable_reward_or_data_is_refused_before_the_run(
    tmp_path: Path, model: Path, rows: list[Any], options: dict[str, Any], message: str
) -> None:
    with pytest.raises((ConfigError, DataError), match=message):
        create_grpo_run(tmp_path, model, rows, **options)
    assert not (tmp_path / "run").exists()


def test_trainer_runs_no_other_file_and_takes_no_other_tokenizer(
    run: AuditedRun, tmp_path: Path
) -> None:
    state, other = run.states[0], tmp_path / "other.py"
    other.write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    places = {"base": state.options.base, "data_dir": state.options.data_dir}
    for reward in (None, other):
        with pytest.raises(ConfigError, match="this run's reward is the file with BLAKE3 hash"):
            open_training_state(make_setup(tmp_path, state.config, 0, reward=reward, **places))
    assert not (tmp_path / "ran").exists()
    config = with_changes(
        state.config, {"objective.rewards": ["json"], "objective.reward_hash": ""}
    )
    with pytest.raises(ModelError, match=r"tokenizer\.json here is missing, or is not the run's"):
        Scorer(config).load_tokenizer({"tokenizer.json": b"{}"})


def test_samples_that_are_no_prompts_are_skipped_alike_by_trainer_and_auditor(
    run: AuditedRun,
) -> None:
    source, batch = run.states[0].samples, run.commands[0].batch
    samples_bt = source.train_samples(batch)
    samples_bt[0], samples_bt[1, :] = 65, ~5
    with patch.object(type(source), "train_samples", lambda *_: samples_bt):
        trained = run.trainers[0].train(run.commands[0])
        assert run.audit(0, trained.commitment.blob_hash).outcome == "pass"
    assert trained.metrics["groups_skipped_total"] == 2
    assert run.audit(0, trained.commitment.blob_hash).outcome == "fail", "they were prompts"


def test_only_the_reward_trial_samples_before_the_first_round(tmp_path: Path, model: Path) -> None:
    honest = CachedSampler.sample
    longest: list[int] = []

    def sample(self: CachedSampler, prompts: Any, decoding: Any) -> Any:
        longest.append(prompts[0].max_new_tokens)
        return honest(self, prompts, decoding)

    with patch.object(CachedSampler, "sample", sample):
        config, places = create_grpo_run(tmp_path, model)
        state = open_training_state(make_setup(tmp_path, config, 0, **places))
        assert Trainer(state, lambda _: None).measure().tokens_per_s > 0
    assert [tokens for tokens in longest if tokens > 1] == [config.objective.max_completion_length]
    assert (tmp_path / "run" / "speed.json").exists()


def test_speed_counts_generation(run: AuditedRun) -> None:
    sampler, honest = run.states[0].sampler, run.states[0].sampler.sample

    spent_s, clock = [0.0], time.perf_counter

    def dawdle(*given: Any) -> Any:
        spent_s[0] += 1000
        return honest(*given)

    with (
        patch.object(sampler, "sample", dawdle),
        patch("time.perf_counter", lambda: clock() + spent_s[0]),
    ):
        trained = run.trainers[0].train(make_train(1, 0, 1, run.commands[0].learning_rate_bits))
    assert trained.speed.tokens_per_s < run.states[0].config.data.sequence_length / 1000
