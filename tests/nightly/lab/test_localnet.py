"""The demonstration as the quick start runs it, with real peers and at full length."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


def run_localnet(folder: Path, *flags: str) -> str:
    command = [sys.executable, "-m", "lab.localnet", "--keep=network", "--json=out.json", *flags]
    result = subprocess.run(command, cwd=folder, text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize("seed", range(3))
def test_cheater_is_audited_ejected_and_rolled_back(tmp_path: Path, seed: int) -> None:
    output = run_localnet(tmp_path, "--cheater=negated", f"--seed={seed}")
    progress, _, summary = output.partition("\nlogs ")
    for label in ("failed audit", "ejected", "rollback"):
        assert f"\n{label} " in progress
        assert f"\n{label} " in summary
    outcome = json.loads((tmp_path / "out.json").read_text())
    cheaters = [peer["id"] for peer in outcome["peers"] if peer["cheater"]]
    assert outcome["verified"]["ejected"] == cheaters


def test_twelve_peers_share_one_machine(tmp_path: Path) -> None:
    """Two cores are overloaded throughout, which retransmissions must not make worse."""
    tiers = ",".join(["0"] * 11)
    output = run_localnet(tmp_path, f"--tiers={tiers}", "--exit-after-rounds=4")
    assert "44 updates in 4 rounds" in output
