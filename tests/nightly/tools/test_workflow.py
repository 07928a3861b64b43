"""The GitHub workflow, which has never run there, is at least valid."""

from __future__ import annotations

import subprocess

from tests.support.conda_forge import install_program
from tests.support.paths import ROOT


def test_actionlint_accepts_the_workflow() -> None:
    workflow = ROOT / ".github" / "workflows" / "test.yml"
    subprocess.run([install_program("actionlint", "actionlint"), workflow], check=True)
