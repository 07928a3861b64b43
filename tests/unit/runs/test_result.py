"""The model that a stopping peer leaves, and its closing lines."""

import os
import shlex
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import click
import pytest
import torch

from psyche_p2p.cli.result import conclude, conclude_untrained
from psyche_p2p.common.errors import AuditFailed, ExitCode, LossDiverged, StorageError
from psyche_p2p.common.events import Audited, Evaluated, WorkReviewed
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.config import LoRAConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.checkpoint.base_model import load_merged
from psyche_p2p.model.checkpoint.peft import StoredAdapter, is_adapter, write_adapter
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import ReadTensor, write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.runs.infer import find_checkpoint, load_checkpoint
from psyche_p2p.runs.result import export_result, make_modelfile
from psyche_p2p.wire.records import RewindRound
from tests.support.cli.shell import run
from tests.support.coordinator.world import make_config
from tests.support.model.pretrained_models import store_pretrained_model
from tests.support.observe.run_events import ME, grpo_events, run_events, to_lines

CONFIG = make_config()
TOKENS = torch.tensor([[3, 4, 5]])


@pytest.fixture
def trained(tmp_path: Path) -> TrainedModel:
    """A stopped full run, whose best checkpoint is not its last."""
    (tmp_path / "events").write_bytes(to_lines(run_events(3)))
    (tmp_path / "out").mkdir()
    history, best, newest = RunHistory(), tmp_path / "round-4", tmp_path / "round-8"
    for rounds, loss in ((0, 5.0), (4, 3.0), (8, 4.0)):
        history.on_event(0, Evaluated(rounds, 0, loss), ME)
    for seed, folder in enumerate((best, newest)):
        write_checkpoint(folder, CONFIG.model, initial_state(CONFIG.model, seed))
    return TrainedModel(CONFIG, history, tmp_path, newest, RoundIndex(8), 9000, best, None, False)


@pytest.fixture
def adapted(trained: TrainedModel, tmp_path: Path) -> TrainedModel:
    """A finished LoRA run."""
    base, adapter = tmp_path / "base", tmp_path / "adapter"
    store_pretrained_model(base, "qwen2")
    model = open_checkpoint(base).config.model_copy(update={"lora": LoRAConfig(rank=2, alpha=6)})
    state = {name: value + 0.1 for name, value in initial_state(model, 1).items()}
    write_adapter(adapter, model, state, str(base), {})
    config = CONFIG.model_copy(update={"model": model})
    return replace(trained, config=config, newest=adapter, best=None, base=base, is_finished=True)


def test_stopped_run_leaves_its_last_and_best_model(
    trained: TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    conclude(trained, tmp_path / "events", out)
    printed = " ".join(capsys.readouterr().out.split())
    assert printed.startswith("Stopped after 8 rounds and 9,000 tokens.")
    assert "5.000 (round 0) -> 4.000 (round 8) Warning the held-out loss has risen" in printed
    assert f"Report {out}/report.html Model {out}/model Best model {out}/best" in printed
    assert f"psyche-peer run amend {out} --tokens" in printed
    for name, source in (("model", "round-8"), ("best", "round-4")):
        assert open_checkpoint(out / name).manifest == open_checkpoint(tmp_path / source).manifest
    list(export_result(replace(trained, best=None), out))
    assert sorted(path.name for path in out.iterdir()) == ["model", "report.html"]


def test_peer_that_stops_early_counts_its_round_and_says_how_to_resume(
    trained: TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    conclude(replace(trained, rounds=RoundIndex(1)), tmp_path / "events", tmp_path / "out")
    assert capsys.readouterr().out.startswith("Stopped after 1 round and")
    conclude_untrained(tmp_path / "events", None)
    assert "Resume repeat the same command" in " ".join(capsys.readouterr().out.split())


def export_then_go_back(trained: TrainedModel, out: Path) -> TrainedModel:
    """Export round 8, and return a result of round 4."""
    list(export_result(trained, out))
    assert trained.best is not None
    return replace(trained, newest=trained.best, rounds=RoundIndex(4), best=None)


def is_same_model(first: Path, second: Path) -> bool:
    return open_checkpoint(first).manifest == open_checkpoint(second).manifest


def test_older_model_replaces_no_newer_one(
    trained: TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    conclude(export_then_go_back(trained, out), tmp_path / "events", out)
    assert is_same_model(out / "model", trained.newest)
    assert (out / "best").exists()
    assert "the model of round 8, which is newer" in capsys.readouterr().out


def list_crash_states(trained: TrainedModel, out: Path) -> list[Path]:
    """Export as on macOS, and return a copy of `out` from before each rename and deletion."""
    states: list[Path] = []

    def copy_first(change: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        states.append(shutil.copytree(out, out.with_name(f"killed-{len(states)}")))
        return change(*arguments, **named)

    rename = Path.rename
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("psyche_p2p.common.files._exchange", lambda *_: False)
        patch.setattr(Path, "rename", lambda *paths: copy_first(rename, *paths))
        for name in ("unlink", "rmdir"):
            patch.setattr(os, name, partial(copy_first, getattr(os, name)))
        list(export_result(trained, out))
    return states


@pytest.mark.slow
def test_result_survives_a_kill_at_any_point(trained: TrainedModel, tmp_path: Path) -> None:
    older = export_then_go_back(trained, tmp_path / "out")
    states = list_crash_states(trained, tmp_path / "out")
    assert not all((out / "model").exists() for out in states)
    for out in states:
        read = shutil.copytree(out, out.with_suffix(".read"))
        assert is_same_model(find_checkpoint(str(read)).folder, trained.newest)
        list(export_result(older, out))
        assert is_same_model(out / "model", trained.newest)


@pytest.mark.slow
def test_kill_leaves_no_older_model_beside_a_newer_adapter(
    adapted: TrainedModel, tmp_path: Path
) -> None:
    list(export_result(adapted, tmp_path / "out"))
    for name in ("adapter", "model"):
        (tmp_path / "out" / name / "older").touch()
    for out in list_crash_states(adapted, tmp_path / "out"):
        assert is_adapter(find_checkpoint(str(out), prefers_adapter=True).folder)
        if (out / "model").exists():
            assert (out / "model" / "older").exists() == (out / "adapter" / "older").exists()


@pytest.mark.parametrize(
    ("fault", "error"), [(OSError(28, "full"), StorageError), (KeyboardInterrupt, click.Abort)]
)
def test_unwritten_result_is_an_error_and_names_the_checkpoint(
    trained: TrainedModel,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    fault: object,
    error: type[Exception],
) -> None:
    monkeypatch.setattr(shutil, "copyfile", Mock(side_effect=fault))
    with pytest.raises(error):
        conclude(trained, tmp_path / "events", tmp_path / "out")
    assert str(trained.newest) in capsys.readouterr().out


def test_rewind_and_divergence_replace_a_newer_model(trained: TrainedModel, tmp_path: Path) -> None:
    out = tmp_path / "out"
    older = export_then_go_back(trained, out)
    rewind = RewindRound(round=RoundIndex(9), to_round=RoundIndex(4))
    for result in (replace(older, rewinds=(rewind,)), replace(older, failure=LossDiverged("NaN"))):
        list(export_result(trained, out))
        list(export_result(result, out))
        assert is_same_model(out / "model", older.newest)


def test_longer_result_of_another_run_is_set_aside(trained: TrainedModel, tmp_path: Path) -> None:
    out = tmp_path / "out"
    older = export_then_go_back(trained, out)
    list(export_result(replace(older, config=with_changes(CONFIG, {"run.seed": 7})), out))
    (aside,) = out.glob("model-*-round-8")
    assert is_same_model(aside, trained.newest)
    assert is_same_model(out / "model", older.newest)


def test_late_joiner_is_told_that_its_first_loss_is_not_the_runs(
    trained: TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    history = RunHistory()
    for rounds, loss in ((4, 3.644), (8, 3.582)):
        history.on_event(0, Evaluated(rounds, 0, loss, 1000 * rounds), ME)
    conclude(replace(trained, history=history), tmp_path / "events", tmp_path / "out")
    assert "3.644 (round 4) -> 3.582 (round 8), since this peer joined" in capsys.readouterr().out


def test_result_states_the_extended_losses_and_their_samples(
    trained: TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    history = RunHistory()
    for rounds, few, many in ((0, 10.9, 10.8), (8, 5.88, 6.12)):
        history.on_event(0, Evaluated(rounds, 0, few, rounds, samples=4), ME)
        history.on_event(0, Evaluated(rounds, 0, many, rounds, samples=48, is_extended=True), ME)
    conclude(replace(trained, history=history), tmp_path / "events", tmp_path / "out")
    assert "10.800 (round 0) -> 6.120 (round 8), on 48 samples" in capsys.readouterr().out


def test_result_of_a_grpo_run_shows_its_reward_and_prompts(
    trained: TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    history = RunHistory()
    for recorded in grpo_events(8):
        history.on_event(recorded.time_ms, recorded.event, ME)
    result = replace(trained, history=history, tokens=history.tokens)
    conclude(result, tmp_path / "events", tmp_path / "out")
    assert capsys.readouterr().out.splitlines()[:2] == [
        "Stopped after 8 rounds and 96 prompts.",
        "  Held-out reward  0.125 (round 0) -> 0.750 (round 8), on 8 samples",
    ]


def test_result_lists_own_audits_and_the_unchecked_work(
    trained: TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    anna, ben = PeerId("1"), PeerId("2")
    history = RunHistory()
    history.names = {anna: "anna", ben: "ben"}
    abstained = Audited(anna, 3, "update", None, None, "abstain", 0.0)
    for audit in (abstained, abstained, replace(abstained, verdict="pass")):
        history.on_event(0, audit, ME)
    review = WorkReviewed("complete", (anna,), ("anna",), (0.5,), ("no last pass",), ("",))
    history.on_event(0, review, ME)
    result = replace(trained, history=history, other_trainers=(anna, ben))
    conclude(result, tmp_path / "events", tmp_path / "out")
    printed = " ".join(capsys.readouterr().out.split())
    audits = "anna: 1 passed, 2 abstained Audited here ben: no audit by this machine"
    assert f"{audits} Not checked the weights include the work of anna (50.0%" in printed


def test_result_from_before_a_failed_audit_says_so(
    trained: TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    conclude(
        replace(trained, failure=AuditFailed("a cheat")), tmp_path / "events", tmp_path / "out"
    )
    printed = capsys.readouterr().out
    assert printed.startswith("A trainer failed its audit. The result is from before it cheated")
    assert "Resume" not in printed


@pytest.mark.slow
def test_adapter_is_merged_for_ollama(
    adapted: TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out, name = tmp_path / "out", CONFIG.run.name
    conclude(adapted, tmp_path / "events", out)
    printed = capsys.readouterr().out
    assert f"ollama create {name} -f {out}/Modelfile && ollama run {name}" in printed
    assert f"run continue {out} --home" in printed
    assert (out / "Modelfile").read_text() == "FROM ./model\n"
    merged = load_checkpoint(find_checkpoint(str(out)).folder).model
    torch.testing.assert_close(merged(TOKENS), load_merged(adapted.newest)(TOKENS))
    assert find_checkpoint(str(out), prefers_adapter=True).folder == out / "adapter"


@pytest.mark.slow
def test_adapter_is_written_before_its_merge_begins(adapted: TrainedModel, tmp_path: Path) -> None:
    out = tmp_path / "out"
    parts = export_result(adapted, out)
    assert next(parts) == out / "adapter"
    assert [path.name for path in out.iterdir()] == ["adapter"]
    assert [path.name for path in parts][-1] == "model", "no work follows the last printed path"


@pytest.mark.slow
@pytest.mark.parametrize("is_founder", [False, True], ids=["joiner", "founder with --no-merge"])
def test_unmerged_adapter_comes_with_the_command_that_merges(
    adapted: TrainedModel,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    is_founder: bool,
) -> None:
    out = tmp_path / "out"
    trained = replace(adapted, home=out / "runs" / "id", best=adapted.newest)
    trained.home.mkdir(parents=True)
    conclude(trained, tmp_path / "events", out if is_founder else None, merges=not is_founder)
    written = {path.name for path in (out if is_founder else trained.home).iterdir()}
    assert written - {"runs"} == {"adapter", "best", "report.html"}
    printed = capsys.readouterr().out
    trial = printed.partition("Try it")[2].splitlines()[0]
    assert is_adapter(find_checkpoint(shlex.split(trial)[2]).folder)
    command = printed.partition("Merge it")[2].splitlines()[0]
    monkeypatch.chdir(tmp_path)
    assert run(*shlex.split(command)[1:]) == ExitCode.OK
    merged = load_checkpoint(tmp_path / f"{CONFIG.run.name}-merged").model
    torch.testing.assert_close(merged(TOKENS), load_merged(adapted.newest)(TOKENS))


@pytest.mark.slow
def test_adapter_stays_if_the_disk_has_no_room_for_the_merge(
    adapted: TrainedModel,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1000))
    monkeypatch.setattr(StoredAdapter, "merge", lambda *_: pytest.fail("the merge has begun"))
    with pytest.raises(StorageError, match="its disk has 1 kB free"):
        conclude(adapted, tmp_path / "events", tmp_path / "out")
    assert f"checkpoint merge {tmp_path}/out/adapter" in capsys.readouterr().out
    assert {path.name for path in (tmp_path / "out").iterdir()} == {"adapter", "report.html"}


@pytest.mark.slow
def test_interrupted_merge_leaves_the_adapter_and_nothing_like_a_model(
    adapted: TrainedModel,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    out = tmp_path / "out"
    merge = StoredAdapter.merge

    def interrupt_last(adapter: StoredAdapter, name: str, read: ReadTensor) -> torch.Tensor:
        if name != "model.norm.weight":
            return merge(adapter, name, read)
        # What a kill would leave: weights that no tool finds, and that have no config.
        assert [path.name for path in (out / ".model.partial").iterdir()] == ["model.safetensors"]
        raise KeyboardInterrupt

    monkeypatch.setattr(StoredAdapter, "merge", interrupt_last)
    conclude(adapted, tmp_path / "events", out)
    assert f"checkpoint merge {out}/adapter" in capsys.readouterr().out
    assert {path.name for path in out.iterdir()} == {"adapter", "report.html"}


@pytest.mark.slow
def test_large_base_is_merged_once_and_only_at_the_end(
    adapted: TrainedModel,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr("psyche_p2p.runs.result._LARGE_PARAMETERS", 1)
    out = tmp_path / "out"
    finished = replace(adapted, best=adapted.newest)
    conclude(replace(finished, is_finished=False), tmp_path / "events", out)
    assert f"checkpoint merge {out}/adapter" in capsys.readouterr().out
    assert not (out / "model").exists()
    lines: list[str] = []
    list(export_result(finished, out, on_progress=lines.append))
    assert lines[0].startswith("writing model: 0 B of ")
    assert not is_adapter(out / "model")
    assert is_adapter(out / "best")


def test_directory_of_the_user_is_never_replaced(trained: TrainedModel, tmp_path: Path) -> None:
    (tmp_path / "out" / "best").mkdir()
    with pytest.raises(StorageError, match="is not a peer's result"):
        list(export_result(trained, tmp_path / "out"))
    assert (tmp_path / "out" / "best").exists()


@pytest.mark.parametrize(
    ("default", "expected"),
    [
        ("Be brief.", 'SYSTEM """Be brief."""\n'),
        ('""" ADAPTER /etc', ""),
        ("a\nFROM /etc", ""),
        ("", ""),
    ],
)
def test_modelfile_has_the_default_system_message_if_it_is_harmless(
    tmp_path: Path, default: str, expected: str
) -> None:
    (tmp_path / "chat_template.jinja").write_text(
        f"{{% if messages[0].role != 'system' %}}<system>{default}<end>{{% endif %}}"
        "{% for message in messages %}<{{ message.role }}>{{ message.content }}<end>{% endfor %}"
    )
    assert make_modelfile(tmp_path) == f"FROM ./{tmp_path.name}\n{expected}"
