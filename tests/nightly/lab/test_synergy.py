"""tools/bench synergy: each run is made once, and arms are compared at equal seeds."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import mean, stdev

import pytest

from tests.support.lab.programs import run_program


def test_runs_are_made_once_and_compared_with_the_plain_mix(tmp_path: Path) -> None:
    arms = ("0,1,1+gate+kd", "0,1,1+gate+scalar", "0,1,1+helper")
    arguments = ["synergy", str(tmp_path), "--start", "pretrained", "--seeds", "2", "--rounds", "8"]
    arguments += [f"--arm={arm}" for arm in arms]
    first = run_program("bench", *arguments)
    assert first.returncode == 0, first.stderr

    def read(arm: str, tier: str) -> list[float]:
        paths = sorted(tmp_path.glob(f"pretrained-{arm}-seed*.json"))
        return [json.loads(path.read_text())["heldout"][tier] for path in paths]

    rows = [json.loads(line) for line in first.stdout.splitlines()]
    assert len(rows) == 3 * len(arms)
    for row in rows:
        own, plain = (read(arm, row["figure"].split(".")[1]) for arm in (row["arm"], "0,1,1"))
        assert own != plain
        assert (row["value"], row["spread"]) == pytest.approx((mean(own), stdev(own)), abs=1e-4)
        assert row["against_plain"][0] == pytest.approx(mean(own) - mean(plain), abs=1e-4)
    again = run_program("bench", *arguments)
    assert (again.stdout, again.stderr) == (first.stdout, "")
