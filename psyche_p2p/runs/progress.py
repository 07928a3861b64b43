"""Progress callbacks for the long-running functions of this package."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

Tracker = AbstractContextManager[Callable[[int], None]]
"""A context that spans one task and yields the function that receives its progress."""


def _ignore(_value: object) -> None:
    pass


def _untracked(*_task: object) -> Tracker:
    return nullcontext(_ignore)


@dataclass(frozen=True, slots=True)
class Progress:
    """Progress callbacks, silent by default. `Progress(print)` prints the status messages."""

    on_message: Callable[[str], None] = _ignore
    """Receives one status line at a time."""
    track_bytes: Callable[[str, int], Tracker] = _untracked
    """Takes a label and a total size. Its tracker receives the bytes done so far."""
    track_steps: Callable[[str, int], Tracker] = _untracked
    """Takes a label and a number of steps. Its tracker receives increments."""
    track_reading: Callable[[], Tracker] = _untracked
    """Tracks a read of unknown size. Its tracker receives increments in bytes."""
    on_step: Callable[[str], None] = _ignore
    """Receives the name of each step as it begins."""

    def report_skipped(self, reasons: Mapping[str, str]) -> None:
        """Name every skipped input file, in one line for each reason."""
        names: dict[str, list[str]] = {}
        for name, reason in reasons.items():
            names.setdefault(reason, []).append(name)
        for reason, alike in names.items():
            self.on_message(f"skipped {', '.join(alike)}: {reason}")


SILENT = Progress()
