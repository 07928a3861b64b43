"""The golden vectors of training hold with other CPU kernels."""

import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.nightly
def test_vectors_hold_with_the_kernels_of_an_older_cpu() -> None:
    older = {
        "ATEN_CPU_CAPABILITY": "default",
        "MKL_CBWR": "COMPATIBLE",
        "DNNL_MAX_CPU_ISA": "SSE41",
    }
    command = [sys.executable, "-m", "pytest", "-q", "tests/unit/optim/test_vectors.py"]
    subprocess.run(command, cwd=ROOT, env=os.environ | older, check=True)
