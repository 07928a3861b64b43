"""CI and the nightly tier divide the tests between them, and none falls out."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from _checks import CHOSEN, INTEGRATION, NIGHTLY, Tier

from tests.support.paths import ROOT

_TESTS = """
import pytest
@pytest.mark.ci_cases({kept!r})
@pytest.mark.parametrize("case", ["seed7-a", "seed7-b"])
def test_cases(case): ...
"""


def collect(folder: Path, tier: Tier, kept: str) -> str:
    (folder / "test_cases.py").write_text(_TESTS.format(kept=kept))
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--collect-only"]
    return subprocess.run(
        [*command, "-m", tier.markers],
        cwd=folder,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        text=True,
        capture_output=True,
        check=False,
    ).stdout


@pytest.mark.parametrize(
    ("tier", "cases"), [(INTEGRATION, ["a"]), (NIGHTLY, ["b"]), (CHOSEN, ["a", "b"])]
)
def test_cases_that_ci_leaves_out_are_nightly(tmp_path: Path, tier: Tier, cases: list[str]) -> None:
    assert re.findall(r"\[seed7-(\w)]", collect(tmp_path, tier, kept="a")) == cases


def test_case_that_does_not_exist_is_an_error(tmp_path: Path) -> None:
    assert "ci_cases names ['c']" in collect(tmp_path, INTEGRATION, kept="c")


def test_no_directory_is_left_out() -> None:
    tests = ROOT / "tests"
    folders = {f"tests/{path.relative_to(tests).parts[0]}" for path in tests.rglob("test_*.py")}
    assert {*NIGHTLY.parallel, *NIGHTLY.alone} == folders
    in_ci = {*INTEGRATION.parallel, *INTEGRATION.alone, *INTEGRATION.background}
    assert folders - in_ci == {"tests/nightly"}
