"""`tools/bench launch` still fits the host's output."""

from __future__ import annotations

import subprocess

import pytest
from lab.wan.cable import why_unavailable

from psyche_p2p.common.child import module_command


def test_script_uses_its_worker_and_outlives_the_faults() -> None:
    if reason := why_unavailable():
        pytest.skip(reason)
    command = (*module_command("lab.bench"), "launch", "ddp", "--case=1.3s", "--case=faults")
    output = subprocess.check_output(command, text=True)
    assert "1.3s: the host's claim" in output  # there is none without a worker
    assert output.count("worker: longest step") == 3
