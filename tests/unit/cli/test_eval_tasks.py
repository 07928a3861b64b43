"""`eval --tasks` on a run in progress. The nightly tier has the real lm-evaluation-harness."""

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import LoRAConfig, run_id
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import Transformer, initial_state
from psyche_p2p.node.storage.home import Home
from psyche_p2p.runs.infer import load_checkpoint
from psyche_p2p.wire import Phase
from tests.support.cli import shell
from tests.support.cli.stopped_run import CONFIG, StoppedRun


def score(model: Transformer) -> dict[str, dict[str, float]]:
    """Return a result that tells models apart."""
    return {"piqa": {"acc": model(torch.tensor([[3, 4, 5]])).std().item()}}


class Training:
    """A run whose peer writes checkpoints, and the harness that scores them."""

    def __init__(self, root: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.run = StoppedRun.create(root, Phase.TRAIN, 0)
        self.checkpoints = Home(self.run.home).locate_run(run_id(CONFIG)).checkpoints
        self.is_pruning = False
        self._capsys, self._written = capsys, 0

    def write(self, folder: Path) -> Any:
        """Write other weights than all before, at a later time, and return their score."""
        self._written += 1
        folder.parent.mkdir(exist_ok=True)
        write_checkpoint(folder, CONFIG.model, initial_state(CONFIG.model, self._written))
        os.utime(folder, (self._written, self._written))
        return score(load_checkpoint(folder).model)

    def evaluate(self, model: Transformer, _limit: None, _shots: None) -> Any:
        if self.is_pruning:
            shutil.rmtree(self.checkpoints, ignore_errors=True)
        return score(model)

    def call(self, model: Path) -> Any:
        options = ("--tasks", "piqa", "--device", "cpu", "--json", "--home", self.run.home)
        assert shell.run("eval", model, *options) == ExitCode.OK
        return json.loads(self._capsys.readouterr().out)


@pytest.fixture
def training(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Training:
    made = Training(tmp_path, capsys)
    monkeypatch.setattr("psyche_p2p.cli.model.inference.Harness", lambda _names, _folder: made)
    monkeypatch.setattr("psyche_p2p.runs.infer.as_harness_model", lambda loaded: loaded.model)
    return made


@pytest.mark.slow
def test_latest_agreed_checkpoint_is_scored_unless_the_result_is_newer(training: Training) -> None:
    folder, checkpoints = training.run.folder, training.checkpoints
    base = training.write(folder / "checkpoint")
    assert training.call(folder) == {"model": base}
    names = ("round-00000008", "round-00000016", ".unproven-round-00000024")
    _, latest, _ = (training.write(checkpoints / name) for name in names)
    assert training.call(folder) == {"base": base, "model": latest}
    assert training.call(training.run.home) == {"model": latest}
    at_ctrl_c = training.write(folder / "model")
    assert training.call(folder)["model"] == at_ctrl_c != latest
    resumed, training.is_pruning = training.write(checkpoints / "round-00000032"), True
    assert training.call(folder) == {"base": base, "model": resumed}


@pytest.mark.slow
def test_latest_adapter_is_scored_on_the_base_in_the_run_directory(training: Training) -> None:
    base, adapter = training.run.folder / "base", training.checkpoints / "round-00000008"
    before = training.write(base)
    lora = {"lora": LoRAConfig(rank=2), "max_tier": 0}
    model = open_checkpoint(base).config.model_copy(update=lora)
    state = {name: value + 0.1 for name, value in initial_state(model, 1).items()}
    training.checkpoints.mkdir()
    write_adapter(adapter, model, state, "not/cached", {})
    after = score(load_checkpoint(adapter, base=base).model)
    assert training.call(training.run.folder) == {"base": before, "model": after}
    assert before != after
