"""A sign of life on standard error, for steps that cannot report their progress."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_TERMINAL_INTERVAL_S, _PIPE_INTERVAL_S = 0.5, 3.0
CLEAR_LINE = "\r\x1b[K"


@contextmanager
def show_activity(label: str) -> Iterator[Callable[[str], None]]:
    """Show what is being done and for how long; the yielded function changes the label.

    A terminal gets one transient line. A pipe gets a line every few seconds, so a quick step none.
    """
    stream, began_s, done, labels = sys.stderr, time.monotonic(), threading.Event(), [label]
    is_terminal = stream.isatty()

    def repeat() -> None:
        while not done.wait(_TERMINAL_INTERVAL_S if is_terminal else _PIPE_INTERVAL_S):
            line = f"{labels[-1]} ... {time.monotonic() - began_s:.0f} s"
            stream.write(CLEAR_LINE + line if is_terminal else line + "\n")
            stream.flush()

    thread = threading.Thread(target=repeat, name="activity", daemon=True)
    thread.start()
    try:
        yield labels.append
    finally:
        done.set()
        thread.join()
        if is_terminal:
            stream.write(CLEAR_LINE)
            stream.flush()
