"""Launcher that execs a program with a parent-death signal (PR_SET_PDEATHSIG).

Usage: `launch.py PLATFORM PARENT PROGRAM [ARGUMENT ...]`, in its own interpreter. A `preexec_fn`
could do the same, but running Python in the fork of a threaded process (gRPC, torch) can deadlock.

Only Linux has that signal. On macOS a small process watches the parent, and sends it instead.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import time

_PR_SET_PDEATHSIG = 1
_WATCH_EVERY_S = 0.2


def with_parent_death_signal(command: list[str]) -> list[str]:
    """Wrap a command so that it is killed when the calling process exits."""
    return [sys.executable, "-I", "-S", __file__, sys.platform, str(os.getpid()), *command]


def main(platform: str, parent: int, command: list[str]) -> None:
    program = os.getpid()
    if platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    elif os.fork() == 0:  # the child watches, so that the program has the pid that its parent knows
        _watch(parent, program)
        return
    if os.getppid() != parent:  # it died before the request took effect
        sys.exit(1)
    os.execv(command[0], command)


def _watch(parent: int, program: int) -> None:
    """Kill the program once its parent is gone; return when the program has ended."""
    os.setsid()  # a terminal's Ctrl-C or hang-up must not end the watch
    os.closerange(0, 3)  # the parent reads the program's pipes to their end
    while os.getppid() == program:
        try:
            os.kill(parent, 0)
        except OSError:
            os.kill(program, signal.SIGKILL)
        time.sleep(_WATCH_EVERY_S)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3:])
