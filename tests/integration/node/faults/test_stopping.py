"""Ctrl-C: the peer exits cleanly whatever it was waiting for, and leaves what it has trained."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from psyche_p2p.errors import ExitCode
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from tests.support.cli.shell import run
from tests.support.node.faults.network import write_open_nano
from tests.support.node.faults.operator import WAIT_S, begin, read_until


def _interrupt_after_log_line(what: str, home: Path, command: str, *arguments: str) -> str:
    peer = begin(home, command, *arguments)
    try:
        read_until(peer, what)
        peer.send_signal(signal.SIGINT)
        stdout, stderr = peer.communicate(timeout=WAIT_S)
    finally:
        peer.kill()
        peer.communicate()
    assert "Traceback" not in stderr, stderr
    assert "error: " not in stderr, stderr
    assert peer.returncode == ExitCode.OK, stderr
    return stdout


def test_interrupt_while_looking_for_the_run(tmp_path: Path) -> None:
    lonely = begin(
        tmp_path / "lonely",
        "witness",
        "--run-file",
        str(write_open_nano(tmp_path)),
        "--run",
        "nano",
    )
    try:
        address = read_until(lonely, "bootstrap=").split("bootstrap=")[1].strip()
        arguments = ("--bootstrap", address, "--run", "another")
        _interrupt_after_log_line("looking for the run", tmp_path / "searcher", "start", *arguments)
    finally:
        lonely.kill()
        lonely.communicate()


@pytest.mark.parametrize("moment", ["starting the trainer", "listening", "bootstrap="])
def test_interrupt_while_the_trainer_loads(moment: str, tmp_path: Path) -> None:
    """The trainer exits silently, although its pipe is closed when it becomes ready."""
    _interrupt_after_log_line(
        moment, tmp_path / "home", "start", "--run-file", str(write_open_nano(tmp_path))
    )


def test_interrupt_in_training_leaves_the_newest_weights(tmp_path: Path) -> None:
    out = tmp_path / "my-run"
    assert run("run", "create", "nano", "--trainers", 1, "--out", out) == 0
    printed = _interrupt_after_log_line(
        "root agreed rounds=2", tmp_path / "home", "start", str(out)
    )
    assert printed.startswith("Stopped after "), printed
    assert f"psyche-peer generate {out} --prompt" in printed
    assert open_checkpoint(out / "model").manifest != open_checkpoint(out / "checkpoint").manifest
    assert f"after {printed.split()[2]} rounds" in (out / "model" / "README.md").read_text()
    assert (out / "report.html").exists()
