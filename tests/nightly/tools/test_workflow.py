"""The GitHub workflow, which has never run there, is at least valid."""

import subprocess

from tests.support.conda_forge import install_program
from tests.support.paths import ROOT

WORKFLOW = ROOT / ".github" / "workflows" / "test.yml"


def test_actionlint_accepts_the_workflow() -> None:
    subprocess.run([install_program("actionlint", "actionlint"), WORKFLOW], check=True)
