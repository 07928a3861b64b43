"""Another process reaches the same parameters."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.optim.rounds import Way, to_argument
from tests.support.paths import ROOT
from tests.unit.optim.test_one_hash import reference_hash


@pytest.mark.parametrize(
    "environment",
    [
        {"MKL_CBWR": "COMPATIBLE"},
        {"ATEN_CPU_CAPABILITY": "avx2"},
        {"ATEN_CPU_CAPABILITY": "default", "MKL_ENABLE_INSTRUCTIONS": "SSE4_2"},
    ],
    ids=str,
)
def test_in_another_process(environment: dict[str, str]) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "tests.support.optim.rounds", to_argument(Way())],
        cwd=ROOT,
        env={**os.environ, **environment},
        text=True,
        capture_output=True,
        check=True,
    )
    assert result.stdout.strip() == reference_hash()
