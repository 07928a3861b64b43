"""The README's commands, and the machines and terminals on which a user types them."""

import os
import re
import select
import shlex
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from lab.wan.network import why_unavailable

from tests.support.paths import ROOT
from tests.support.real_peers import TIMEOUT_S, wait_until

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TUTORIAL = "docs/tutorials/fine-tune.md"
INVITED = r"this code admits .*: (psyche-peer join psyche:\S+)"
needs_namespaces = pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())


def read_command(name: str, page: str = "README.md") -> str:
    """Return the first line of a page's code blocks that begins like this pattern."""
    text = (ROOT / page).read_text().replace("\\\n", "")
    found = re.search(rf"^    ((psyche-peer )?{name}\b.*?)( +#.*)?$", text, re.MULTILINE)
    assert found, name
    return found[1]


class Machine:
    """A user's computer: a home directory, installed commands, and the namespace of `prefix`."""

    def __init__(self, prefix: Sequence[str], folder: Path, programs: Path) -> None:
        self.prefix = prefix
        self.home = folder
        self.output = folder / "output"
        folder.mkdir()
        self.environment = {
            "HOME": str(folder),
            "PATH": f"{programs}:{os.environ['PATH']}",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
        }

    @contextmanager
    def doing(
        self, line: str, stdin: int = subprocess.DEVNULL
    ) -> Iterator[subprocess.Popen[bytes]]:
        """A command as it was typed; it is ended with the block."""
        command = [*self.prefix, *shlex.split(line)]
        with (
            self.output.open("ab") as output,
            subprocess.Popen(
                command,
                cwd=self.home,
                env=self.environment,
                stdin=stdin,
                stdout=output,
                stderr=subprocess.STDOUT,
            ) as process,
        ):
            try:
                yield process
            finally:
                process.terminate()

    def do(self, line: str, typed: str = "") -> str:
        """Run a command in a shell, and return the end of the output, from where it began."""
        start = self.count_output()
        with self.doing(f"sh -c {shlex.quote(line)}", subprocess.PIPE) as process:
            process.communicate(typed.encode(), TIMEOUT_S)
            assert process.returncode == 0, self.output.read_text()
        return self.output.read_text()[start:]

    def count_output(self) -> int:
        return len(self.output.read_text()) if self.output.exists() else 0


def verify_with_copies(machine: Machine, summary: str) -> str:
    """Run the `verify` command of a summary in another directory, with copies of what it names."""
    *_, command = re.findall(r"(?i)verify it +(psyche-peer verify .*)", summary)
    elsewhere = Path(tempfile.mkdtemp(dir=machine.home))
    for word in shlex.split(command)[2:]:
        assert not Path(word).is_absolute(), "the command would read the original"
        if (machine.home / word).is_dir():
            shutil.copytree(machine.home / word, elsewhere / word, symlinks=True)
    return machine.do(f"cd {shlex.quote(str(elsewhere))} && {command}")


class Terminal:
    """A pseudo-terminal at which a test answers questions."""

    def __init__(self) -> None:
        self._ours, self.device = os.openpty()

    def say_yes(self) -> str:
        """Wait for the next question, agree, and return its text."""
        return self.answer("[y/N]", "y")

    def answer(self, end: str, line: str) -> str:
        """Wait for a question that has this end, type a line, and return the question."""
        text = ""
        while end not in text:
            assert select.select([self._ours], [], [], TIMEOUT_S)[0], f"no question after {text!r}"
            text += os.read(self._ours, 4096).decode()
        os.write(self._ours, f"{line}\n".encode())
        return text

    def close(self) -> None:
        os.close(self._ours)
        os.close(self.device)


class Window:
    """A terminal window in which a command runs. The file `screen` gets all that it shows."""

    def __init__(self, machine: Machine, line: str) -> None:
        self.screen = machine.home / "screen"
        self.screen.touch()
        self._ours, device = os.openpty()
        self.process = subprocess.Popen(
            [*machine.prefix, "setsid", "--ctty", *shlex.split(line)],
            cwd=machine.home,
            env=machine.environment | {"TERM": "xterm"},
            stdin=device,
            stdout=device,
            stderr=device,
        )
        os.close(device)
        self._is_closed = threading.Event()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        # OSError: the command has ended.
        with suppress(OSError), self.screen.open("ab", buffering=0) as screen:
            while not self._is_closed.is_set():
                if select.select([self._ours], [], [], 0.2)[0]:
                    screen.write(os.read(self._ours, 1 << 16))
        self._is_closed.wait()
        os.close(self._ours)

    def has_shown(self, text: str) -> bool:
        return text.encode() in self.screen.read_bytes()

    def say_yes(self) -> None:
        """Wait for the command's first question, and agree."""
        wait_until([], "a question", lambda: self.has_shown("[y/N]") or self.process.poll())
        assert self.process.poll() is None, self.screen.read_text()
        os.write(self._ours, b"y\n")

    def hang_up(self) -> None:
        """Close the window. The kernel then sends SIGHUP, and fails every read and write."""
        self._is_closed.set()
        self._reader.join()

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.hang_up()


def wait_for_line(
    machine: Machine, process: subprocess.Popen[bytes], pattern: str, start: int = 0
) -> str:
    """Wait until a machine prints a line that matches; return the pattern's first group."""
    end_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < end_s and process.poll() is None:
        found = re.search(pattern, machine.output.read_text()[start:])
        if found is not None:
            return found[1]
        time.sleep(0.2)
    raise AssertionError(machine.output.read_text())
