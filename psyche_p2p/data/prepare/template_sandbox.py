"""Rendering of chat templates in a child process with limits on memory, CPU time and output.

A chat template is a Jinja program from a model's publisher or a run's founder. Jinja's sandbox
keeps it away from Python's internals but not from `'a' * 10**10` or an endless loop, and there are
too many such operators to bound each. So the kernel bounds the process that runs them.
"""

from __future__ import annotations

import json
import resource
import signal
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

from psyche_p2p.common.child import limit_memory
from psyche_p2p.common.sandbox import Worker, WorkerEnded, serve

_CPU_S = 2.0
_MEMORY_BYTES = 64 << 20
_OUTPUT_CHARACTERS = 1 << 16
_GROWTH = 32
"""The extra bytes of memory, and characters of output, allowed per byte of a chat's JSON."""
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
    try:
        reply = _shared_worker().call(request)
    except WorkerEnded as error:
        is_slow = error.returncode == -signal.SIGPROF
        raise TemplateFailed(f"it takes more than {_CPU_S:g} s" if is_slow else error) from error
    if "error" in reply:
        raise TemplateFailed(reply["error"])
    return str(reply["text"])


@cache
def _shared_worker() -> Worker:
    """Return the one worker of this process: importing transformers takes a child two seconds."""
    return Worker(__name__)


def _render(request: dict[str, Any]) -> dict[str, str]:
    """Answer one request in the child process.

    The limits depend on the size of the request, so they are set here and lifted afterwards.
    """
    from transformers.utils.chat_template_utils import render_jinja_template

    render: Any = render_jinja_template
    render([[]], chat_template="")  # its imports do not count against a template's limits
    unlimited = resource.getrlimit(resource.RLIMIT_AS)
    extra = _GROWTH * len(json.dumps(request["messages"]))
    limit_memory(_MEMORY_BYTES + extra)
    # SIGPROF has no handler, so it kills the process even inside a loop in C.
    signal.setitimer(signal.ITIMER_PROF, _CPU_S)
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
    return reply


if __name__ == "__main__":
    serve(_render)
