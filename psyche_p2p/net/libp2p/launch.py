"""Launcher that execs a program with a parent-death signal (PR_SET_PDEATHSIG).

Usage: `launch.py PARENT PROGRAM [ARGUMENT ...]`, in its own interpreter. A `preexec_fn` could do
the same, but running Python in the fork of a threaded process (gRPC, torch) can deadlock.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def with_parent_death_signal(command: list[str]) -> list[str]:
    """Wrap a command so that the kernel kills it when the calling process exits."""
    return [sys.executable, "-I", "-S", __file__, str(os.getpid()), *command]


def main(parent: int, command: list[str]) -> None:
    prctl = getattr(ctypes.CDLL(None), "prctl", None)
    if prctl is not None:  # only Linux has it
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # it died before the request took effect
            sys.exit(1)
    os.execv(command[0], command)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
