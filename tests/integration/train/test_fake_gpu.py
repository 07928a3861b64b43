"""Training on a GPU, as far as it can be simulated without one."""

from __future__ import annotations

import json
import subprocess
import sys

from tests.support.paths import ROOT


def test_fake_gpu_gets_only_supported_ops_and_no_extra_syncs() -> None:
    command = (sys.executable, "-m", "tests.support.train.fake_gpu")
    result = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stderr
    report = json.loads(result.stdout)
    assert len(report["kept"]) == 10
    assert all(any(name in kept for kept in report["kept"]) for name in ("adamw", "muloco"))
    assert all(report["kept"].values()), "GPU and CPU peers must keep identical weights"
    waits = {name: four - single for name, (single, four) in report["waits"].items()}
    assert waits == {"plain": 0, "experts": 3, "adapters": 0}, (
        "extra syncs for three more micro-batches"
    )
    half, helper, full = report["peaks"]
    assert abs(helper - (half + full) / 2) < 0.05 * helper, "it trains three quarters of the FFN"
    assert helper < 0.9 * full
