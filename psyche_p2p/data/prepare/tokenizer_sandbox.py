"""A run's tokenizer in a child process with limits on memory, CPU time and output.

A tokenizer.json is in effect a program: a few chained `Replace` rules turn a word into gigabytes. A
trainer runs the tokenizer of the run's founder without its operator asking for that, so the kernel
bounds the process that runs it.
"""

import json
import os
import signal
import sys
from collections.abc import Sequence
from typing import Any

from psyche_p2p.common.child import limit_memory
from psyche_p2p.common.errors import DataError
from psyche_p2p.common.sandbox import Worker, WorkerEnded, serve

_CPU_S = 10.0
_FIXED_BYTES = 128 << 20
_GROWTH = 16
"""The bytes of memory allowed, on top of `_FIXED_BYTES`, per byte of the tokenizer.json."""
_MAX_BYTES = 1 << 30
_OUTPUT_BYTES = 1 << 16
_OUTPUT_GROWTH = 128
"""The bytes of a reply allowed, on top of `_OUTPUT_BYTES`, per byte of its request."""


def count_sandbox_bytes(source_bytes: int) -> int:
    """Return the child's memory limit in bytes, for a tokenizer.json of `source_bytes`."""
    return min(_FIXED_BYTES + _GROWTH * source_bytes, _MAX_BYTES)


class SafeTokenizer:
    """A tokenizer.json in a child process. A failed or excessive call raises DataError."""

    def __init__(self, source: bytes) -> None:
        # The child learns the size first, to limit its memory before it reads the tokenizer.
        self._worker = Worker(__name__, f"{len(source)}\n".encode() + source)

    def encode(self, text: str, *, add_special_tokens: bool = True) -> list[int]:
        return self._call({"encode": text, "special": add_special_tokens})

    def decode(self, sequences: Sequence[Sequence[int]]) -> list[str]:
        """Return the texts, without special tokens."""
        return self._call({"decode": sequences})

    def _call(self, request: dict[str, Any]) -> list[Any]:
        try:
            return list(self._worker.call(request))
        except WorkerEnded as error:
            cause = "the run's tokenizer is invalid, or takes too much memory or time"
            raise DataError(cause) from error


def _serve() -> None:
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    from tokenizers import Tokenizer

    size_bytes = int(sys.stdin.buffer.readline())
    limit_memory(count_sandbox_bytes(size_bytes))
    # SIGPROF has no handler, so it kills the process even inside a loop in Rust.
    signal.setitimer(signal.ITIMER_PROF, _CPU_S)
    tokenizer = Tokenizer.from_buffer(sys.stdin.buffer.read(size_bytes))
    tokenizer.no_truncation()
    tokenizer.no_padding()

    def respond(request: dict[str, Any]) -> Any:
        signal.setitimer(signal.ITIMER_PROF, _CPU_S)
        reply: list[int] | list[str]
        if "encode" in request:
            reply = tokenizer.encode(request["encode"], add_special_tokens=request["special"]).ids
        else:
            reply = [tokenizer.decode(ids) for ids in request["decode"]]
        if len(json.dumps(reply)) > _OUTPUT_BYTES + _OUTPUT_GROWTH * len(json.dumps(request)):
            sys.exit("too much output")
        return reply

    serve(respond)


if __name__ == "__main__":
    _serve()
