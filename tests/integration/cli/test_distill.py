"""`psyche-peer distill`: three runs of real peers, and no stage run twice."""

import shutil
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
from psyche_p2p.data.prepare.prompts import decode_conversation
from psyche_p2p.model.spec.packing import read_weights, to_ids
from psyche_p2p.observe.event_log import read_events
from psyche_p2p.runs.creation.request import BATCH_KEY
from psyche_p2p.runs.stages import STAGES, StagedPlan, configure_stage, create_stage
from tests.integration.annotators.test_teachers import save_tiny_model
from tests.support.data.synth_rows import write_synth
from tests.support.model.chat_model import as_chats, make_pairs, write_chat_model, write_rows
from tests.support.training.opd import write_teacher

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
    shutil.copy("tokens/tokenizer.json", "small")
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
    warm, rescored, _ = evaluations
    assert rescored[0].loss == pytest.approx(warm[-1].loss, abs=1e-4), "the same held-out data"
    mixture = load_samples(
        load_run_config(Path("out/rescored/run.toml")), Path("out/rescored-tokens")
    )
    weights_bt = read_weights(mixture.train_samples(BatchInterval(0, 100)))
    assert ((weights_bt != 0) & (weights_bt != 1)).any(axis=1).sum() == 65
    learned = [event.values for event in list_events("on-policy/home", events.Metrics)]
    assert sum("teacher_divergence/span=reasoning" in values for values in learned) == 3
    assert sum(values.get("rollouts_valid_ratio") == 0 for values in learned) == 3
    assert sum(key.startswith("rollout_tokens/mode=") for values in learned for key in values) == 3

    assert _exit_code(cli, command) == ExitCode.OK
    assert capsys.readouterr().out == ""
    (folder / "out" / "rescored").rename(folder / "elsewhere")
    assert _exit_code(cli, command) == ExitCode.STORAGE, "a later stage without its predecessor"


def prepare_chats(folder: Path) -> None:
    write_chat_model(folder / "small")
    write_rows(folder / "chats.jsonl", as_chats(make_pairs(60, "fox", "It jumps.", "")))
    options = ["--tokenizer=small", "--sample-tokens=64", "--out=tokens"]
    assert _exit_code(cli, ["data", "prepare", "chats.jsonl", *options]) == ExitCode.OK


@pytest.mark.nightly
def test_first_stages_train_on_ordinary_chats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    prepare_chats(tmp_path)
    for command in (
        ["data", "score", "tokens", "--teacher=small", "--share=1", "--out=scores"],
        [*COMMAND, "--scores=scores", "--tokens", "640", "640", "0"],
    ):
        assert _exit_code(cli, command) == ExitCode.OK
    for stage, is_weighted in (("warm-start", False), ("rescored", True)):
        (run,) = list_events(f"{stage}/home", events.RunFound)
        first, *_, last = list_events(f"{stage}/home", events.Evaluated)
        assert run.has_token_weights == is_weighted
        assert last.loss < first.loss


@pytest.mark.nightly
def test_last_stage_has_a_peer_on_each_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    prepare_chats(tmp_path)
    write_teacher(tmp_path / "large")
    command = [*COMMAND, "--teacher=large", "--device=cpu,cpu", "--tokens", "0", "0", "20000"]
    command += ["--set", f"{BATCH_KEY}=14", "--set", "schedule.learning_rate=3e-3"]
    assert _exit_code(cli, command) == ExitCode.OK
    for home in ("on-policy/home", "student-2"):
        metrics = list_events(home, events.Metrics)
        assert any("anchor_loss" in event.values for event in metrics)
    first, *_, last = list_events("on-policy/home", events.Evaluated)
    assert last.loss < first.loss


def test_last_stage_has_each_chat_alone_and_holds_out_the_same_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    prepare_chats(tmp_path)
    chats = open_conversations(Path("tokens"))
    tokens = dict.fromkeys(STAGES, 100 * 64)
    plan = StagedPlan(conversations=chats, out=Path("out"), tokens=tokens, teacher="small")
    warm = load_samples(configure_stage(plan, STAGES[0], "small"), Path("tokens"))
    config = create_stage(plan, configure_stage(plan, STAGES[2], "small"), "small").config
    samples = load_samples(config, plan.find_data(STAGES[2]))
    heldout_bt = samples.heldout_samples(0, samples.heldout_count)
    trained_bt = samples.train_samples(BatchInterval(0, len(chats) - len(heldout_bt)))

    def list_ids(samples_bt: Any) -> list[list[int]]:
        rows = [decode_conversation(sample_t[:-1]) for sample_t in samples_bt]
        return [[*row.tokens, *row.reply] for row in rows if row and row.reply is not None]

    expected = [to_ids(chats[number]).tolist() for number in range(len(chats))]
    assert sorted(list_ids(trained_bt) + list_ids(heldout_bt)) == sorted(expected)
    assert (heldout_bt >= 0).sum() == (warm.heldout_samples(0, warm.heldout_count) >= 0).sum()
    assert config.objective.stop_tokens == (expected[0][-1],)


def test_last_stage_has_the_curriculum_an_anchor_and_overlap(folder: Path) -> None:
    tokens = dict.fromkeys(STAGES, 1000 * 64 * LENGTH)
    plan = StagedPlan(
        conversations=open_conversations(folder / "tokens"),
        out=folder / "out",
        tokens=tokens,
        changes={"objective.teacher_top_k": 0},
    )
    first, _, last = (configure_stage(plan, stage, "small") for stage in STAGES)
    assert not first.objective.traits.has_teacher
    assert (last.objective.teacher_top_k, last.optimizer.overlap) == (0, True)
    assert 0.1 <= 1 / last.objective.anchor_every <= 0.2
    phases = last.objective.reasoning_effort
    assert [
        (p.until_tokens / last.round_tokens, p.high, p.rollouts_per_prompt) for p in phases
    ] == [
        (300, 0, 1),
        (600, 0.2, 1),
        (700, 0.2, 2),
        (1000, 0.6, 2),
    ]


@pytest.mark.parametrize(
    ("family", "vocab_size", "change", "reason"),
    [
        ("bert", VOCAB_SIZE, "run.seed=1", "it has no decoder"),
        ("llama", 64, "run.seed=1", "need the same vocabulary"),
        ("llama", VOCAB_SIZE, "objective.teacher_top_q=1", "did you mean objective.teacher_top_k?"),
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


def test_teacher_of_another_tokenizer_is_refused_before_any_stage(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_chat_model(folder / "other")
    assert (
        _exit_code(cli, [*COMMAND, "--tokens", "1", "0", "1", "--teacher", "other"])
        == ExitCode.MODEL
    )
    assert "another tokenizer" in capsys.readouterr().err
    assert not (folder / "out" / "warm-start").exists()
