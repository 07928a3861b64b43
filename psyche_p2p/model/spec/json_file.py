"""Strict parsing of untrusted JSON: bounded size, one top-level object, no duplicate keys."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.files import open_regular_file, storage_error

_REMEDY = "fetch the checkpoint again"


def _refuse(constant: str) -> Any:
    raise ValueError(f"{constant} is not a number in JSON")


def read_json_object(
    path: Path, max_bytes: int, parse_constant: Callable[[str], Any] = _refuse
) -> dict[str, Any]:
    """Read the object in a JSON file of at most `max_bytes`."""
    try:
        with open_regular_file(path) as file:
            data = file.read(max_bytes + 1)
    except (OSError, ValueError) as error:
        raise storage_error("cannot read", path, error) from error
    if len(data) > max_bytes:
        raise ModelError(f"{str(path)!r} is larger than {max_bytes} bytes", _REMEDY)
    return parse_json_object(data, str(path), parse_constant)


def parse_json_object(
    data: bytes, source: str, parse_constant: Callable[[str], Any] = _refuse
) -> dict[str, Any]:
    """Parse a JSON object; `source` names the input in errors."""
    try:
        value = json.loads(data.decode(), object_pairs_hook=_unique, parse_constant=parse_constant)
    except (ValueError, RecursionError) as error:
        reason = "nested too deeply" if isinstance(error, RecursionError) else error
        raise ModelError(f"{source!r} is not JSON: {reason}", _REMEDY) from error
    if not isinstance(value, dict):
        raise ModelError(f"{source!r} does not hold a JSON object", _REMEDY)
    return value


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Refuse a repeated key, which two parsers might resolve differently."""
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise ValueError(f"the key {key!r} appears twice")
        values[key] = value
    return values
