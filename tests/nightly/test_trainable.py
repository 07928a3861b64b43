"""The documented custom model trains on a real network."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from psyche_p2p.trainable import load_trained
from tests.unit.test_trainable import read_example

ROUNDS = 40


def run(*arguments: str | Path) -> None:
    done = subprocess.run([sys.executable, *map(str, arguments)], text=True, capture_output=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_two_peers_train_the_documented_model(tmp_path: Path) -> None:
    program, out = tmp_path / "sine.py", tmp_path / "run"
    program.write_text(read_example())
    run(program, "create", "--out", out, "--rounds", str(ROUNDS))
    arguments: list[str | Path] = [
        "--config",
        out / "run.toml",
        "--checkpoint",
        out / "checkpoint",
        "--tiers",
        "0,0",
    ]
    arguments += ["--program", f"{sys.executable} {program}", "--set", "rounds.cooldown_s=0.5"]
    arguments += ["--keep", tmp_path / "net", "--json", tmp_path / "result.json", "--headless"]
    run("-m", "lab.localnet", *arguments, "--exit-after-steps", str(ROUNDS))
    result = json.loads((tmp_path / "result.json").read_text())
    assert result["roots_equal"], result
    assert result["tokens"] == ROUNDS * 32

    names: dict[str, Any] = {"__name__": "example"}
    exec(read_example(), names)
    example = names["Sine"]()
    (checkpoint,) = (tmp_path / "net").glob("peer0/**/checkpoints/round-*")
    losses = [
        float(example.compute_loss(model, range(example.sample_count)).detach())
        for model in (load_trained(example, out / "checkpoint"), load_trained(example, checkpoint))
    ]
    assert losses[1] < 0.6 * losses[0]
