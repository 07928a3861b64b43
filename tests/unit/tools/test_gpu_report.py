"""The report of `tools/test --gpu`, with a program in place of the scenes."""

import sys

import pytest
import torch

from psyche_p2p.common.errors import ExitCode
from tests.support.training.gpu import report

_SCENES = """
import os, sys
if sys.argv[1] == "dpo":
    os.kill(os.getpid(), 9)
assert sys.argv[1] != "grpo", os.path.expanduser("~/wrong")
"""


def test_machine_without_a_gpu_is_told_so(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(report, "find_gpu", lambda: None)
    assert report.main() == ExitCode.RESOURCES
    assert "sees no GPU" in capsys.readouterr().err


@pytest.mark.slow
def test_scenes_go_on_after_a_crash_and_end_with_a_block(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(report, "find_gpu", lambda: torch.device("cpu"))
    monkeypatch.setattr(report, "_PLAY", (sys.executable, "-c", _SCENES))
    assert report.main("dpo", "grpo", "inference") == 1
    _, block, rest = capsys.readouterr().out.split("```")
    assert rest == "\n"
    for expected in (torch.__version__, "1 passed, 2 failed", "exit code -9", "Error: ~/wrong"):
        assert expected in block
    assert report.main("inference") == ExitCode.OK
    assert report.main("typo") == ExitCode.USAGE
