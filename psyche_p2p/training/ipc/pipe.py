"""The typed pipe between the node and its trainer process, and their lifetimes.

A message is a line of JSON. Both ends are trusted, but the pipe is strict: a message of the wrong
type or shape is a bug, and should fail at its source. Nothing is ever unpickled.
"""

import ctypes
import json
import signal
import threading
from dataclasses import fields
from functools import lru_cache
from pathlib import Path
from types import GenericAlias
from typing import Any, BinaryIO, get_args

from pydantic import ConfigDict, TypeAdapter, ValidationError

from psyche_p2p.common.errors import LocalError
from psyche_p2p.training.ipc import messages

MAX_LINE_BYTES = 128 << 20  # an audit lists every round since its snapshot
_PR_SET_PDEATHSIG = 1  # <linux/prctl.h>
_TYPES = {
    kind.__name__: kind
    for kind in (
        *get_args(messages.TrainerCommand),
        *get_args(messages.TrainerEvent),
        *get_args(messages.RankMessage),
    )
}


class PipeError(LocalError):
    """An invalid message was sent or received."""


def encode_message(message: Any) -> bytes:
    """Encode a message as a line of JSON."""
    name = type(message).__name__
    if isinstance(message, type) or _TYPES.get(name) is not type(message):
        raise PipeError(f"{name} is not a message of the trainer's pipe")
    (values,) = _adapter(name).dump_python([message], warnings=False)  # the receiver validates
    try:
        line = json.dumps({"type": name, **values}, allow_nan=False, default=_as_text)
    except ValueError as error:
        raise PipeError(f"{name} holds a non-finite number") from error
    return line.encode() + b"\n"


def _as_text(value: bytes | Path) -> str:
    return str(value) if isinstance(value, Path) else value.hex()


def decode_message(line: bytes) -> Any:
    """Decode a line into a message; raise PipeError if it is not one."""
    try:
        values = json.loads(line)
        kind = values.pop("type")
        if values.keys() != {field.name for field in fields(_TYPES[kind])}:
            raise PipeError(f"not the fields of {kind}")
        # as JSON again, because only there a list may strictly become a tuple
        return _adapter(kind).validate_json(json.dumps([values], allow_nan=False), strict=True)[0]
    except (ValueError, KeyError, TypeError, AttributeError, ValidationError) as error:
        raise PipeError(f"not a message of the trainer's pipe: {line[:200]!r}") from error


class MessagePipe:
    """Blocking messages over two file objects: the trainer's end. Any thread may send."""

    def __init__(self, incoming: BinaryIO, outgoing: BinaryIO) -> None:
        self._incoming = incoming
        self._outgoing = outgoing
        self._lock = threading.Lock()

    def send(self, message: Any) -> None:
        """Send a message; raise BrokenPipeError if either end is closed."""
        line = encode_message(message)
        with self._lock:
            try:
                self._outgoing.write(line)
                self._outgoing.flush()
            except ValueError as error:  # the main thread closed it while this one was computing
                raise BrokenPipeError("the pipe is closed") from error

    def receive(self) -> Any | None:
        """The next message, or None once the other end is closed."""
        line = self._incoming.readline(MAX_LINE_BYTES)
        return decode_message(line) if line else None


def die_with_parent() -> None:
    """Have Linux kill this process when its parent dies; elsewhere the closed pipe ends it."""
    if (prctl := getattr(ctypes.CDLL(None), "prctl", None)) is not None:
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


@lru_cache(maxsize=64)
def _adapter(name: str) -> TypeAdapter[Any]:
    """Return the adapter for lists of a message: pydantic configures no bare dataclass."""
    listed: Any = GenericAlias(list, _TYPES[name])
    return TypeAdapter(listed, config=ConfigDict(val_json_bytes="hex"))
