"""Dense tensors as blobs: weights, the optimizer's state and parts of a checkpoint.

Each tensor is one section of the same name: little-endian, row-major.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs.layout import BlobView, Origin, SealedBlob, draft_header, seal_blob
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.wire import BlobHeader, BlobKind, TensorEntry

Tensor = NDArray[np.generic]

_STEP_ELEMENTS = 1 << 18
"""The elements that are scanned at a time, so that no temporary array is as large as a tensor."""
_MAX_AXES = 8
_DTYPES: dict[str, np.dtype[Any]] = {
    "float32": np.dtype("<f4"),
    "float16": np.dtype("<f2"),
    "uint32": np.dtype("<u4"),
    "uint16": np.dtype("<u2"),
    "uint8": np.dtype("u1"),
}


def seal_dense(
    kind: BlobKind,
    origin: Origin,
    tensors: Mapping[str, Tensor],
    *,
    tokens: int = 0,
    loss: float = 0.0,
) -> SealedBlob:
    """Seal tensors as a blob, sorted by name and without copying them."""
    ordered = {name: np.ascontiguousarray(tensors[name]) for name in sorted(tensors)}
    entries = tuple(
        TensorEntry(name, array.shape, _require_dtype(name, array))
        for name, array in ordered.items()
    )
    header = draft_header(kind, origin, entries, tokens=tokens, loss=loss)
    sections = [(name, array.reshape(-1).view(np.uint8).data) for name, array in ordered.items()]
    return seal_blob(header, sections)


def read_dense(view: BlobView) -> dict[str, Tensor]:
    """Return views of an untrusted blob's tensors; raise BlobError if the layout is invalid."""
    # Raise for the first problem, if there is any.
    for problem in check_dense_layout(view.header):
        raise BlobError(problem)
    return {
        entry.name: np.frombuffer(data, _DTYPES[entry.dtype]).reshape(entry.shape)
        for entry, data in zip(view.header.tensors, view.sections(), strict=True)
    }


def check_dense_layout(header: BlobHeader) -> Iterator[str]:
    """Yield the mismatches between a header's tensors and its sections."""
    names = [entry.name for entry in header.tensors]
    if names != sorted(names) or names != [section.name for section in header.sections]:
        yield "the sections are not the tensors, sorted by name"
        return
    for entry, section in zip(header.tensors, header.sections, strict=True):
        if entry.dtype not in _DTYPES:
            yield f"tensor {entry.name} has unknown dtype {entry.dtype!r}"
            continue
        if len(entry.shape) > _MAX_AXES:
            yield f"tensor {entry.name} has {len(entry.shape)} axes, {_MAX_AXES} at most"
            continue
        needed = math.prod(entry.shape) * _DTYPES[entry.dtype].itemsize
        if section.size_bytes != needed or not needed:
            yield (
                f"tensor {entry.name} of {_show_shape(entry.shape)} {entry.dtype} needs {needed} "
                f"bytes, its section has {section.size_bytes}"
            )


def check_finite(name: str, array: Tensor) -> Iterator[str]:
    """Yield a problem if the tensor holds a NaN or an infinity; scans in chunks."""
    if array.dtype.kind != "f":
        return
    flat: NDArray[Any] = array.reshape(-1)
    for begin in range(0, len(flat), _STEP_ELEMENTS):
        if not np.isfinite(flat[begin : begin + _STEP_ELEMENTS]).all():
            yield f"tensor {name} holds a value that is not finite"
            return


def _require_dtype(name: str, array: Tensor) -> str:
    for dtype_name, dtype in _DTYPES.items():
        if array.dtype == dtype:
            return dtype_name
    raise ValueError(f"tensor {name}: {array.dtype} is none of {', '.join(_DTYPES)}")


def _show_shape(shape: tuple[int, ...]) -> str:
    return "x".join(map(str, shape)) or "scalar"
