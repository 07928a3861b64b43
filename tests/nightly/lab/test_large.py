"""The stages of `tools/bench large`, with a toy model."""

import subprocess

from psyche_p2p.common.child import module_command


def test_toy_model_goes_through_every_stage() -> None:
    command = [*module_command("lab.bench"), "large", "--tiny", "--check"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "restart.memory.founder" in result.stdout
