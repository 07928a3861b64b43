"""Resource usage of a peer's processes, read from /proc."""

import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_PROC = Path("/proc")
_KIB = 1024


@dataclass(frozen=True, slots=True)
class Sample:
    """A snapshot of one peer's processes."""

    time_ms: int
    rss_bytes: int
    """RSS, open files and threads are those of the node process only."""
    files: int
    threads: int


def list_descendants(pid: int) -> list[int]:
    """Return a peer's processes from `pid` down."""
    try:
        below = _list_children(_PROC / str(pid))
    except OSError:  # it has exited
        return []
    return [pid, *(each for child in below for each in list_descendants(child))]


def children(pid: int) -> dict[str, int]:
    """Return the pids of a peer's child processes, keyed "trainer" and "daemon".

    A trainer may be any program. Python's resource tracker is a child too, and is left out.
    """
    by_role = {}
    for child in map(int, (_PROC / f"{pid}/task/{pid}/children").read_text().split()):
        command = (_PROC / f"{child}/cmdline").read_text()
        if "multiprocessing.resource_tracker" not in command:
            name = Path(command.partition("\0")[0]).name
            by_role["daemon" if name == "p2pd" else "trainer"] = child
    return by_role


def sample(pid: int) -> Sample | None:
    """Sample the peer whose node has this pid; return None if it has exited."""
    try:
        status = (_PROC / f"{pid}/status").read_text()
        files = len(list((_PROC / f"{pid}/fd").iterdir()))
    except OSError, ProcessLookupError:
        return None
    return Sample(
        time_ms=time.time_ns() // 1_000_000,
        rss_bytes=_field(status, "VmRSS") * _KIB,
        files=files,
        threads=_field(status, "Threads"),
    )


def take_peaks(pid: int) -> tuple[int, ...]:
    """Return the peak RSS in bytes, since the last call, of a process and of each descendant."""
    folder = _PROC / str(pid)
    try:
        peak = _field((folder / "status").read_text(), "VmHWM") * _KIB
        (folder / "clear_refs").write_text("5")  # resets VmHWM
        below = _list_children(folder)
    except OSError:  # it has exited
        return ()
    return (peak, *(size for child in below for size in take_peaks(child)))


def count_private_bytes(pid: int) -> int:
    """Return the memory of a process and its descendants that no file on a disk backs."""
    folder = _PROC / str(pid)
    try:
        status = (folder / "status").read_text()
        below = _list_children(folder)
    except OSError:  # it has exited
        return 0
    own_kib = sum(_field(status, name) for name in ("RssAnon", "RssShmem", "VmSwap"))
    return own_kib * _KIB + sum(map(count_private_bytes, below))


def _list_children(folder: Path) -> list[int]:
    below: list[int] = []
    for thread in (folder / "task").iterdir():
        with suppress(OSError):  # only this thread has ended, as each audit's does
            below += map(int, (thread / "children").read_text().split())
    return below


def _field(status: str, name: str) -> int:
    """Parse a number from `/proc/PID/status`; 0 if a process that just exited lacks it."""
    lines = [line for line in status.splitlines() if line.startswith(f"{name}:")]
    return int(lines[0].split()[1]) if lines else 0
