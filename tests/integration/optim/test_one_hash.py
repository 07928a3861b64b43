"""One root after 1,000 steps, and the same bytes on the wire, with any of this CPU's kernels."""

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest
from numpy._core._multiarray_umath import __cpu_dispatch__  # type: ignore[import-not-found]

from tests.support.optim.rounds import take_steps
from tests.support.optim.vectors import FILE, LONG_WAYS
from tests.support.paths import ROOT

_BASELINE = {"NPY_DISABLE_CPU_FEATURES": " ".join(__cpu_dispatch__)}
"""No AVX2 and no FMA on x86. The stored roots were computed with them."""


@pytest.mark.parametrize("name", LONG_WAYS)
def test_one_root_without_simd_and_with_flush_to_zero(name: str) -> None:
    way = replace(LONG_WAYS[name], flushes_to_zero=True)
    command = [sys.executable, "-m", "tests.support.optim.rounds", way.to_argument()]
    printed = subprocess.check_output(command, cwd=ROOT, env=os.environ | _BASELINE)
    assert json.loads(printed) == json.loads(FILE.read_text())["long"][name]


@pytest.mark.parametrize("name", LONG_WAYS)
def test_one_root_on_a_restarted_peer_at_tier_one(name: str) -> None:
    roots = take_steps(replace(LONG_WAYS[name], tier=1, restart_at=700))["roots"]
    assert roots == json.loads(FILE.read_text())["long"][name]["roots"][:2]
