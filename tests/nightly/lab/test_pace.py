"""`tools/bench pace` still fits the trainer that it patches."""

import subprocess

from psyche_p2p.common.child import module_command


def run_pace(*flags: str) -> str:
    command = (*module_command("lab.bench"), "pace", *flags)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_single_peer_trains_the_default_plan() -> None:
    assert "single: speedup" in run_pace("--workload", "single")
