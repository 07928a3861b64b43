"""What another machine prints, made safe for the host's memory, disk and terminal."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.common.text import remove_terminal_controls

MAX_LINE_CHARACTERS = 2000
MAX_LOG_BYTES = 4_000_000
_READ_BYTES = 1 << 16
_BURST_LINES = 500
_SECONDS_PER_LINE = 10.0
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-?]*[@-~]")
"""Colors and cursor movements, which would leave litter if only their first byte were removed."""


async def read_lines(stream: asyncio.StreamReader | None) -> AsyncIterator[list[str]]:
    """Yield a stream's lines as they arrive, shortened and without terminal controls.

    A progress bar's carriage return ends a line too. Empty lines are dropped.
    """
    assert stream is not None, "piped"
    rest = b""
    while data := await stream.read(_READ_BYTES):
        whole, _, rest = (rest[:_READ_BYTES] + data).replace(b"\r", b"\n").rpartition(b"\n")
        yield _split(whole)
    yield _split(rest)


def _split(data: bytes) -> list[str]:
    text = remove_terminal_controls(_ESCAPE_SEQUENCE.sub("", data.decode(errors="replace")))
    return [line[:MAX_LINE_CHARACTERS] for line in text.split("\n") if line.strip()]


class WorkerLog:
    """The file of a worker's output. A full one is renamed to `NAME.1`, and replaces that file.

    A log that cannot be written is no reason to lose a worker, so errors are ignored.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._older = path.with_name(f"{path.name}.1")

    def clear(self) -> None:
        with suppress(OSError):
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._older.unlink(missing_ok=True)
            self.path.write_bytes(b"")

    def write(self, lines: list[str]) -> None:
        data = "".join(f"{line}\n" for line in lines).encode()
        with suppress(OSError):
            if self.path.exists() and self.path.stat().st_size + len(data) > MAX_LOG_BYTES:
                self.path.replace(self._older)
            with self.path.open("ab") as file:
                file.write(data)


@dataclass(slots=True)
class LineLimit:
    """A token bucket for the lines about one machine, since the host's output may go to a file."""

    _lines: float = _BURST_LINES
    _counted_s: float = 0.0

    def allows(self, now_s: float) -> bool:
        earned = (now_s - self._counted_s) / _SECONDS_PER_LINE
        self._lines = min(self._lines + earned, _BURST_LINES)
        self._counted_s = now_s
        if self._lines < 1:
            return False
        self._lines -= 1
        return True
