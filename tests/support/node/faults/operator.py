"""Helpers that run `psyche-peer` commands as an operator would, and check their output."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Sequence
from pathlib import Path

from psyche_p2p.identity import Identity
from tests.support.node.faults.network import PEER

WAIT_S = 240
OUTSIDER = Identity.from_seed(b"n" * 32)


def begin(
    home: Path, command: str, *arguments: str, program: Sequence[str] = PEER
) -> subprocess.Popen[str]:
    """Start a peer that logs at the debug level, which includes its addresses."""
    listen = [] if "--listen" in arguments else ["--listen", "127.0.0.1:0"]
    words = ["--log-level", "debug", command, "--home", str(home), "--yes", *listen, *arguments]
    return subprocess.Popen(
        [*program, *words],
        pipesize=1 << 20,  # a test may stop reading, and the peer must not block on its log
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def end(process: subprocess.Popen[str]) -> tuple[int, str]:
    """Wait for a process, and return its exit code and its single error line."""
    try:
        _, stderr = process.communicate(timeout=WAIT_S)
    finally:
        process.kill()
    assert "Traceback" not in stderr, stderr
    lines = [line for line in stderr.splitlines() if line.startswith("error: ")]
    assert len(lines) == 1, stderr
    assert stderr.splitlines()[-1] == lines[0], stderr
    assert "; " in lines[0], f"no cure: {lines[0]}"
    return process.returncode, lines[0]


def refuse(home: Path, command: str, *arguments: str) -> tuple[int, str]:
    return end(begin(home, command, *arguments))


def read_until(process: subprocess.Popen[str], what: str) -> str:
    """Return the next line of a process's stderr that contains `what`."""
    assert process.stderr is not None
    lines, watchdog = [], threading.Timer(2 * WAIT_S, process.kill)
    watchdog.start()
    try:
        for line in process.stderr:
            lines.append(line)
            if what in line:
                return line
    finally:
        watchdog.cancel()
    raise AssertionError(f"never logged {what}: {''.join(lines)}")


def ask(command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `psyche-peer run COMMAND` to completion."""
    return subprocess.run(
        [*PEER, "run", command, *arguments],
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
