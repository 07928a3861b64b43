"""Shows on standard error that a step is still running, if it cannot report its progress."""

import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

_TICK_S = 0.5
_PIPE_INTERVAL_S = 3.0
CLEAR_LINE = "\r\x1b[K"


@dataclass(slots=True)
class _Silence:
    """The current period without output, which may span several consecutive steps."""

    began_s: float = -math.inf
    """The monotonic time at which the period began."""
    paused_s: float = -math.inf
    """The monotonic time at which the last step ended."""


_silence = _Silence()


@contextmanager
def show_activity(label: str) -> Iterator[Callable[[str], None]]:
    """Show what is being done and for how long; the yielded function changes the label.

    A terminal gets one transient line. A pipe gets a line every few seconds, counted across
    consecutive steps, so a quick command writes none.
    """
    stream = sys.stderr
    began_s = time.monotonic()
    done = threading.Event()
    labels = [label]
    is_terminal = stream.isatty()
    # Steps that follow each other closely share one period of silence, so that a pipe also gets a
    # line during many short steps.
    if began_s - _silence.paused_s > _PIPE_INTERVAL_S:
        _silence.began_s = began_s

    def repeat() -> None:
        while not done.wait(_TICK_S):
            now_s = time.monotonic()
            if is_terminal or now_s - _silence.began_s >= _PIPE_INTERVAL_S:
                line = f"{labels[-1]} ... {now_s - began_s:.0f} s"
                _silence.began_s = now_s
                stream.write(CLEAR_LINE + line if is_terminal else line + "\n")
                stream.flush()

    thread = threading.Thread(target=repeat, name="activity", daemon=True)
    thread.start()
    try:
        yield labels.append
    finally:
        done.set()
        thread.join()
        _silence.paused_s = time.monotonic()
        if is_terminal:
            stream.write(CLEAR_LINE)
            stream.flush()
