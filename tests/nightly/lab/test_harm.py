"""`tools/bench harm`: on a real network, only the poisoning peer's updates are excluded."""

from __future__ import annotations

import json
import subprocess
import sys

ROUNDS = 80


def test_poisoning_is_excluded_and_costs_little() -> None:
    words = ["harm", "--seeds", "1", "--rounds", str(ROUNDS)]
    command = [sys.executable, "-m", "lab.bench", *words]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    always, late = (json.loads(line) for line in printed.splitlines())
    assert always["excluded_rounds"][2] > ROUNDS / 2
    for result in (always, late):
        assert result["excluded_rounds"][:2] == [0, 0]
        assert result["value"] < 0.1
