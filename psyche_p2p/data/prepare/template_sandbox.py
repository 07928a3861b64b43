"""Rendering of chat templates in a child process with limits on memory, CPU time and output.

A chat template is a Jinja program from a model's publisher or a run's founder. Jinja's sandbox
keeps it away from Python's internals but not from `'a' * 10**10` or an endless loop, and there are
too many such operators to bound each. So the kernel bounds the process that runs them.

Requests and replies are JSON lines on the child's standard input and output.
"""

from __future__ import annotations

import atexit
import json
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

from psyche_p2p.child import limit_memory, module_command

_CPU_S = 2.0
_MEMORY_BYTES = 64 << 20
_OUTPUT_CHARACTERS = 1 << 16
_GROWTH = 32
"""A long chat gets this many further bytes of memory and of output for each of its own bytes."""
_REASON_CHARACTERS = 200


class TemplateFailed(Exception):
    """A template raised an error or exceeded a limit."""


def render_template(
    template: str, messages: Sequence[Mapping[str, Any]], variables: Mapping[str, Any]
) -> str:
    """Render a chat as `transformers` would, within the limits.

    Raises:
        TemplateFailed: The template raised an error or exceeded a limit.
    """
    request = {"template": template, "messages": messages, "variables": variables}
    reply = _shared_worker().call(json.dumps(request).encode())
    if "error" in reply:
        raise TemplateFailed(reply["error"])
    return str(reply["text"])


class _Worker:
    """The child process, started on first use and again after a limit has ended it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None

    def call(self, request: bytes) -> dict[str, str]:
        with self._lock:
            self._process = process = self._process or subprocess.Popen(
                module_command(__name__),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
            )
            assert process.stdin is not None
            assert process.stdout is not None
            line = b""
            try:
                with suppress(BrokenPipeError):
                    process.stdin.write(request + b"\n")
                    process.stdin.flush()
                    line = process.stdout.readline()
            finally:
                if not line.endswith(b"\n"):  # also after Ctrl-C, or its reply would come later
                    self.stop()
            if line.endswith(b"\n"):
                return dict(json.loads(line))
            if process.returncode == -signal.SIGPROF:
                return {"error": f"it takes more than {_CPU_S:g} s"}
            return {"error": f"its process ended with code {process.returncode}"}

    def stop(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.communicate()


@cache
def _shared_worker() -> _Worker:
    """Return the one worker of this process: importing transformers takes a child two seconds."""
    worker = _Worker()
    atexit.register(worker.stop)
    return worker


def _serve() -> None:
    from transformers.utils.chat_template_utils import render_jinja_template

    render: Any = render_jinja_template
    render([[]], chat_template="")  # its imports do not count against a template's limits
    unlimited = resource.getrlimit(resource.RLIMIT_AS)
    for line in sys.stdin.buffer:
        request = json.loads(line)
        extra = _GROWTH * len(json.dumps(request["messages"]))
        limit_memory(_MEMORY_BYTES + extra)
        signal.setitimer(signal.ITIMER_PROF, _CPU_S)  # unhandled, so it ends a loop in C as well
        try:
            (text,), _ = render(
                [request["messages"]], chat_template=request["template"], **request["variables"]
            )
            reply = {"text": text}
            if len(text) > _OUTPUT_CHARACTERS + extra:
                reply = {"error": f"it writes more than {_OUTPUT_CHARACTERS + extra} characters"}
        except MemoryError:
            reply = {"error": f"it takes more than {(_MEMORY_BYTES + extra) >> 20} MiB of memory"}
        except Exception as error:  # noqa: BLE001 - a template can raise anything
            reply = {"error": str(error)[:_REASON_CHARACTERS].strip() or type(error).__name__}
        signal.setitimer(signal.ITIMER_PROF, 0)
        resource.setrlimit(resource.RLIMIT_AS, unlimited)
        sys.stdout.write(json.dumps(reply) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    _serve()
