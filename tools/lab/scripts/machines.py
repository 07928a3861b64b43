"""Users' Python scripts as real processes, each on a machine of its own."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from lab.localnet.plan import PSYCHE_PEER

PATIENCE_S = 500.0
WATCHED = Path(__file__).with_name("watched.py")
LAUNCHER_OPTIONS = ("--home", "home", "--listen", "127.0.0.1")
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

    @property
    def script_process(self) -> psutil.Process:
        """The process of a launched script; `process` is its launcher."""
        children = psutil.Process(self.process.pid).children()
        alive = (child for child in children if child.status() != psutil.STATUS_ZOMBIE)
        return next(child for child in alive if "script/launch.py" in " ".join(child.cmdline()))

    @property
    def claimed_speedup(self) -> float | None:
        """The speedup in a finished script's last line, if that has one."""
        found = re.search(r"about ([\d.]+) times as fast", self.output)
        return None if found is None else float(found[1])

    def read(self, pattern: str) -> str:
        """Wait for a pattern in the output, and return its last match."""
        for _ in self._poll(f"no {pattern!r}"):
            if found := re.findall(pattern, self.output):
                break
        return str(found[-1])

    def wait_for_worker(self, name: str, times: int = 1) -> None:
        """Wait until a host has used a worker, and has let it join so many times."""
        for _ in self._poll(f"no gradients of {name}"):
            is_used = f"{name} computes its first gradients" in self.output
            if is_used and self.output.count(f"{name} has joined") >= times:
                return

    def wait_for_steps(self, count: int) -> None:
        """Wait until a watched script has trained in so many steps."""
        for _ in self._poll(f"fewer than {count} steps"):
            if len(self.rows) >= count:
                return

    def _poll(self, failure: str) -> Iterator[None]:
        give_up_s = time.monotonic() + PATIENCE_S
        while True:
            is_over = self.process.poll() is not None or time.monotonic() > give_up_s
            yield
            assert not is_over, f"{failure} in:\n{self.output[-3000:]}"
            time.sleep(_POLL_S)

    def finish(self, patience_s: float = PATIENCE_S) -> None:
        assert self.process.wait(patience_s) == 0, self.output[-3000:]

    def _read_notes(self, key: str) -> list[dict[str, Any]]:
        path = self.folder / "steps.jsonl"
        lines = path.read_text().splitlines(keepends=True) if path.exists() else []
        notes = (json.loads(line) for line in lines if line.endswith("\n"))
        return [note for note in notes if key in note]

    @property
    def rows(self) -> dict[int, list[str]]:
        """The rows that a watched script has trained, by step."""
        rows: dict[int, list[str]] = {}
        for note in self._read_notes("rows"):
            rows.setdefault(note["step"], []).extend(note["rows"])
        return rows

    @property
    def steps_done(self) -> int:
        """The last step count that a watched script has seen."""
        return int(self._read_notes("steps_done")[-1]["steps_done"])

    @property
    def train_call_s(self) -> float:
        """The time of a watched script's whole `train()`."""
        return float(self._read_notes("train_s")[-1]["train_s"])

    @property
    def training_s(self) -> float:
        """The time from a watched script's first step until it had the last step's weights."""
        return sum(self.steps_s)

    @property
    def steps_s(self) -> list[float]:
        """The time of each step that a watched script has finished."""
        times_s = [self._read_notes("began_s")[0]["began_s"]]
        times_s += (note["ended_s"] for note in self._read_notes("ended_s"))
        return [after_s - before_s for before_s, after_s in pairwise(times_s)]


class Machines:
    """Starts scripts on named machines, each with its own directory and home."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self._root = root
        self._stack = stack

    def run(self, machine: str, *words: object, prefix: Sequence[str] = ()) -> Script:
        """Start `python WORDS`."""
        return self._start(machine, (*prefix, sys.executable, *words))

    def launch(self, machine: str, *words: object, prefix: Sequence[str] = ()) -> Script:
        """Start `psyche-peer launch WORDS`, whose options override the defaults here."""
        options = ("--name", machine, *LAUNCHER_OPTIONS, "--python", sys.executable)
        return self._start(machine, (*prefix, *PSYCHE_PEER, "launch", *options, *words))

    def shell(self, machine: str, line: str) -> Script:
        """Start a line for the shell, such as one that a message advises."""
        path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
        return self._start(machine, ("env", f"PATH={path}", "bash", "-c", line))

    def _start(self, machine: str, command: Sequence[object]) -> Script:
        folder = self._root / machine
        folder.mkdir(parents=True, exist_ok=True)
        variables = {
            "HF_DATASETS_CACHE": str(folder / "cache"),
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
        }
        (folder / "log").unlink(missing_ok=True)  # an earlier script may still write to it
        with (folder / "log").open("w") as log:
            process = subprocess.Popen(
                list(map(str, command)),
                cwd=folder,
                env=os.environ | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,  # at a terminal, a launcher does not pass SIGINT on
            )
        self._stack.enter_context(process)
        self._stack.callback(_end, process)
        return Script(process, folder)


def _end(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    with suppress(subprocess.TimeoutExpired):  # a host finishes its step first, and may be held
        process.wait(_LEAVE_S)
    process.kill()


@contextmanager
def open_machines(root: Path) -> Iterator[Machines]:
    """Yield machines whose directories are in `root`, and end their scripts afterwards."""
    with ExitStack() as stack:
        yield Machines(root, stack)
