"""tools/bench harm: on a real network a faint push is soon left out, and nobody else."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

ROUNDS = 80


@pytest.mark.long
def test_a_faint_push_is_left_out_and_costs_little() -> None:
    words = ["harm", "--seeds", "1", "--rounds", str(ROUNDS)]
    command = [sys.executable, "-m", "lab.bench", *words]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    always, late = (json.loads(line) for line in printed.splitlines())
    assert always["left_out_rounds"][2] > ROUNDS / 2
    for one in (always, late):
        assert one["left_out_rounds"][:2] == [0, 0]
        assert one["value"] < 0.1
