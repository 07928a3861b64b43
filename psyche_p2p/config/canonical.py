"""The canonical encoding of a run configuration, whose hash is the run id.

It is one header line with the protocol version, followed by JSON without whitespace, with keys
sorted by code point and defaults included. Integers are decimal. A float is the object {"f64":
"..."} with its sixteen big-endian IEEE-754 hex digits, so the encoding does not depend on how a
language prints floats. Negative zero is encoded as zero.
"""

import json
import math
import re
import struct
from collections.abc import Iterator, Mapping
from typing import Any

from psyche_p2p.common.ids import RunId
from psyche_p2p.common.version import VERSION_PATTERN, require_protocol_version
from psyche_p2p.config.load import MAX_CONFIG_BYTES, check_run_config
from psyche_p2p.config.rules import InvalidConfigError, Problem
from psyche_p2p.config.schema import RunConfig
from psyche_p2p.crypto.hashing import hash_bytes

_TITLE = "psyche-p2p run config"
_HEADER = re.compile(rf"{_TITLE} ({VERSION_PATTERN})\n".encode())
_FLOAT_KEY = "f64"
_FLOAT_DIGITS = re.compile(r"[0-9a-f]{16}")


def canonical_bytes(config: RunConfig) -> bytes:
    """Encode a configuration in the canonical form that every peer hashes."""
    values = _to_canonical(config.model_dump())
    text = json.dumps(values, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    return f"{_TITLE} {config.run.protocol_version}\n{text}".encode()


def run_id(config: RunConfig) -> RunId:
    """Return the run id: the hash of the configuration's canonical bytes."""
    return RunId(hash_bytes(canonical_bytes(config)))


def list_differences(old: RunConfig, new: RunConfig) -> dict[str, tuple[Any, Any]]:
    """Return the old and the new value of every dotted key in which two configurations differ."""
    pairs = zip(_flatten(old.model_dump()), _flatten(new.model_dump()), strict=True)
    return {key: (before, after) for (key, before), (_, after) in pairs if before != after}


def _flatten(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in values.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def read_config_version(data: bytes) -> int | None:
    """Return the protocol version in the first line of a canonical configuration, if it has one."""
    header = _HEADER.match(data)
    return None if header is None else int(header[1])


def require_config_version(data: bytes, source: str) -> None:
    """Raise VersionError if the first line of a canonical configuration states another version."""
    if (version := read_config_version(data)) is not None:
        require_protocol_version(version, source)


def decode_run_config(data: bytes, source: str) -> RunConfig:
    """Decode and validate untrusted canonical bytes, rejecting any non-canonical encoding."""
    require_config_version(data, source)
    header = _HEADER.match(data)
    if header is None or len(data) > MAX_CONFIG_BYTES:
        raise _refused(source, "is not a canonical run configuration")
    try:
        values = _from_canonical(json.loads(data[header.end() :].decode()))
    except (ValueError, RecursionError) as error:
        raise _refused(source, "is not a canonical run configuration") from error
    if not isinstance(values, dict):
        raise _refused(source, "is not a canonical run configuration")
    config = check_run_config(values, source)
    # The run id is the hash of these bytes. A second spelling would give one run two ids.
    if canonical_bytes(config) != data:
        raise _refused(source, "does not have the canonical spelling")
    return config


def _refused(source: str, reason: str) -> InvalidConfigError:
    return InvalidConfigError(source, [Problem("", None, reason)])


def _to_canonical(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _to_canonical(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_to_canonical(item) for item in value]
    if isinstance(value, float):
        return {_FLOAT_KEY: struct.pack(">d", value + 0.0).hex()}  # the sum turns -0.0 into 0.0
    return value


def _from_canonical(value: Any) -> Any:
    if isinstance(value, dict):
        if value.keys() == {_FLOAT_KEY}:
            return _decode_float(value[_FLOAT_KEY])
        return {key: _from_canonical(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_from_canonical(item) for item in value]
    return value


def _decode_float(digits: Any) -> float:
    if not isinstance(digits, str) or not _FLOAT_DIGITS.fullmatch(digits):
        raise ValueError("a float has sixteen hexadecimal digits")
    (number,) = struct.unpack(">d", bytes.fromhex(digits))
    if math.isnan(number):
        raise ValueError("a float must be a number")
    return float(number)
