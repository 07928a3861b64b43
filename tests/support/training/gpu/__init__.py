"""Scenes on the simulated GPU (`lab.gpu`), which needs a process of its own.

PYTHONPATH=tools python -m tests.support.training.gpu cuda|mps [NAME ...]

With `real` for the kind, they run on this machine's GPU; `report.py` does that for `tools/test`.
"""

import json
import subprocess
import sys
from functools import cache

import pytest
from lab.gpu.plug import why_unavailable

from tests.support.paths import ROOT

needs_simulated_gpu = pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())


def expect_pass(kind: str, name: str, played_together: tuple[str, ...]) -> None:
    """Assert that a scene passes; one process plays all that are named with it."""
    failure = _play(kind, played_together)[name]
    assert not failure, failure


@cache
def _play(kind: str, names: tuple[str, ...]) -> dict[str, str]:
    command = (sys.executable, "-m", __name__, kind, *names)
    result = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
    assert result.stdout, result.stderr
    return dict(json.loads(result.stdout.splitlines()[-1]))
