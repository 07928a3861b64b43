"""What a plain loop is told if it ends before its run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

_LOOP = """
import pathlib, signal, sys, torch, psyche_p2p
from tests.support.script_node import deal

folder = pathlib.Path(sys.argv[1])
model = torch.nn.Linear(1, 1)
sampler = psyche_p2p.Sampler(range(8), batch_size=4)
with deal(folder, range(4), range(4, 8)):
    adamw = torch.optim.AdamW(model.parameters())
    optimizer = psyche_p2p.Optimizer(model, adamw, sampler, steps=2, folder=folder)
    for rows in sampler:
        model(torch.ones(1)).backward()
        optimizer.step()
        {ending}
"""


@pytest.mark.parametrize("ending", ["break", "signal.default_int_handler(signal.SIGINT, None)"])
def test_break_gets_a_warning_and_ctrl_c_does_not(tmp_path: Path, ending: str) -> None:
    command = [sys.executable, "-c", _LOOP.format(ending=ending), str(tmp_path)]
    said = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stderr
    assert "the run is paused" in said
    assert ("lacks the final weights" in said) == (ending == "break")
