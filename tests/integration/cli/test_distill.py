"""`psyche-peer distill`: a model after each of three stages, and no stage run twice."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from psyche_p2p.cli.exit_codes import _exit_code
from psyche_p2p.cli.main import cli
from psyche_p2p.data.prepare.harmony import VOCAB_SIZE
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import (
    DistillProgressed,
    Metrics,
)
from psyche_p2p.observe.event_log import read_events
from tests.integration.distill.test_teachers import save_tiny_model
from tests.support.data.synth_rows import ROWS, write_synth

PLAN = """
evaluate_every = 1
batch_conversations = 2
heldout_conversations = 1
warm_start.tokens = 1
rescored.tokens = 1
on_policy = { tokens = 1, max_new_tokens = 2, anchor = 0.0 }
"""
NO_TOKENS = "warm_start.tokens = 0\nrescored.tokens = 0\non_policy.tokens = 0"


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
    write_synth(tmp_path / "synth_001.parquet", ROWS * 2)
    Path("plan.toml").write_text(PLAN)
    prepare = ["data", "prepare", "synth_001.parquet", "--format", "synth", "--out", "tokens"]
    assert _exit_code(cli, prepare) == ExitCode.OK
    return tmp_path


def test_three_stages_leave_three_models(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    score = ["teacher", "score", "tokens", "--teacher", "small", "--share", "1", "--out", "scores"]
    assert _exit_code(cli, score) == ExitCode.OK
    command = ["distill", "tokens", "--student", "small", "--plan", "plan.toml", "--out", "out"]
    assert _exit_code(cli, command) == ExitCode.USAGE
    command += ["--scores", "scores", "--teacher", "small"]
    Path("other.txt").write_text("Plain text, which is no conversation.\n")
    capsys.readouterr()
    assert _exit_code(cli, [*command, "--canary", "other.txt"]) == ExitCode.OK
    output = capsys.readouterr()
    assert output.err.count(" canary=1") == 3  # a loss above 10: untrained, on 200,000 tokens
    assert output.out.splitlines() == [
        "out/warm-start",
        "out/rescored",
        "out/on-policy",
    ]
    files = {path.name for path in (folder / "out" / "on-policy").iterdir()}
    assert {"config.json", "model.safetensors", "tokenizer.json"} <= files
    require_events(folder)
    assert _exit_code(cli, command) == ExitCode.OK
    assert capsys.readouterr().out == ""
    (folder / "out" / "rescored").rename(folder / "elsewhere")
    assert _exit_code(cli, command) == ExitCode.STORAGE, (
        "a later stage exists without its predecessor"
    )


def require_events(folder: Path) -> None:
    """Check the events that the stages log."""
    scored, *events = [record.event for record in read_events(folder / "out" / "events.jsonl")]
    metadata = json.loads((folder / "scores" / "scores.json").read_text())
    spans = ("reasoning", "answer")
    means = {f"teacher_logprob/span={span}": metadata[f"{span}_mean"] for span in spans}
    assert scored == Metrics(0, means)
    progress = [event for event in events if isinstance(event, DistillProgressed)]
    assert [event.stage for event in progress] == ["warm start", "rescored", "on policy"]
    assert all(event.canary > 1 < event.heldout for event in progress)
    assert all(event.tokens and event.tokens_per_s for event in progress)
    first, second, rollouts, third = (
        event.values for event in events if isinstance(event, Metrics)
    )
    for steps in (first, second, third):
        assert steps["free_memory_bytes"] > 0 <= steps["device_utilization_ratio"] <= 1
    assert sum(count for key, count in rollouts.items() if key.startswith("rollouts/")) == 2
    assert {mean for key, mean in rollouts.items() if key.startswith("rollout_tokens/")} == {2.0}
    assert rollouts["rollouts_finished_ratio"] == 0
    gap = rollouts["teacher_gap/span=reasoning"]
    assert abs(gap) < 0.1, "a teacher that was the student two steps ago"


@pytest.mark.parametrize(
    ("plan", "expected"),
    [
        ("on_policy.anker = 0.1", "anker: is not a known key; did you mean on_policy.anchor?"),
        (
            'on_policy.objective = "likeliest"',
            "objective = \"likeliest\": must be 'topk_reverse_kl'",
        ),
        (
            "on_policy.phases = [{ until = 1, low = 0, medium = 0, high = 0 }]",
            'phases.0 = {"until": 1, "low": 0, "medium": 0, "high": 0}: '
            "must have low, medium or high above 0",
        ),
    ],
)
def test_invalid_plan_is_refused_with_its_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], plan: str, expected: str
) -> None:
    (tmp_path / "plan.toml").write_text(plan)
    command = ["distill", "tokens", "--student", "small", "--out", "out"]
    assert _exit_code(cli, [*command, "--plan", str(tmp_path / "plan.toml")]) == ExitCode.CONFIG
    assert f"plan.toml: on_policy.{expected}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("family", "vocab_size", "reason"),
    [("phi", VOCAB_SIZE, "model_type"), ("llama", 64, "need the same vocabulary")],
)
def test_unsuitable_student_is_refused(
    folder: Path,
    capsys: pytest.CaptureFixture[str],
    family: str,
    vocab_size: int,
    reason: str,
) -> None:
    save_tiny_model(folder / family, family, vocab_size)
    Path("plan.toml").write_text("heldout_conversations = 1\n" + NO_TOKENS)
    command = ["distill", "tokens", "--student", family, "--plan", "plan.toml", "--out", "out"]
    assert _exit_code(cli, command) == ExitCode.MODEL
    assert reason in capsys.readouterr().err
    assert not (folder / "out").exists()
