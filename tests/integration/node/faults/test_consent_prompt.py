"""Real peers meet a run that asks for all of their `*.bin` files, with and without a terminal."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from psyche_p2p.errors import ExitCode
from tests.support.node.faults.network import PEER
from tests.support.node.faults.operator import WAIT_S, begin, end, read_until, refuse
from tests.support.node.living import make_config, write_run_file


@pytest.fixture(scope="module")
def bootstrap(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a founder whose run pins no manifest."""
    folder = tmp_path_factory.mktemp("founder")
    config = make_config(
        data={"provider": "tokens", "files": ("**/*.bin",), "serve_to_peers": True}
    )
    run_file = write_run_file(config, folder / "run.toml")
    with begin(folder / "home", "witness", "--run-file", str(run_file)) as founder:
        try:
            yield read_until(founder, "bootstrap=").split("bootstrap=")[1].strip()
        finally:
            founder.kill()


@contextmanager
def witness(home: Path, bootstrap: str, stdin: int) -> Iterator[subprocess.Popen[str]]:
    words = ["witness", "--home", str(home), "--listen", "127.0.0.1", "--bootstrap", bootstrap]
    environment = {
        **os.environ,
    }
    with subprocess.Popen(
        [*PEER, "--log-level", "debug", *words],
        env=environment,
        stdin=stdin,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def prompted(home: Path, bootstrap: str) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """Yield a peer that waits at the prompt, and its keyboard. An early `y` must not count."""
    keyboard, terminal = pty.openpty()
    os.write(keyboard, b"y\n")
    with os.fdopen(keyboard, "rb", 0) as screen, witness(home, bootstrap, terminal) as process:
        os.close(terminal)
        shown = b""
        while not shown.endswith(b"Join this run? [y/N] "):
            shown += screen.read(4096)
        assert b"run:      nano" in shown
        yield process, keyboard


def test_founder_cannot_get_a_joiners_files(bootstrap: str, tmp_path: Path) -> None:
    private = tmp_path / "datasets" / "patients" / "shard-00000.bin"
    private.parent.mkdir(parents=True)
    private.write_bytes(b"\x07\x00" * 100_000)
    words = ["--bootstrap", bootstrap, "--data-dir", str(tmp_path / "datasets")]
    code, line = refuse(tmp_path / "home", "start", *words)
    assert code == ExitCode.CONFIG
    assert "does not pin its tokens data" in line
    assert not (tmp_path / "home" / "runs").exists()


def test_no_terminal_and_no_yes_is_one_line(bootstrap: str, tmp_path: Path) -> None:
    with witness(tmp_path, bootstrap, subprocess.DEVNULL) as process:
        code, line = end(process)
    assert code == ExitCode.CONFIG
    assert line.endswith("add --yes")
    assert not (tmp_path / "runs").exists()


def test_enter_declines(bootstrap: str, tmp_path: Path) -> None:
    with prompted(tmp_path, bootstrap) as (process, keyboard):
        os.write(keyboard, b"\n")
        assert "you declined" in end(process)[1]
    assert not (tmp_path / "runs").exists()


def test_ctrl_c_ends_the_prompt(bootstrap: str, tmp_path: Path) -> None:
    with prompted(tmp_path, bootstrap) as (process, _):
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_S) == ExitCode.OK
    assert not (tmp_path / "runs").exists()


def test_yes_joins_and_is_recorded(bootstrap: str, tmp_path: Path) -> None:
    with prompted(tmp_path, bootstrap) as (process, keyboard):
        os.write(keyboard, b"y\n")
        read_until(process, "listening")
    assert list(tmp_path.glob("runs/*/consent"))
