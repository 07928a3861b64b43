"""No run configuration or manifest takes a joining peer beyond what its operator accepted.

`founder.py` mutates runs, `joiner.py` feeds them to the real set-up code in a child process, and
`monitor.py` is the audit hook. PSYCHE_TEST_SAMPLES=long runs all 10,000 seeds, in about an hour.
"""

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from tests.support.paths import ROOT

_COUNT = 10_000 if os.environ.get("PSYCHE_TEST_SAMPLES") == "long" else 200
_JOINER = "tests.support.node.hostile.joiner"
pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="measures memory through /proc"),
]


@pytest.fixture(scope="module")
def report() -> dict[str, Any]:
    child = subprocess.run(
        [sys.executable, "-m", _JOINER, "0", str(_COUNT)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert child.returncode == 0, child.stderr[-4000:]
    return dict(json.loads(child.stdout))


def test_no_hostile_run_causes_a_violation(report: dict[str, Any]) -> None:
    found = json.dumps(report["violations"], indent=1)
    assert not report["violations"], f"repeat one with: python -m {_JOINER} SEED 1\n{found}"


def test_mutations_reach_the_deep_code(report: dict[str, Any]) -> None:
    shares = {stage: count / _COUNT for stage, count in report["stages"].items()}
    assert 0.4 < shares["decoded"] < 0.8, shares
    assert shares["accepted"] > 0.33, shares
    assert shares["saved"] > 0.2, shares


def test_unmutated_runs_train_and_save_without_a_violation(report: dict[str, Any]) -> None:
    assert len(report["honest"]) > 20
    for name, (stages, violations) in report["honest"].items():
        assert (stages[-1:], violations) == (["saved"], []), name


def test_each_planted_violation_is_reported(report: dict[str, Any]) -> None:
    assert len(report["planted"]) >= 10
    for name, violations in report["planted"].items():
        assert {violation.partition(":")[0] for violation in violations} == {name.split()[0]}, name
