"""Conversion between dataclass fields and protobuf fields, driven by their type annotations.

Both directions are strict: an invalid value raises ValueError before it is sent, and received
values are checked for range and length.
"""

import math
import types
from collections.abc import Callable, Collection, Sized
from dataclasses import dataclass, fields
from enum import IntEnum
from functools import lru_cache
from typing import Any, NewType, Union, get_args, get_origin, get_type_hints

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from psyche_p2p.common import ids
from psyche_p2p.common.text import is_printable
from psyche_p2p.crypto import vrf
from psyche_p2p.crypto.hashing import DIGEST_BYTES
from psyche_p2p.crypto.identity import is_acceptable_key
from psyche_p2p.wire.messages import TensorEntry

MAX_UINT32 = 2**32 - 1
MAX_UINT63 = 2**63 - 1
MAX_TEXT_CHARACTERS = 1024
_FIXED_LENGTHS: dict[Any, int] = {
    ids.RunId: DIGEST_BYTES,
    ids.BlobHash: DIGEST_BYTES,
    ids.BlockHash: DIGEST_BYTES,
    ids.StateRoot: DIGEST_BYTES,
    ids.ParamRoot: DIGEST_BYTES,
    ids.SchemaHash: DIGEST_BYTES,
    ids.Signature: ids.SIGNATURE_BYTES,
    ids.SeedSignature: vrf.PROOF_BYTES,
}
_MAX_COUNTS: dict[Any, int] = {ids.ParamRoot: ids.MAX_TIER + 1}
"""The maximum length of a repeated field, by item type. Other lists are bounded by size alone."""
_MAX_REMEMBERED_BYTES = 128 << 10
"""The largest message whose list of tensors is remembered, which bounds the memory for that."""


@dataclass(frozen=True, slots=True)
class Converter:
    """A pair of functions to and from protobuf values; both raise ValueError if invalid."""

    to_proto: Callable[[Any], Any]
    from_proto: Callable[[Any], Any]


class MessageConverter:
    """Converts between a dataclass and the protobuf message with the same fields."""

    def __init__(self, message_type: type[Any], descriptor: Descriptor) -> None:
        self._message_type = message_type
        self._proto_class: type[Message] = GetMessageClass(descriptor)
        hints = get_type_hints(message_type)
        names = [field.name for field in fields(message_type)]
        described = list(descriptor.fields_by_name)
        if names != described:
            raise TypeError(f"{message_type.__name__} has {names}, its .proto has {described}")
        self._fields = [
            _make_field(name, hints[name], descriptor.fields_by_name[name]) for name in names
        ]

    def to_proto(self, message: Any) -> Message:
        return self._proto_class(**self.to_values(message))

    def to_values(self, message: Any) -> dict[str, Any]:
        """Return the protobuf constructor's kwargs, which is faster than setting each field."""
        values = {}
        for field in self._fields:
            value = getattr(message, field.name)
            if value is not None:
                values[field.name] = field.to_value(value)
            elif not field.is_optional:
                raise ValueError(f"{field.name} is missing")
        return values

    def from_proto(self, proto: Message) -> Any:
        return self._message_type(*[field.read(proto) for field in self._fields])

    def parse(self, data: bytes) -> Message:
        """Parse bytes into the protobuf message. Raises DecodeError if they are malformed."""
        return self._proto_class.FromString(data)


class _Field:
    """The converter of one required, optional or repeated field."""

    def __init__(self, name: str, hint: Any, descriptor: FieldDescriptor) -> None:
        self.name = name
        item, self._is_repeated, self.is_optional = _unwrap(hint)
        self._max_count = _MAX_COUNTS.get(item)
        is_message = descriptor.message_type is not None
        # A scalar that is absent reads as its default, which is how the canonical form writes it.
        self._needs_presence = self.is_optional or (is_message and not self._is_repeated)
        if descriptor.message_type is not None:
            nested = MessageConverter(item, descriptor.message_type)
            self._converter = Converter(nested.to_values, nested.from_proto)
        else:
            self._converter = _scalar_converter(item, descriptor)

    def to_value(self, value: Any) -> Any:
        """Convert a present value to its protobuf form."""
        try:
            if not self._is_repeated:
                return self._converter.to_proto(value)
            self._require_few(value)
            return list(map(self._converter.to_proto, value))
        except (ValueError, TypeError) as error:
            raise ValueError(f"{self.name}: {error}") from error

    def read(self, proto: Message) -> Any:
        if self._needs_presence and not proto.HasField(self.name):
            if self.is_optional:
                return None
            raise ValueError(f"{self.name} is missing")
        value = getattr(proto, self.name)
        try:
            if not self._is_repeated:
                return self._converter.from_proto(value)
            self._require_few(value)
            return tuple(map(self._converter.from_proto, value))
        except ValueError as error:
            raise ValueError(f"{self.name}: {error}") from error

    def _require_few(self, values: Sized) -> None:
        if self._max_count is not None and len(values) > self._max_count:
            raise ValueError(f"needs at most {self._max_count} values")


@dataclass(frozen=True, slots=True)
class _TensorList:
    """A valid list of tensors in its three forms."""

    parsed: Any
    entries: tuple[TensorEntry, ...]
    values: list[dict[str, Any]]
    """Made from `entries` and not from `parsed`, so that they encode canonically."""


class _TensorsField(_Field):
    """A list of tensors, which is converted only if it differs from the last one read.

    All updates of a model list the same hundreds of tensors, which are most of a header's cost.
    """

    def __init__(self, name: str, hint: Any, descriptor: FieldDescriptor) -> None:
        super().__init__(name, hint, descriptor)
        self._last: _TensorList | None = None

    def to_value(self, value: Any) -> Any:
        last = self._last  # another thread may replace it
        if last is not None and value == last.entries:
            return last.values
        return super().to_value(value)

    def read(self, proto: Message) -> Any:
        parsed = getattr(proto, self.name)
        last = self._last
        if last is not None and parsed == last.parsed:
            return last.entries
        entries = super().read(proto)
        # The headers of pieces and sums, which come between those of updates, list none.
        if entries and proto.ByteSize() <= _MAX_REMEMBERED_BYTES:
            self._last = _TensorList(parsed, entries, super().to_value(entries))
        return entries


def _make_field(name: str, hint: Any, descriptor: FieldDescriptor) -> _Field:
    kind = _TensorsField if hint == tuple[TensorEntry, ...] else _Field
    return kind(name, hint, descriptor)


def _unwrap(hint: Any) -> tuple[Any, bool, bool]:
    """Split a field's annotation into (item type, is repeated, is optional)."""
    if get_origin(hint) in (tuple, Collection):
        return get_args(hint)[0], True, False
    if get_origin(hint) in (Union, types.UnionType):
        (item,) = (argument for argument in get_args(hint) if argument is not type(None))
        return item, False, True
    return hint, False, False


def _scalar_converter(hint: Any, descriptor: FieldDescriptor) -> Converter:
    if hint is ids.PeerId:
        return Converter(ids.public_key_from_peer_id, _peer_id)
    if hint in _FIXED_LENGTHS:
        return _both(_fixed_length(_FIXED_LENGTHS[hint]))
    if isinstance(hint, type) and issubclass(hint, IntEnum):
        return Converter(lambda value: int(hint(value)), hint)
    base = hint.__supertype__ if isinstance(hint, NewType) else hint
    if base is int:
        is_small = descriptor.type == FieldDescriptor.TYPE_UINT32
        return _both(_unsigned(MAX_UINT32 if is_small else MAX_UINT63))
    if base in _PLAIN:
        return _both(_PLAIN[base])
    raise TypeError(f"no wire encoding for {hint!r}")


def _both(check: Callable[[Any], Any]) -> Converter:
    return Converter(check, check)


@lru_cache(maxsize=4096)
def _peer_id(key: bytes) -> ids.PeerId:
    if not is_acceptable_key(key):
        raise ValueError("not a peer's public key")
    return ids.peer_id_from_public_key(ids.PublicKey(key))


def _fixed_length(length: int) -> Callable[[Any], bytes]:
    def check(value: Any) -> bytes:
        if not isinstance(value, bytes) or len(value) != length:
            raise ValueError(f"needs {length} bytes")
        return value

    return check


def _unsigned(maximum: int) -> Callable[[Any], int]:
    def check(value: Any) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= maximum:
            raise ValueError(f"needs an integer from 0 to {maximum}")
        return value

    return check


def _check_bool(value: Any) -> bool:
    if not isinstance(value, bool):
        raise ValueError("needs a boolean")
    return value


def _check_bytes(value: Any) -> bytes:
    if not isinstance(value, bytes):
        raise ValueError("needs bytes")
    return value


def _check_float(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not math.isfinite(value):
        raise ValueError("needs a finite number")
    return value + 0.0  # turns -0.0 into 0.0, so that zero has one encoding


def _check_text(value: Any) -> str:
    if not isinstance(value, str) or len(value) > MAX_TEXT_CHARACTERS or not is_printable(value):
        raise ValueError(f"needs printable text of at most {MAX_TEXT_CHARACTERS} characters")
    return value


_PLAIN: dict[Any, Callable[[Any], Any]] = {
    bool: _check_bool,
    bytes: _check_bytes,
    float: _check_float,
    str: _check_text,
}
