"""`psyche-peer bootstrap` as a real process."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.net.libp2p.multiaddr import require_peer_address

LOOPBACK = ("--listen", "/ip4/127.0.0.1/tcp/0")
HANGS_AFTER_S = 120.0


@contextmanager
def bootstrap(folder: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    code = "from psyche_p2p.cli.main import main; main()"
    command = [sys.executable, "-c", code, "bootstrap", *LOOPBACK, *arguments]
    environment = {**os.environ, "TMPDIR": str(folder)}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
    ) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                process.kill()


def first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_bootstrap_prints_its_address_and_exits_cleanly(
    tmp_path: Path, number: signal.Signals
) -> None:
    with bootstrap(tmp_path) as process:
        require_peer_address(first_line(process))
        assert process.stderr is not None
        assert "ready" in process.stderr.readline()
        process.send_signal(number)
        assert process.wait(HANGS_AFTER_S) == ExitCode.OK
        assert process.stderr.read() == ""
    assert list(tmp_path.glob("psyche-*")) == []


@pytest.mark.nightly
def test_second_bootstrap_peer_connects_to_the_first(tmp_path: Path) -> None:
    with bootstrap(tmp_path, "--json") as first:
        said = json.loads(first_line(first))
        (address,) = said["addresses"]
        with bootstrap(tmp_path, "--peer", address, "--json") as second:
            said = json.loads(first_line(second))
            assert require_peer_address(said["addresses"][0]).peer == said["peer_id"]
