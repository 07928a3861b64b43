"""One call of a run's tokenizer, in a child process with limits on memory, CPU time and output.

A tokenizer.json is a program too: a few chained `Replace` rules turn a word into gigabytes. A
trainer runs the founder's without its operator asking for it, so the kernel bounds that process.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from psyche_p2p.child import limit_memory, module_command
from psyche_p2p.errors import DataError

_CPU_S = 10.0
_FIXED_BYTES, _GROWTH, _MAX_BYTES = 128 << 20, 16, 1 << 30
_OUTPUT_BYTES = 1 << 18


def count_sandbox_bytes(source_bytes: int) -> int:
    """Return the memory that a tokenizer of this size may take for a moment."""
    return min(_FIXED_BYTES + _GROWTH * source_bytes, _MAX_BYTES)


def encode_safely(source: bytes, text: str) -> list[int]:
    """Tokenize a text with a tokenizer.json; raise DataError if that fails or exceeds a limit."""
    return list(_call(source, {"encode": text}))


def decode_safely(source: bytes, sequences: Sequence[Sequence[int]]) -> list[str]:
    """Decode sequences with a tokenizer.json; raise DataError if that fails or exceeds a limit."""
    return list(_call(source, {"decode": sequences}))


def _call(source: bytes, request: dict[str, Any]) -> Any:
    done = subprocess.run(
        module_command(__name__),
        input=json.dumps(request | {"size_bytes": len(source)}).encode() + b"\n" + source,
        capture_output=True,
        env=os.environ | {"TOKENIZERS_PARALLELISM": "false"},
        check=False,
    )
    if done.returncode:
        raise DataError("the run's tokenizer is invalid, or takes too much memory or time")
    return json.loads(done.stdout)


def _serve() -> None:
    from tokenizers import Tokenizer

    request = json.loads(sys.stdin.buffer.readline())
    limit_memory(count_sandbox_bytes(request["size_bytes"]))
    signal.setitimer(signal.ITIMER_PROF, _CPU_S)  # unhandled, so it ends a loop in Rust as well
    tokenizer = Tokenizer.from_buffer(sys.stdin.buffer.read())
    tokenizer.no_truncation()
    tokenizer.no_padding()
    if "encode" in request:
        reply = json.dumps(tokenizer.encode(request["encode"]).ids)
    else:
        reply = json.dumps([tokenizer.decode(ids) for ids in request["decode"]])
    if len(reply) > _OUTPUT_BYTES:
        sys.exit("too much output")
    sys.stdout.write(reply)


if __name__ == "__main__":
    _serve()
