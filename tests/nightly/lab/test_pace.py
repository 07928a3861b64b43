"""`tools/bench pace` still fits the trainer that it patches, and its peers end with one root."""

from __future__ import annotations

import subprocess

from psyche_p2p.common.child import module_command


def test_quick_size_measures_a_run_and_a_script() -> None:
    command = (*module_command("lab.bench"), "pace", "--quick")
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "| run | 1B, 0.4 s | loopback | **" in done.stdout
    assert "| script | 1B, 0.4 s | loopback | **" in done.stdout
