"""`psyche-peer distill`: three stages, a model after each, and none done twice."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from psyche_p2p.cli.main import _exit_code, cli
from psyche_p2p.data.prepare.harmony import VOCAB_SIZE
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import DistillProgressed, RolloutStatsMeasured, Scored, TeacherStatsMeasured
from psyche_p2p.observe.event_log import read_events
from tests.data.synth_rows import ROWS, write_synth

PLAN = """
evaluate_every = 1
batch_conversations = 2
heldout_conversations = 1
warm_start.tokens = 1
rescored.tokens = 1
on_policy = { tokens = 1, longest_reply = 2, anchor = 0.0 }
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Data, and a model that is to be its own teacher."""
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
    Path("other.txt").write_text("Plain text, which nobody asks for.\n")
    capsys.readouterr()
    assert _exit_code(cli, [*command, "--canary", "other.txt"]) == ExitCode.OK
    said = capsys.readouterr()
    assert said.err.count(" canary=1") == 3  # of 200,000 words it knows none
    assert said.out.splitlines() == [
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
    assert _exit_code(cli, command) == ExitCode.STORAGE, "the last stage would be done in vain"


def require_events(folder: Path) -> None:
    """What each stage has to tell, whoever plots it."""
    scored, *told = [one.event for one in read_events(folder / "out" / "events.jsonl")]
    about = json.loads((folder / "scores" / "scores.json").read_text())
    assert scored == Scored(about["reasoning_mean"], about["answer_mean"])
    learned = [one for one in told if isinstance(one, DistillProgressed)]
    assert [one.stage for one in learned] == ["warm start", "rescored", "on policy"]
    assert all(one.canary > 1 < one.heldout for one in learned)
    assert all(one.tokens and one.tokens_per_s and one.free_bytes for one in learned)
    (answered,) = [one for one in told if isinstance(one, RolloutStatsMeasured)]
    assert (sum(answered.replies), set(answered.lengths), answered.whole) == (2, {2.0}, 0)
    (judged,) = [one for one in told if isinstance(one, TeacherStatsMeasured)]
    assert abs(judged.reasoning_gap) < 0.1, "a teacher that was the student two steps ago"


@pytest.mark.parametrize(
    ("plan", "expected"),
    [
        ("on_policy.anker = 0.1", "anker: is not a known key; did you mean on_policy.anchor?"),
        (
            "on_policy.phases = [{ until = 1, low = 0, medium = 0, high = 0 }]",
            'phases.0 = {"until": 1, "low": 0, "medium": 0, "high": 0}: '
            "must have low, medium or high above 0",
        ),
    ],
)
def test_plans_that_mean_nothing_name_the_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], plan: str, expected: str
) -> None:
    (tmp_path / "plan.toml").write_text(plan)
    command = ["distill", "tokens", "--student", "small", "--out", "out"]
    assert _exit_code(cli, [*command, "--plan", str(tmp_path / "plan.toml")]) == ExitCode.CONFIG
    assert f"plan.toml: on_policy.{expected}" in capsys.readouterr().err
