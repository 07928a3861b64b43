"""`tools/bench pace` still fits the trainer that it patches, and its peers end with one root."""

from __future__ import annotations

import subprocess

from psyche_p2p.common.child import module_command


def run_pace(*flags: str) -> str:
    command = (*module_command("lab.bench"), "pace", *flags)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_quick_size_measures_a_run() -> None:
    assert "| 1B, 0.4 s | loopback | **" in run_pace("--quick")
