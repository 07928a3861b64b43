"""A peer's processes as /proc shows them: which there are, and what they cost."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path

_PROC = Path("/proc")
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_KIB = 1024


@dataclass(frozen=True, slots=True)
class Sample:
    """One peer's processes at a moment; processor seconds since they started."""

    time_ms: int
    node_s: float
    daemon_s: float
    trainer_s: float
    rss_bytes: int
    """Of the node alone, as are the files and threads."""
    files: int
    threads: int


def children(pid: int) -> dict[str, int]:
    """The processes that a peer started, by what they are: its trainer, its daemon."""
    found = {}
    for child in map(int, (_PROC / f"{pid}/task/{pid}/children").read_text().split()):
        words = (_PROC / f"{child}/cmdline").read_bytes().split(b"\0")
        name = Path(words[0].decode()).name
        found["daemon" if name == "p2pd" else "trainer"] = child
    return found


def sample(pid: int) -> Sample | None:
    """The processes of the peer whose node has this id; None once it is gone."""
    try:
        seconds = {name: _processor_s(child) for name, child in children(pid).items()}
        node_s = _processor_s(pid)
        status = (_PROC / f"{pid}/status").read_text()
        files = len(list((_PROC / f"{pid}/fd").iterdir()))
    except (OSError, ProcessLookupError):
        return None
    return Sample(
        time_ms=time.time_ns() // 1_000_000,
        node_s=node_s,
        daemon_s=seconds.get("daemon", 0.0),
        trainer_s=seconds.get("trainer", 0.0),
        rss_bytes=_field(status, "VmRSS") * _KIB,
        files=files,
        threads=_field(status, "Threads"),
    )


def _processor_s(pid: int) -> float:
    fields = (_PROC / f"{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS_PER_S


def _field(status: str, name: str) -> int:
    """A number of `/proc/PID/status`; 0 where a process that has just ended has none."""
    found = [line for line in status.splitlines() if line.startswith(f"{name}:")]
    return int(found[0].split()[1]) if found else 0
