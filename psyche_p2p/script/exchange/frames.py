"""Typed messages on a blocking socket.

    frame = size of head (4 bytes) | size of body (4 bytes) | head (JSON) | body (safetensors)

A message is a dataclass, and the receiver checks every field against its annotation. A field of
type `Any` holds numbers, strings and tensors in lists, tuples and dicts. Nothing is unpickled.
"""

from __future__ import annotations

import json
import socket
import struct
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import cache
from types import UnionType
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

import safetensors.torch
import torch
from torch import Tensor

from psyche_p2p.common.errors import LocalError, WireCode, WireError

MAX_HEAD_BYTES = 1 << 24
MAX_BODY_BYTES = 1 << 30
_SIZES = struct.Struct(">II")
_SOCKET_BUFFER_BYTES = 1 << 22
M = TypeVar("M")


class Unsendable(LocalError):
    """A value that no frame can carry."""


def require(condition: object, cause: str) -> None:
    """Reject a received message unless a condition holds."""
    if not condition:
        raise WireError(WireCode.MALFORMED, cause)


def encode(message: object) -> bytes:
    """Return a message's frame. Raises Unsendable."""
    tensors: dict[str, Tensor] = {}
    head = json.dumps([type(message).__name__, _flatten(message, tensors)]).encode()
    try:
        body = safetensors.torch.save(tensors) if tensors else b""
    except (KeyError, ValueError, safetensors.SafetensorError) as error:
        raise Unsendable(f"safetensors cannot store a tensor ({error})") from error
    if len(head) > MAX_HEAD_BYTES or len(body) > MAX_BODY_BYTES:
        raise Unsendable(f"{len(head) + len(body):,} bytes are too many for one message")
    return b"".join((_SIZES.pack(len(head), len(body)), head, body))


def _flatten(value: Any, tensors: dict[str, Tensor]) -> Any:
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, Tensor):
        if value.requires_grad or value.layout != torch.strided or value.is_nested:
            raise Unsendable("a tensor that is sparse, nested or requires grad cannot be sent")
        key = str(len(tensors))
        # safetensors refuses tensors that share memory, as labels and input ids often do.
        tensors[key] = value.to("cpu", copy=True).contiguous()
        return {"tensor": key}
    if isinstance(value, list):
        return [_flatten(item, tensors) for item in value]
    if isinstance(value, tuple):
        return {"tuple": _flatten(list(value), tensors)}
    if is_dataclass(value) and type(value).__module__.startswith("psyche_p2p."):
        value = {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, Mapping) and all(isinstance(key, str) for key in value):
        return {"dict": {key: _flatten(item, tensors) for key, item in value.items()}}
    raise Unsendable(f"a value of type {type(value).__name__} cannot be sent")


def _decode(head: bytes, body: bytes, kinds: tuple[type, ...]) -> Any:
    try:
        tensors = safetensors.torch.load(body) if body else {}
        name, content = json.loads(head)
        expected = {kind.__name__: kind for kind in kinds}
        require(name in expected, f"expected one of {', '.join(expected)}")
        return _validate(_unflatten(content, tensors), expected[name])
    except (
        ArithmeticError,
        KeyError,
        RuntimeError,
        TypeError,
        ValueError,
        safetensors.SafetensorError,
    ) as error:
        raise WireError(WireCode.MALFORMED, f"an unreadable frame ({error!r:.100})") from error


def _unflatten(value: Any, tensors: dict[str, Tensor]) -> Any:
    match value:
        case {"tensor": str(key)}:
            return tensors.pop(key)  # once, or a small frame could stand for gigabytes
        case {"tuple": list(items)}:
            return tuple(_unflatten(items, tensors))
        case {"dict": dict(items)}:
            return {key: _unflatten(item, tensors) for key, item in items.items()}
        case list():
            return [_unflatten(item, tensors) for item in value]
    require(not isinstance(value, dict), "a value of an unknown kind")
    return value


@cache
def _read_annotations(kind: Any) -> dict[str, Any]:
    return get_type_hints(kind)


def _validate(value: Any, kind: Any) -> Any:
    """Return a value as the annotated type, of which a union must be `X | None`."""
    origin = get_origin(kind)
    if kind is Any:
        return value
    if origin is UnionType:
        return None if value is None else _validate(value, get_args(kind)[0])
    if isinstance(kind, type) and is_dataclass(kind):
        annotations = _read_annotations(kind)
        require(type(value) is dict and value.keys() == annotations.keys(), "wrong fields")
        return kind(**{name: _validate(value[name], each) for name, each in annotations.items()})
    if kind is float and type(value) is int:
        return float(value)
    require(type(value) is (origin or kind), f"a {type(value).__name__} in place of {kind}")
    if origin is list:
        return [_validate(item, get_args(kind)[0]) for item in value]
    if origin is dict:
        return {key: _validate(item, get_args(kind)[1]) for key, item in value.items()}
    require(kind is not int or 0 <= value < 1 << 63, "an integer is out of range")
    return value


class Channel:
    """One end of a connection. Its methods raise OSError once the connection is broken."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self.active_s = time.monotonic()
        """When the last frame was sent or received."""
        with suppress(OSError):  # with room for a frame, the next is encoded while it travels
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)

    def send(self, message: object) -> None:
        """Send a message, or a frame that `encode` has returned."""
        self._socket.sendall(message if isinstance(message, bytes) else encode(message))
        self.active_s = time.monotonic()

    def receive(self, kind: type[M]) -> M:
        """Wait for the next message. Raises WireError unless it is a valid one of this kind."""
        message: M = self.receive_any(kind)
        return message

    def receive_any(self, *kinds: type) -> Any:
        head_size, body_size = _SIZES.unpack(self._read(_SIZES.size))
        if head_size > MAX_HEAD_BYTES or body_size > MAX_BODY_BYTES:
            raise WireError(WireCode.TOO_LARGE, f"a frame of {head_size + body_size:,} bytes")
        message = _decode(self._read(head_size), self._read(body_size), kinds)
        self.active_s = time.monotonic()
        return message

    def _read(self, size: int) -> bytes:
        pieces = []
        while size:
            # With MSG_WAITALL, a frame does not compete for the GIL packet by packet.
            piece = self._socket.recv(min(size, _SOCKET_BUFFER_BYTES), socket.MSG_WAITALL)
            if not piece:
                raise ConnectionResetError("the connection was closed")
            pieces.append(piece)
            size -= len(piece)
        return b"".join(pieces)

    def interrupt(self) -> None:
        """Break the connection, which wakes any thread that waits on it."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.interrupt()  # a forked DataLoader process may hold the socket too
        self._socket.close()
