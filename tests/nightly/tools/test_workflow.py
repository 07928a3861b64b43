"""The GitHub workflow, which has never run there, is at least valid."""

from __future__ import annotations

import subprocess

from tests.support.conda_forge import install_program
from tests.support.extras import read_pythons
from tests.support.paths import ROOT

WORKFLOW = ROOT / ".github" / "workflows" / "test.yml"


def test_actionlint_accepts_the_workflow() -> None:
    subprocess.run([install_program("actionlint", "actionlint"), WORKFLOW], check=True)


def test_the_workflow_covers_the_oldest_and_the_newest_python() -> None:
    oldest, *_, newest = read_pythons()
    for python in (oldest, newest):
        assert f'python: "{python}"' in WORKFLOW.read_text()
