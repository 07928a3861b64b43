"""Users' Python scripts as real processes, each on a machine of its own."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

PATIENCE_S = 500.0
_POLL_S = 0.1
_LEAVE_S = 5.0


@dataclass
class Script:
    """A running script, and what it has left in its machine's directory."""

    process: subprocess.Popen[bytes]
    folder: Path

    @property
    def output(self) -> str:
        return (self.folder / "log").read_text()

    @property
    def code(self) -> str:
        return self.read(r"join\W+(psyche:\w+:\w+)")

    def read(self, pattern: str) -> str:
        """Wait for a pattern in the output, and return its last match."""
        give_up_s = time.monotonic() + PATIENCE_S
        while True:
            # Checked first, so that the last output of a script that has ended is still read.
            is_over = self.process.poll() is not None or time.monotonic() > give_up_s
            if found := re.findall(pattern, self.output):
                return str(found[-1])
            assert not is_over, f"no {pattern!r} in:\n{self.output[-3000:]}"
            time.sleep(_POLL_S)

    def finish(self) -> None:
        assert self.process.wait(PATIENCE_S) == 0, self.output[-3000:]


class Machines:
    """Starts scripts on named machines, each with its own directory and home."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self._root = root
        self._stack = stack

    def run(self, machine: str, *words: object) -> Script:
        """Start `python WORDS`."""
        folder = self._root / machine
        folder.mkdir(parents=True, exist_ok=True)
        variables = {
            "HF_DATASETS_CACHE": str(folder / "cache"),
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
        }
        with (folder / "log").open("w") as log:
            process = subprocess.Popen(
                [sys.executable, *map(str, words)],
                cwd=folder,
                env=os.environ | variables,
                stdout=log,
                stderr=log,
            )
        self._stack.enter_context(process)
        self._stack.callback(_end, process)
        return Script(process, folder)


def _end(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(_LEAVE_S)
    process.kill()


@contextmanager
def open_machines(root: Path) -> Iterator[Machines]:
    """Yield machines whose directories are in `root`, and end their scripts afterwards."""
    with ExitStack() as stack:
        yield Machines(root, stack)
