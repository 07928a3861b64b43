"""`psyche-peer distill`: three runs of real peers, and no stage run twice."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch

from psyche_p2p.cli.exit_codes import _exit_code
from psyche_p2p.cli.main import cli
from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import load_run_config
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.prepare.conversations import open_conversations
from psyche_p2p.data.prepare.harmony import VOCAB_SIZE
from psyche_p2p.model.spec.packing import read_weights
from psyche_p2p.observe.event_log import read_events
from psyche_p2p.runs.creation.request import BATCH_KEY
from psyche_p2p.runs.stages import STAGES, StagedPlan, configure_stage
from tests.integration.annotators.test_teachers import save_tiny_model
from tests.support.data.synth_rows import write_synth
from tests.support.model.chat_model import as_chats, make_pairs, write_chat_model, write_rows
from tests.unit.training.test_distillation import TEACHER

LENGTH = 88
COMMAND = ["distill", "tokens", "--student", "small", "--out", "out"]
COMMAND += ["--set", f"{BATCH_KEY}=1"]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Prepare data, and a small model that serves as its own teacher."""
    from transformers import LlamaConfig, LlamaForCausalLM

    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=VOCAB_SIZE,
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
        tie_word_embeddings=True,
    )
    LlamaForCausalLM(config).save_pretrained("small")
    rows = [(f"Why {n}?", f"It is {n}.", f"{n}", "memorization", "") for n in range(6)]
    write_synth(tmp_path / "synth_001.parquet", rows)
    prepare = ["data", "prepare", "synth_001.parquet", "--format", "synth", "--out", "tokens"]
    assert _exit_code(cli, [*prepare, "--sample-tokens", str(LENGTH)]) == ExitCode.OK
    return tmp_path


def list_events(home: str, kind: type[Any]) -> list[Any]:
    records = read_events(Path("out", home, "events.jsonl"))
    return [record.event for record in records if isinstance(record.event, kind)]


@pytest.mark.nightly
def test_three_runs_leave_three_models(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    score = ["data", "score", "tokens", "--teacher", "small", "--share", "1", "--out", "scores"]
    assert _exit_code(cli, score) == ExitCode.OK
    command = [*COMMAND, "--tokens", *(str(rounds * LENGTH) for rounds in (1, 1, 3))]
    assert _exit_code(cli, command) == ExitCode.USAGE
    Path("other.txt").write_text("Plain text, which is no conversation.\n")
    command += ["--scores", "scores", "--teacher", "small", "--canary", "other.txt"]
    capsys.readouterr()
    assert _exit_code(cli, command) == ExitCode.OK
    assert capsys.readouterr().out.splitlines() == [f"out/{stage}/model" for stage in STAGES]
    files = {path.name for path in (folder / "out" / "on-policy" / "model").iterdir()}
    assert {"config.json", "model.safetensors", "tokenizer.json"} <= files

    evaluations = [list_events(f"{stage}/home", events.Evaluated) for stage in STAGES]
    general_losses = [event.general_loss for stage in evaluations for event in stage]
    assert all(loss is not None and loss > 10 for loss in general_losses)
    for earlier, later in pairwise(evaluations):
        assert later[0].general_loss == pytest.approx(earlier[-1].general_loss, abs=1e-4)
        assert later[0].loss == pytest.approx(earlier[-1].loss, abs=1e-4), "the same held-out data"
    mixture = load_samples(
        load_run_config(Path("out/rescored/run.toml")), Path("out/rescored-tokens")
    )
    weights_bt = read_weights(mixture.train_samples(BatchInterval(0, 100)))
    assert ((weights_bt != 0) & (weights_bt != 1)).any(axis=1).sum() == 65
    learned = [event.values for event in list_events("on-policy/home", events.Metrics)]
    assert sum("teacher_divergence/span=reasoning" in values for values in learned) == 3
    taught = [event.values for event in list_events("teacher", events.Metrics)]
    assert sum(values.get("rollouts_finished_ratio") == 0 for values in taught) == 3

    assert _exit_code(cli, command) == ExitCode.OK
    assert capsys.readouterr().out == ""
    (folder / "out" / "rescored").rename(folder / "elsewhere")
    assert _exit_code(cli, command) == ExitCode.STORAGE, "a later stage without its predecessor"


@pytest.mark.nightly
def test_first_stages_train_on_ordinary_chats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_chat_model(tmp_path / "small")
    write_rows(tmp_path / "chats.jsonl", as_chats(make_pairs(60, "fox", "It jumps.", "")))
    for command in (
        [
            "data",
            "prepare",
            "chats.jsonl",
            "--tokenizer=small",
            "--sample-tokens=64",
            "--out=tokens",
        ],
        ["data", "score", "tokens", "--teacher=small", "--share=1", "--out=scores"],
        [*COMMAND, "--scores=scores", "--tokens", "640", "640", "0"],
    ):
        assert _exit_code(cli, command) == ExitCode.OK
    for stage, is_weighted in (("warm-start", False), ("rescored", True)):
        (run,) = list_events(f"{stage}/home", events.RunFound)
        first, *_, last = list_events(f"{stage}/home", events.Evaluated)
        assert run.has_token_weights == is_weighted
        assert last.loss < first.loss


def test_last_stage_has_the_curriculum_an_anchor_and_overlap(folder: Path) -> None:
    tokens = dict.fromkeys(STAGES, 1000 * 64 * LENGTH)
    plan = StagedPlan(
        conversations=open_conversations(folder / "tokens"),
        out=folder / "out",
        tokens=tokens,
        changes={"distillation.top_k": 1},
    )
    first, _, last = (configure_stage(plan, stage, "small", TEACHER) for stage in STAGES)
    assert not first.distillation.enabled
    assert (last.distillation.top_k, last.optimizer.overlap) == (1, True)
    assert 0.1 <= 1 / last.distillation.on_policy.anchor_every <= 0.2
    phases = last.distillation.on_policy.reasoning_effort
    assert [(p.until_round, p.high, p.rollouts_per_prompt) for p in phases] == [
        (300, 0, 1),
        (600, 0.2, 1),
        (700, 0.2, 2),
        (1000, 0.6, 2),
    ]


@pytest.mark.nightly
def test_teacher_that_cannot_start_ends_the_stage(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save_tiny_model(folder / "other", "llama", 64)
    command = [*COMMAND, "--tokens", "0", "0", "1", "--teacher", "other"]
    assert _exit_code(cli, command) != ExitCode.OK
    assert "need the same vocabulary" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
    ("family", "vocab_size", "change", "reason"),
    [
        ("phi", VOCAB_SIZE, "run.seed=1", "model_type"),
        ("llama", 64, "run.seed=1", "need the same vocabulary"),
        ("llama", VOCAB_SIZE, "distillation.top_q=1", "did you mean distillation.top_k?"),
    ],
)
def test_unsuitable_student_or_key_is_refused_before_any_stage(
    folder: Path,
    capsys: pytest.CaptureFixture[str],
    family: str,
    vocab_size: int,
    change: str,
    reason: str,
) -> None:
    student = "small" if "top_q" in change else family
    save_tiny_model(folder / family, family, vocab_size)
    command = [*COMMAND, "--student", student, "--tokens", "1", "0", "1", "--teacher", "small"]
    assert _exit_code(cli, [*command, "--set", change]) in (ExitCode.MODEL, ExitCode.CONFIG)
    assert reason in capsys.readouterr().err
    assert not (folder / "out" / "warm-start").exists()
