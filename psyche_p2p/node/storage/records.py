"""Small dataclasses in a home, as JSON files that only their user can read."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

from pydantic import ConfigDict, TypeAdapter, ValidationError

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import make_folder, storage_error, write_atomically

_JSON = ConfigDict(ser_json_bytes="hex", val_json_bytes="hex", ser_json_inf_nan="constants")
_adapters: dict[Any, TypeAdapter[Any]] = {}


def write_record(path: Path, record: object, omitted: Collection[str] = ()) -> None:
    """Write a dataclass without the `omitted` fields, which need defaults; make the directory."""
    make_folder(path.parent, mode=0o700)
    text = _adapt(type(record)).dump_json(record, indent=2, exclude=set(omitted))
    write_atomically(path, text + b"\n", mode=0o600)


def read_record[RecordT](kind: type[RecordT], path: Path) -> RecordT | None:
    """Read a dataclass; None if there is no such file, and StorageError if it is damaged."""
    try:
        text = path.read_bytes()
        record: RecordT | None = _adapt(kind).validate_json(text)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    except ValidationError as error:
        raise StorageError(f"{str(path)!r} is damaged", "delete it") from error
    return record


def _adapt(kind: Any) -> TypeAdapter[Any]:
    if kind not in _adapters:
        _adapters[kind] = TypeAdapter(kind | None, config=_JSON)  # a bare dataclass takes no config
    return _adapters[kind]
