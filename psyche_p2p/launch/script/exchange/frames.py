"""Typed messages on a blocking socket.

    frame = size of head (4 bytes) | size of body (4 bytes) | head (JSON) | body (tensors' bytes)

A message is a dataclass, and the receiver checks every field against its annotation. A field of
type `Any` holds numbers, strings and tensors in lists, tuples and dicts. Nothing is unpickled.
The body is not safetensors, whose copies would take a quarter of an exchange's CPU time.
"""

from __future__ import annotations

import json
import math
import selectors
import socket
import struct
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import cache
from types import UnionType
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

import torch
from torch import Tensor

from psyche_p2p.common.errors import LocalError, WireCode, WireError

MAX_HEAD_BYTES = 1 << 24
MAX_BODY_BYTES = 1 << 30
_SIZES = struct.Struct(">II")
_SOCKET_BUFFER_BYTES = 1 << 22
_ALIGNMENT = 16
_MAX_DIMENSIONS = 16
_DTYPES = {
    str(dtype): dtype
    for dtype in (
        *(torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64),
        *(torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64),
    )
}
M = TypeVar("M")


class Unsendable(LocalError):
    """A value that no frame can carry."""


def require(condition: object, cause: str) -> None:
    """Reject a received message unless a condition holds."""
    if not condition:
        raise WireError(WireCode.MALFORMED, cause)


def encode(message: object) -> bytes:
    """Return a message's frame. Raises Unsendable."""
    body: list[Any] = []
    head = json.dumps([type(message).__name__, _flatten(message, body)]).encode()
    size = sum(map(len, body))
    if len(head) > MAX_HEAD_BYTES or size > MAX_BODY_BYTES:
        raise Unsendable(f"{len(head) + size:,} bytes are too many for one message")
    return b"".join((_SIZES.pack(len(head), size), head, *body))


def view_bytes(tensor: Tensor) -> Tensor:
    """Return a tensor's bytes in row-major order, without a copy where that is possible."""
    flat = tensor.detach().reshape(-1)
    if flat.stride() != (1,):
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8)


def _flatten(value: Any, body: list[Any]) -> Any:
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, Tensor):
        if value.requires_grad or value.layout != torch.strided or value.is_nested:
            raise Unsendable("a tensor that is sparse, nested or requires grad cannot be sent")
        if str(value.dtype) not in _DTYPES:
            raise Unsendable(f"a tensor of {value.dtype} cannot be sent")
        data = view_bytes(value.cpu()).numpy()
        body += (data, bytes(-len(data) % _ALIGNMENT))
        return {"tensor": [str(value.dtype), *value.shape]}
    if isinstance(value, list):
        return [_flatten(item, body) for item in value]
    if isinstance(value, tuple):
        return {"tuple": _flatten(list(value), body)}
    if is_dataclass(value) and type(value).__module__.startswith("psyche_p2p."):
        value = {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, Mapping) and all(isinstance(key, str) for key in value):
        return {"dict": {key: _flatten(item, body) for key, item in value.items()}}
    raise Unsendable(f"a value of type {type(value).__name__} cannot be sent")


class _Body:
    """Hands out a frame's tensors in the order in which its head names them."""

    def __init__(self, data: bytearray) -> None:
        self.rest = memoryview(data)

    def take(self, dtype: torch.dtype, shape: list[int]) -> Tensor:
        size = math.prod(shape) * dtype.itemsize
        require(size <= len(self.rest), "a tensor is larger than its frame")
        if not size:
            return torch.empty(shape, dtype=dtype, device="cpu")
        tensor = torch.frombuffer(self.rest[:size], dtype=dtype).view(shape)
        self.rest = self.rest[size + -size % _ALIGNMENT :]
        return tensor


def _decode(head: bytearray, data: bytearray, kinds: tuple[type, ...]) -> Any:
    expected = {kind.__name__: kind for kind in kinds}
    body = _Body(data)
    try:
        name, content = json.loads(head)
        require(name in expected, f"expected one of {', '.join(expected)}")
        message = _validate(_unflatten(content, body), expected[name])
    except (ArithmeticError, KeyError, RuntimeError, TypeError, ValueError) as error:
        raise WireError(WireCode.MALFORMED, f"an unreadable frame ({error!r:.100})") from error
    require(not body.rest, "a frame is larger than its tensors")
    return message


def _unflatten(value: Any, body: _Body) -> Any:
    match value:
        case {"tensor": [str(dtype), *shape]} if len(shape) <= _MAX_DIMENSIONS:
            return body.take(_DTYPES[dtype], _validate(shape, list[int]))
        case {"tuple": list(items)}:
            return tuple(_unflatten(items, body))
        case {"dict": dict(items)}:
            return {key: _unflatten(item, body) for key, item in items.items()}
        case list():
            return [_unflatten(item, body) for item in value]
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

    def is_readable(self, within_s: float) -> bool:
        """Return True once a frame begins to arrive, or the connection ends."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._socket, selectors.EVENT_READ)
            return bool(selector.select(within_s))

    def drain(self) -> None:
        """Discard all that arrives, until the connection ends."""
        while self._socket.recv(_SOCKET_BUFFER_BYTES):
            pass

    def _read(self, size: int) -> bytearray:
        data = bytearray()
        filled = 0
        while filled < size:
            if filled == len(data):  # grow with what arrives, and not with what is announced
                data += bytes(min(size - filled, _SOCKET_BUFFER_BYTES))
            # With MSG_WAITALL, a frame does not compete for the GIL packet by packet.
            count = self._socket.recv_into(memoryview(data)[filled:], 0, socket.MSG_WAITALL)
            if not count:
                raise ConnectionResetError("the connection was closed")
            filled += count
        return data

    def interrupt(self) -> None:
        """Break the connection, which wakes any thread that waits on it."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.interrupt()  # a forked DataLoader process may hold the socket too
        self._socket.close()
