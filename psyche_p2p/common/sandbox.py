"""A child process for code that may loop, hang or exhaust memory.

Requests and replies are JSON lines on the child's standard input and output. This module enforces
no limits: the module that the child runs must set its own.
"""

import json
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from psyche_p2p.common.child import module_command


class WorkerEnded(Exception):
    """The child process ended without a reply."""

    def __init__(self, returncode: int) -> None:
        super().__init__(f"its process ended with code {returncode}")
        self.returncode = returncode


class Worker:
    """A child process that runs a module, started on first use and again whenever it has ended.

    Each new process receives the bytes `greeting` before its first request. The process is killed
    when this object is garbage-collected.
    """

    def __init__(self, module: str, greeting: bytes = b"") -> None:
        self._command = module_command(module)
        self._greeting = greeting
        self._lock = threading.Lock()
        self._running: list[subprocess.Popen[bytes]] = []
        """At most one process. The finalizer shares this list, since it must not hold `self`."""
        weakref.finalize(self, _stop, self._running)

    def call(self, request: Any) -> Any:
        """Return the reply to a request, or raise WorkerEnded."""
        with self._lock:
            data = json.dumps(request).encode() + b"\n"
            if not self._running:
                started = subprocess.Popen(
                    self._command,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.DEVNULL,
                )
                self._running.append(started)
                data = self._greeting + data
            (process,) = self._running
            assert process.stdin is not None
            assert process.stdout is not None
            line = b""
            try:
                with suppress(BrokenPipeError):
                    process.stdin.write(data)
                    process.stdin.flush()
                    line = process.stdout.readline()
            finally:
                # Also after Ctrl-C: the next call would otherwise read the reply to this one.
                if not line.endswith(b"\n"):
                    _stop(self._running)
            if not line.endswith(b"\n"):
                raise WorkerEnded(process.returncode)
            return json.loads(line)


def _stop(running: list[subprocess.Popen[bytes]]) -> None:
    while running:
        process = running.pop()
        process.kill()
        process.communicate()


def serve(respond: Callable[[Any], Any]) -> None:
    """In the child: answer requests until the parent is gone. What is printed is discarded."""
    # Replies use a copy of standard output, and standard output itself then leads to standard
    # error, so that a `print` in the served code cannot corrupt a reply.
    with os.fdopen(os.dup(1), "w") as replies:
        os.dup2(2, 1)
        for line in sys.stdin.buffer:
            replies.write(json.dumps(respond(json.loads(line))) + "\n")
            replies.flush()
