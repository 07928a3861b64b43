"""The table that translates the source designs' commands, run as it is written but shorter."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from psyche_p2p.config import load_run_config
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from tests.support.paths import ROOT

_PAGE = (ROOT / "docs" / "concepts" / "source-designs.md").read_text()
_SECTION = _PAGE.partition("### The source's commands")[2].partition("\n## ")[0]
_COMMANDS: list[str] = re.findall(r"\| `((?:tools/|psyche-peer )[^`]+)` \|$", _SECTION, re.M)
_SHORTER = {
    "tools/localnet": ["--exit-after-s=10", "--keep=network"],
    "tools/experiments": ["--quick"],
}


def _run(command: str, folder: Path) -> None:
    program, *words = shlex.split(command)
    words += _SHORTER.get(program, [])
    if program == "tools/test":
        folder = ROOT
    path = ROOT / program if "/" in program else Path(sys.executable).with_name(program)
    done = subprocess.run([path, *words], cwd=folder, text=True, capture_output=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"


@pytest.mark.ci_cases("0")
@pytest.mark.parametrize("row", range(sum(line.startswith("tools/") for line in _COMMANDS)))
def test_tool_succeeds(tmp_path: Path, row: int) -> None:
    _run([line for line in _COMMANDS if line.startswith("tools/")][row], tmp_path)


@pytest.mark.nightly
def test_commands_on_checkpoints_succeed_in_their_order(tmp_path: Path) -> None:
    model = load_run_config(Path("nano")).model
    write_checkpoint(tmp_path / "MODEL", model, initial_state(model, seed=0))
    commands = [line for line in _COMMANDS if line.startswith("psyche-peer")]
    assert commands
    for command in commands:
        _run(command, tmp_path)
