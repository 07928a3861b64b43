"""tools/experiments on real networks."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

from tests.support.node.patient_peer import PATIENT_PEER

COMMAND = [sys.executable, "-m", "lab.experiments"]


def test_quick_runs_real_networks_and_skips_what_is_done(tmp_path: Path) -> None:
    words = ["--quick", "--mix", "0,1", "--out", str(tmp_path / "out")]
    words += ["--program", shlex.join(PATIENT_PEER)]  # so that every round has every trainer
    results = [
        subprocess.run(
            [*COMMAND, *words],
            env={**os.environ, "TMPDIR": str(tmp_path)},
            text=True,
            capture_output=True,
            timeout=300,
            check=False,
        )
        for _ in range(2)
    ]
    for result in results:
        assert result.returncode == 0, result.stdout + result.stderr
        assert "| 0,1 | 1 |" in result.stdout
    assert "run 1 of 1" in results[0].stdout
    assert "run 1 of 1" not in results[1].stdout
    (row,) = json.loads((tmp_path / "out" / "table.json").read_text())
    assert row["is_complete"]
    assert row["is_within_bar"]
    assert (row["nan_losses"], row["errors"], row["failed"]) == (0, 0, 0)
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == [
        "0-1_seed0.json", "losses.svg", "table.json", "table.md",
    ]  # fmt: skip
    assert [path.name for path in tmp_path.iterdir()] == ["out"], "work folders are gone"
