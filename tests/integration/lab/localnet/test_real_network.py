"""The README's first command: a real network of nano."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

from psyche_p2p.model.checkpoint.reader import open_checkpoint
from tests.support.node.patient_peer import PATIENT_PEER

LEAST_DROP = 1.0
"""In nats, of the training loss: 5.0 to 3.6 in 16 rounds, where the bytes alone are worth 5.5."""


def run_localnet(folder: Path, *arguments: str, rounds: int) -> dict[str, Any]:
    """Run tools/localnet and return its summary; fail with its output on error."""
    result = folder / "result.json"
    command = [sys.executable, "-m", "lab.localnet", "--config", "nano"]
    command += ["--headless", "--set", "rounds.max_stretch=1", *arguments]
    # every round has every trainer: a slow one is awaited, and is not left without samples
    command += ["--program", shlex.join(PATIENT_PEER), "--set", "rounds.equal_batches=true"]
    command += ["--exit-after-steps", str(rounds), "--json", str(result)]
    here = {**os.environ, "TMPDIR": str(folder)}
    done = subprocess.run(
        command, env=here, capture_output=True, text=True, timeout=600, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    (folder / "output").write_text(done.stdout)
    summary: dict[str, Any] = json.loads(result.read_text())
    return summary


def require_good(summary: dict[str, Any]) -> None:
    """Require a spent token budget (part of `ok`), every trainer in every round, and no faults."""
    assert summary["ok"], summary["problems"]
    assert summary["roots_equal"]
    assert summary["loss_last"] < summary["loss_first"] - LEAST_DROP
    trainers = [peer for peer in summary["peers"] if peer["role"] == "trainer"]
    assert [peer["rounds_trained"] for peer in trainers] == [summary["rounds"]] * len(trainers)
    events = summary["events"]
    assert not any(events[name] for name in ("drops", "ejections", "accusations", "divergences"))


def test_two_tiers_a_teacher_and_a_witness(tmp_path: Path) -> None:
    shape = ["--tiers", "0,1", "--witnesses", "1", "--set", "distillation.enabled=true"]
    summary = run_localnet(tmp_path, *shape, rounds=16)
    story = r"before training \(held-out loss 5\..*\| def parse.*after 16 rounds .*\| def parse"
    assert re.search(story, (tmp_path / "output").read_text(), re.DOTALL)
    assert sum(peer["accepted_tokens"] for peer in summary["peers"]) == summary["tokens"]
    require_good(summary)
    assert summary["tokens"] == 16 * 12 * 128
    kept = open_checkpoint(tmp_path / "localnet-model").manifest
    assert kept is not None
    assert kept.param_root.hex() == summary["param_root"]
