"""CI fails on an unexpected skip, and a developer's run does not."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

_TESTS = """
import pytest
def test_unexpected(): pytest.skip("there is no Chromium on this machine")
def test_expected(): pytest.skip("this user may write anywhere")
@pytest.mark.gpu
def test_on_gpu(): pytest.skip("needs a CUDA device")
"""


@pytest.mark.parametrize(
    ("skips", "summary"), [("", "4 skipped"), ("fail", "1 failed, 2 skipped, 1 error")]
)
def test_unexpected_skip_fails_only_in_ci(tmp_path: Path, skips: str, summary: str) -> None:
    (tmp_path / "test_functions.py").write_text(_TESTS)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('no_such_module')")
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-o", "markers=gpu"]
    result = subprocess.run(
        [*command, "--continue-on-collection-errors"],
        cwd=tmp_path,
        env=os.environ | {"PSYCHE_TEST_SKIPS": skips, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        text=True,
        capture_output=True,
        check=False,
    )
    assert f"= {summary} in " in result.stdout, result.stdout + result.stderr
