"""Training on a GPU, as far as it can be simulated without one."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

from tests.support.paths import ROOT


@pytest.fixture(scope="module")
def report() -> Any:
    command = (sys.executable, "-m", "tests.support.train.fake_gpu")
    result = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def test_fake_gpu_gets_only_supported_ops_and_no_extra_syncs(report: Any) -> None:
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


def test_replay_of_the_peers_own_kind_needs_no_more_device_memory(report: Any) -> None:
    assert all(peaks["own"] <= 1.1 * peaks["training"] for peaks in report["audits"])


def test_second_model_is_on_the_device_only_if_it_has_room(report: Any) -> None:
    for peaks in report["audits"]:
        assert peaks["host"] == peaks["own"]
        assert peaks["second"] > 1.2 * peaks["training"]
