"""tools/bench soak reports the failures of stand-in peers."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.integration.lab.localnet.test_localnet import STAND_IN

SOAK = [sys.executable, "-m", "lab.soak", "--headless", "--kill-every", "10"]
# the time around it: start-up, and the last one's way back (twice the limit of the watchdog)
_AROUND_S = 600


def soak(folder: Path, minutes: float, *arguments: str, **stub_faults: Any) -> dict[str, Any]:
    """Run `tools/bench soak` and return its JSON report."""
    report = folder / "report.json"
    options = ["--minutes", str(minutes), "--json", str(report), "--keep", str(folder / "work")]
    result = subprocess.run(
        [*SOAK, *options, *arguments],
        env={**os.environ, "STAND_IN": json.dumps(stub_faults)},
        text=True,
        capture_output=True,
        timeout=60 * minutes + _AROUND_S,
        check=False,
    )
    assert report.exists(), result.stdout + result.stderr
    values: dict[str, Any] = json.loads(report.read_text())
    assert result.returncode == (0 if values["ok"] else 11), result.stderr
    return values


STAND_INS = ("--peers", "3", "--joins", "0", "--program", f"{sys.executable} {STAND_IN}")


@pytest.mark.nightly
def test_stalled_network_is_reported(tmp_path: Path) -> None:
    holds = {str(number): {"hold_at": 5} for number in range(3)}
    report = soak(tmp_path, 1, *STAND_INS, "--stall-s", "3", **holds)
    (problem, *_) = report["problems"]
    assert problem.startswith("no round closed for 3 s: peer 0 is in TRAIN, round 4")


@pytest.mark.nightly
def test_root_mismatch_in_one_round_is_reported(tmp_path: Path) -> None:
    wrong = {"2": {"wrong_root_at": 7}}
    report = soak(tmp_path, 0.05, *STAND_INS, "--stall-s", "20", **wrong)
    assert len(report["disagreements"]) == 2  # one for each level that it holds
    assert all("after round 7" in line for line in report["disagreements"])
    assert not report["ok"]


@pytest.mark.nightly
def test_crashed_peer_is_reported(tmp_path: Path) -> None:
    report = soak(tmp_path, 1, *STAND_INS, "--stall-s", "20", **{"1": {"crash_at": 20}})
    (problem, *_) = report["problems"]
    assert problem == "peer 1 ended with exit code 5: error: out of luck; buy some"
