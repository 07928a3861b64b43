"""Helpers that run `psyche-peer` commands as an operator would, and check their output."""

import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

WAIT_S = 240
_PEER = (str(Path(sys.executable).with_name("psyche-peer")),)


@contextmanager
def running(
    home: Path, *words: str, program: Sequence[str] = _PEER, stdin: int = subprocess.DEVNULL
) -> Iterator[subprocess.Popen[str]]:
    """Run a peer that logs at the debug level, which includes its addresses."""
    listen = () if "--listen" in words else ("--listen", "127.0.0.1")
    with subprocess.Popen(
        [*program, "--log-level", "debug", *words, "--home", str(home), *listen],
        pipesize=1 << 20,  # a test may stop reading, and the peer must not block on its log
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def end(process: subprocess.Popen[str]) -> tuple[int, str]:
    """Wait for a process, and return its exit code and its single error line."""
    _, stderr = process.communicate(timeout=WAIT_S)
    return process.returncode, require_one_error(stderr)


def require_one_error(stderr: str) -> str:
    """Assert that a command ended with one error line that has a remedy, and return it."""
    assert "Traceback" not in stderr, stderr
    lines = [line for line in stderr.splitlines() if line.startswith("error: ")]
    assert lines == stderr.splitlines()[-1:], stderr
    assert "; " in lines[0], f"no remedy: {lines[0]}"
    return lines[0]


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
