"""Reading untrusted safetensors files: a single one, or several and their index.

The safetensors library validates a file's layout (the tensors must fill it without gap or overlap)
and reads the tensors. This module adds the checks that the library lacks, and verifies an index
against its files. Files are read with `pread`, not mapped: a private mapping of a file larger than
host memory can fail, and a file truncated under a mapping ends the process with SIGBUS. Nothing is
ever unpickled. (https://github.com/huggingface/safetensors)
"""

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.files import storage_error, write_atomically
from psyche_p2p.model.spec.json_file import parse_json_object, read_json_object

SINGLE_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"
MAX_HEADER_BYTES = 16 << 20
_MAX_INDEX_BYTES = 16 << 20
_LENGTH_BYTES = 8
_MAX_DIMENSIONS = 8
_MAX_SIZE = 1 << 48
"""The exclusive limit on the length of any one dimension of a tensor."""
_REASON_CHARACTERS = 200
_REMEDY = "fetch the checkpoint again"
StoredDtype = Literal["float32", "float16", "bfloat16"]


@dataclass(frozen=True, slots=True)
class StoredType:
    """A supported dtype: its name in config.json, and its torch equivalent."""

    name: StoredDtype
    torch_type: torch.dtype


STORED_TYPES = {
    "F32": StoredType("float32", torch.float32),
    "F16": StoredType("float16", torch.float16),
    "BF16": StoredType("bfloat16", torch.bfloat16),
}

_BYTE_TYPES = dict.fromkeys(("BOOL", "U8", "I8"), StoredType("float32", torch.uint8))
"""Not for weights, but for quantized codes, and for the masks that older checkpoints store."""


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """A tensor in a validated file, which stays open while any of its tensors is referenced."""

    name: str
    path: Path
    type: StoredType
    shape: tuple[int, ...]
    file: Any = field(repr=False, compare=False)
    """The library's `safe_open` handle."""
    parts: tuple[StoredTensor, ...] = field(default=(), repr=False)
    """If set, this tensor is not stored as one: these hold its values, in order."""
    compute: Callable[[], Tensor] | None = field(default=None, repr=False, compare=False)
    """If set, the parts do not hold the values as they are, and this computes them."""

    def list_stored(self) -> list[StoredTensor]:
        """List the tensors in files that this one is made of."""
        return [each for part in self.parts for each in part.list_stored()] or [self]

    @property
    def can_be_mapped(self) -> bool:
        """True if the values can be used straight from their files."""
        return self.compute is None and all(part.can_be_mapped for part in self.parts)

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * self.type.torch_type.itemsize


def name_weights_file(number: int, count: int) -> str:
    """Return the Hugging Face name of weights file `number` (1-based) of `count`."""
    return SINGLE_FILE if count == 1 else f"model-{number:05}-of-{count:05}.safetensors"


def find_tensors(folder: Path) -> dict[str, StoredTensor]:
    """Return every tensor of a checkpoint by name; only headers are read."""
    index = folder / INDEX_FILE
    single = folder / SINGLE_FILE
    if index.exists():
        return _indexed_tensors(folder, index)
    if not single.exists():
        raise ModelError(
            f"{str(folder)!r} holds neither {SINGLE_FILE} nor {INDEX_FILE}",
            "give the directory of a Hugging Face checkpoint in safetensors format",
        )
    return read_header(single)


def encode_header(shapes: Mapping[str, tuple[int, ...]], dtype: StoredDtype) -> bytes:
    """Return the start of a file in which these tensors' values follow, in this order.

    The library writes only files whose tensors are all in memory.
    """
    code = next(code for code, stored in STORED_TYPES.items() if stored.name == dtype)
    entries: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    start = 0
    for name, shape in shapes.items():
        end = start + math.prod(shape) * STORED_TYPES[code].torch_type.itemsize
        entries[name] = {"dtype": code, "shape": shape, "data_offsets": (start, end)}
        start = end
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _LENGTH_BYTES)  # aligns the values
    return len(text).to_bytes(_LENGTH_BYTES, "little") + text


def write_index(folder: Path, names: Iterable[str]) -> None:
    """Write the index that maps each tensor in the files `names` to its file."""
    headers = [read_header(folder / name).values() for name in names]
    tensors = sorted(
        (tensor for header in headers for tensor in header), key=lambda tensor: tensor.name
    )
    index = {
        "metadata": {"total_size": sum(tensor.size_bytes for tensor in tensors)},
        "weight_map": {tensor.name: tensor.path.name for tensor in tensors},
    }
    write_atomically(folder / INDEX_FILE, json.dumps(index, indent=2).encode() + b"\n")


def read_header(path: Path) -> dict[str, StoredTensor]:
    """Open and validate a file, and return its tensors by name, in file order.

    Raises:
        ModelError: The file is malformed, or has a tensor of an unsupported dtype.
        StorageError: The file cannot be read.
    """
    with _translating_errors(path):
        _require_strict_header(path)
        file: Any = safe_open(path, "pt", backend="pread")
        return {name: _describe_tensor(path, file, name) for name in file.offset_keys()}


def read_tensor(tensor: StoredTensor, dimension: int | None = None, width: int = 0) -> Tensor:
    """Read a tensor, or its first `width` entries along `dimension`, into its own storage.

    Raises:
        ModelError: The tensor holds a NaN or an infinity.
    """
    if tensor.parts and tensor.compute is None:
        is_mixed = any(part.type != tensor.type or part.compute for part in tensor.parts)
        dtype = torch.float32 if is_mixed else tensor.type.torch_type
        whole = torch.empty(tensor.shape, dtype=dtype)
        for place, part in zip(whole.view(len(tensor.parts), -1), tensor.parts, strict=True):
            place.copy_(read_tensor(part).flatten())
        return whole
    with _translating_errors(tensor.path):
        value: Tensor = tensor.compute() if tensor.compute else tensor.file.get_tensor(tensor.name)
    if dimension is not None and width != tensor.shape[dimension]:
        value = value.narrow(dimension, 0, width).clone(memory_format=torch.contiguous_format)
    require_finite(tensor, value)
    return value


def locate_values(path: Path) -> dict[str, int]:
    """Return the offset of each tensor in a file that `read_header` has accepted."""
    with _translating_errors(path), path.open("rb") as file:
        size = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        entries = parse_json_object(file.read(min(size, MAX_HEADER_BYTES)), str(path))
    entries.pop("__metadata__", None)
    return {name: _LENGTH_BYTES + size + entries[name]["data_offsets"][0] for name in entries}


def require_finite(tensor: StoredTensor, value: Tensor) -> None:
    """Raise ModelError if the values of a stored tensor include a NaN or an infinity."""
    # A NaN or an infinity shows in the extremes, 100 times as fast as by testing every value.
    if value.numel() and not all(map(torch.isfinite, torch.aminmax(value))):
        raise ModelError(
            f"tensor {tensor.name!r} in {str(tensor.path)!r} holds "
            f"{int((~torch.isfinite(value)).sum())} values that are not finite numbers",
            "use an earlier checkpoint",
        )


def _indexed_tensors(folder: Path, index: Path) -> dict[str, StoredTensor]:
    values = read_json_object(index, _MAX_INDEX_BYTES)
    places = values.get("weight_map")
    if not isinstance(places, dict) or not places:
        raise ModelError(f"{str(index)!r} has no weight_map", _REMEDY)
    tensors: dict[str, StoredTensor] = {}
    for name in sorted({_require_file_name(index, place) for place in places.values()}):
        if not (folder / name).is_file():
            raise ModelError(f"{str(index)!r} names {name!r}, which does not exist", _REMEDY)
        for tensor in read_header(folder / name).values():
            if places.get(tensor.name) != name:
                raise ModelError(
                    f"{str(folder / name)!r} holds tensor {tensor.name[:200]!r}, "
                    f"which {INDEX_FILE} places in {str(places.get(tensor.name))[:200]!r}",
                    _REMEDY,
                )
            tensors[tensor.name] = tensor
    for tensor_name, place in places.items():
        if tensor_name not in tensors:
            raise ModelError(
                f"{str(index)!r} places tensor {tensor_name[:200]!r} in {place!r}, "
                "which does not hold it",
                _REMEDY,
            )
    _require_total(index, values, tensors)
    return tensors


def _require_file_name(index: Path, name: Any) -> str:
    if not isinstance(name, str) or Path(name).name != name or not name.endswith(".safetensors"):
        raise ModelError(
            f"{str(index)!r} names {str(name)[:200]!r}, which is not a weights file", _REMEDY
        )
    return name


def _require_total(index: Path, values: dict[str, Any], tensors: dict[str, StoredTensor]) -> None:
    metadata = values.get("metadata")
    claimed = metadata.get("total_size") if isinstance(metadata, dict) else None
    total = sum(tensor.size_bytes for tensor in tensors.values())
    if claimed is not None and claimed != total:
        raise ModelError(
            f"{str(index)!r} claims {str(claimed)[:40]} bytes of tensors, the files hold {total}",
            _REMEDY,
        )


def _require_strict_header(path: Path) -> None:
    """Refuse files that the safetensors library would accept, or would block on.

    It would block on a FIFO. It would accept a header of up to 100 MB, duplicate keys, and entries
    with unknown fields.
    """
    if path.exists() and not path.is_file():
        raise _damaged(path, "it is not a regular file")
    with path.open("rb") as file:
        prefix = file.read(_LENGTH_BYTES)
        file_bytes = path.stat().st_size
        if len(prefix) < _LENGTH_BYTES:
            raise _damaged(path, "it ends inside its header")
        size = int.from_bytes(prefix, "little")
        if size > min(MAX_HEADER_BYTES, file_bytes - _LENGTH_BYTES):
            raise _damaged(path, f"its header claims {size} bytes of a file of {file_bytes}")
        entries = parse_json_object(file.read(size), str(path))
    entries.pop("__metadata__", None)
    for name, entry in entries.items():
        match entry:
            case {"dtype": str(), "shape": _, "data_offsets": _, **unknown} if not unknown:
                continue
        raise _damaged(path, f"tensor {name[:200]!r} has a malformed entry")


def _describe_tensor(path: Path, file: Any, name: str) -> StoredTensor:
    view = file.get_slice(name)
    dtype = view.get_dtype()
    shape = tuple(view.get_shape())
    types = STORED_TYPES | _BYTE_TYPES
    if dtype not in types:
        known = ", ".join(STORED_TYPES)
        error = _damaged(path, f"tensor {name[:200]!r} has type {dtype!r}; known: {known}")
        raise ModelError(error.cause, f"use a release that is not quantized, or {_REMEDY}")
    if len(shape) > _MAX_DIMENSIONS or max(shape, default=0) >= _MAX_SIZE:
        raise _damaged(path, f"tensor {name[:200]!r} has an implausible shape")
    return StoredTensor(name, path, types[dtype], shape, file)


@contextmanager
def _translating_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except SafetensorError as error:  # its text may quote the file, control characters included
        reason = str(error).removeprefix("Error while deserializing header: ")
        raise _damaged(path, repr(reason[:_REASON_CHARACTERS])[1:-1]) from error
    except OSError as error:
        raise storage_error("cannot read", path, error) from error


def _damaged(path: Path, problem: str) -> ModelError:
    return ModelError(f"{str(path)!r} is not an acceptable safetensors file: {problem}", _REMEDY)
