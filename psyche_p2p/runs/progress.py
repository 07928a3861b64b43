"""Progress callbacks for the long-running functions of this package."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

Tracker = AbstractContextManager[Callable[[int], None]]
"""A context that spans one task and yields the function that receives its progress."""
_MAX_LISTED_FILES = 5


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

    def report_skipped(self, names: Sequence[str]) -> None:
        """Report the input files that were skipped because they hold no training text."""
        if names:
            more = ", ..." if len(names) > _MAX_LISTED_FILES else ""
            listed = ", ".join(names[:_MAX_LISTED_FILES]) + more
            self.on_message(f"skipped {len(names)} files that are not training text: {listed}")


SILENT = Progress()
