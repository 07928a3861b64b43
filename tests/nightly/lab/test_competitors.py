"""`tools/bench competitors` still fits our trainer, torchft and hivemind."""

import json
import subprocess

import pytest
from lab.wan.cable import why_unavailable

from psyche_p2p.common.child import module_command


def test_every_system_learns_before_and_after_the_kill() -> None:
    if reason := why_unavailable():
        pytest.skip(reason)
    command = (*module_command("lab.bench"), "competitors", "--quick", "--json")
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    figures = {line["figure"]: line for line in map(json.loads, done.stdout.splitlines())}
    for system in ("psyche-p2p", "torchft", "hivemind"):
        curve = figures[f"competitors.base.seed1.{system}.curve"]
        losses = curve["losses"]
        assert losses[0] > losses[len(losses) // 2] > losses[-1]
        assert 0 < curve["killed_s"] < curve["seconds"][-1]
        assert figures[f"competitors.base.seed1.{system}.sent"]["value"] > 1
