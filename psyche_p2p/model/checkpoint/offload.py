"""Loading a base model in any form, one tensor at a time, with what it offloads in mapped files.

The kernel's page cache keeps as much of a mapped file in memory as there is room for. Unquantized
weights are mapped from the checkpoint itself. Quantized ones are written to a file of their own,
which is reused as long as it passes its check:

    for each matrix, sorted by name:  codes, scales   (each padded to `ALIGNMENT` bytes)
    then:  BLAKE3 of the base's pins, the precision, and all of the above

If a mapped file is truncated, the next read of it ends the process with SIGBUS. The caller watches
the files' stamps for that, and for changes that would go unnoticed.
"""

import math
import shutil
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import torch
from blake3 import blake3
from torch import Tensor

from psyche_p2p.common.errors import DiskFull, ModelError
from psyche_p2p.common.files import (
    FileStamp,
    has_changed,
    make_folder,
    map_file,
    stamp_file,
    translate_os_errors,
    write_atomically,
)
from psyche_p2p.common.log import activity, get_logger
from psyche_p2p.config import ModelConfig
from psyche_p2p.crypto.hashing import DIGEST_BYTES
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.checkpoint.safetensors import (
    StoredTensor,
    locate_values,
    read_tensor,
    require_finite,
)
from psyche_p2p.model.nn.lora import MappedWeights, adapted_model
from psyche_p2p.model.nn.quantized import ALIGNMENT, Matrix, quantize
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.lora import (
    NF4_BLOCK,
    BaseForm,
    BasePrecision,
    Shape,
    is_token_table,
    without_adapter,
)
from psyche_p2p.model.spec.schema import list_frozen_matrices, parameter_shapes

_CONTEXT = "psyche-p2p/v1/quantized base"
"""The key of the file's checksum. A change of the layout or of the rounding needs another."""
_MB = 10**6
_log = get_logger(__name__)


class _Array(NamedTuple):
    """A tensor in the quantized file."""

    dtype: torch.dtype
    shape: Shape

    @property
    def padded_bytes(self) -> int:
        return math.ceil(math.prod(self.shape) * self.dtype.itemsize / ALIGNMENT) * ALIGNMENT


def load_on_base(
    config: ModelConfig,
    adapters: Mapping[str, Tensor],
    base: Checkpoint,
    form: BaseForm,
    device: torch.device,
    folder: Path | None = None,
) -> tuple[Transformer, FileStamp | None]:
    """Build a LoRA model on a base, and return it with the stamp of its quantized file, if any.

    Args:
        folder: A directory for the quantized file alone, which is reused if it is there. Without
            one, a model that offloads gets a temporary file, and any other is quantized in memory.

    Raises:
        DiskFull: There is no room for the quantized file; nothing was written.
        ModelError: A tensor is not finite, or a file of the base changed while it was quantized.
    """
    shapes = parameter_shapes(without_adapter(config))
    matrices = list_frozen_matrices(config)
    views = _CheckpointViews(base)
    stamp = None
    is_rounded = form.precision not in (BasePrecision.STORED, BasePrecision.FLOAT32)
    if is_rounded and (folder is not None or form.offloads):
        file = _QuantizedFile(config, matrices, form.precision)
        with ExitStack() as stack:
            if folder is None:  # the mapping outlives the file's name
                place = Path(stack.enter_context(TemporaryDirectory(prefix="psyche-base-")))
                mapped, _ = file.open(place, base, device)
            else:
                mapped, stamp = file.open(folder, base, device)
    else:
        offloaded = [name for name in matrices if form.is_offloaded(config, name)]
        mapped = {name: views.map_matrices(name) for name in offloaded}
    tables = {
        name: views.map_tensor(base.tensors[name])
        for name in filter(is_token_table, shapes)
        # A CPU multiplies straight from the file, so it maps the head too.
        if form.is_offloaded(config, name) or (form.offloads and device.type == "cpu")
    }
    weights = MappedWeights(mapped, tables)
    return adapted_model(config, adapters, base.read_tensor, form, device, weights), stamp


class _CheckpointViews:
    """The tensors of a checkpoint as views of its files, each of which is mapped once."""

    def __init__(self, base: Checkpoint) -> None:
        self._base = base
        self._map = cache(_map)
        self._locate = cache(locate_values)

    def map_tensor(self, stored: StoredTensor) -> Tensor:
        """Return a view, or else a copy in host memory, of a tensor that has to be computed."""
        if stored.parts:
            return read_tensor(stored)
        start = self._locate(stored.path)[stored.name]
        value = _view(self._map(stored.path), start, _Array(stored.type.torch_type, stored.shape))
        require_finite(stored, value)
        return value

    def map_matrices(self, name: str) -> list[Matrix]:
        """Return the matrix of a linear layer, or that of each expert."""
        stored = self._base.tensors[name]
        if len(stored.shape) == 2:
            return [Matrix((self.map_tensor(stored),), None, stored.shape)]
        count, *shape = stored.shape
        if stored.parts and stored.can_be_mapped:
            parts = [self.map_tensor(part) for part in stored.parts]
        else:
            parts = list(self.map_tensor(stored))
        each = len(parts) // count
        return [
            Matrix(tuple(parts[first : first + each]), None, tuple(shape))
            for first in range(0, len(parts), each)
        ]


class _QuantizedFile:
    """The layout and the checksum of the file of one base model in one precision."""

    def __init__(
        self, config: ModelConfig, shapes: Mapping[str, Shape], precision: BasePrecision
    ) -> None:
        self._shapes = shapes
        self._precision = precision
        self._key = "\n".join((*config.lora.files, precision.value, "")).encode()
        self._size_bytes = DIGEST_BYTES + sum(
            _count_experts(shape) * array.padded_bytes
            for shape in shapes.values()
            for array in self._list_arrays(shape[-2:])
        )

    def open(
        self, folder: Path, base: Checkpoint, device: torch.device
    ) -> tuple[dict[str, list[Matrix]], FileStamp]:
        """Map the matrices, after writing the file unless it is there and passes its check."""
        path = folder / f"base.{self._precision.value}"
        if path.exists():
            stamp = stamp_file(path)  # before the check, so that no change falls between the two
            data = _map(path)
            if self._is_sound(data):
                return self._split(data), stamp
            _log.warning("the quantized base model is damaged; writing it again", file=str(path))
            del data
        shutil.rmtree(folder, ignore_errors=True)  # with what a killed writer has left
        make_folder(folder)
        self._require_room(folder)
        write_atomically(path, self._quantize(base, device))
        return self._split(_map(path)), stamp_file(path)

    def _is_sound(self, data: memoryview) -> bool:
        if len(data) != self._size_bytes:
            return False
        hasher = blake3(self._key, derive_key_context=_CONTEXT)
        return hasher.update(data[:-DIGEST_BYTES]).digest() == data[-DIGEST_BYTES:]

    def _require_room(self, folder: Path) -> None:
        free_bytes = shutil.disk_usage(folder).free
        if free_bytes < self._size_bytes:
            raise DiskFull(
                f"the quantized base model takes {self._size_bytes / 1e9:.1f} GB, and the disk of "
                f"{str(folder)!r} has {free_bytes / 1e9:.1f} GB free",
                "free some space on that disk",
            )

    def _quantize(self, base: Checkpoint, device: torch.device) -> Iterator[bytes | memoryview]:
        """Yield the content of the file."""
        hasher = blake3(self._key, derive_key_context=_CONTEXT)
        with activity("quantizing the base model", self._size_bytes // _MB, "MB") as progress:
            written_bytes = 0
            for weight_oi in self._read_weights(base):
                matrix = quantize(weight_oi.to(device), self._precision)
                for tensor in (*matrix.codes, matrix.scales):
                    if tensor is None:
                        continue
                    content = tensor.cpu().flatten().view(torch.uint8).numpy().data
                    for part in (content, bytes(-len(content) % ALIGNMENT)):
                        hasher.update(part)
                        written_bytes += len(part)
                        yield part
                progress.done = written_bytes // _MB
        # The checksum stands for the pinned values at every later start, so it is earned only if
        # the files that were read are still those that were hashed.
        for stamp in filter(has_changed, base.stamps):
            cause = f"the base model's file {stamp.path!r} was changed while it was quantized"
            raise ModelError(cause, "restart the peer, so that it verifies the model again")
        yield hasher.digest()

    def _read_weights(self, base: Checkpoint) -> Iterator[Tensor]:
        for name in self._shapes:
            tensor = base.read_tensor(name)
            yield from tensor if tensor.ndim == 3 else [tensor]

    def _split(self, data: memoryview) -> dict[str, list[Matrix]]:
        matrices: dict[str, list[Matrix]] = {}
        start = 0
        for name, shape in self._shapes.items():
            matrices[name] = []
            for _ in range(_count_experts(shape)):
                views = []
                for array in self._list_arrays(shape[-2:]):
                    views.append(_view(data, start, array))
                    start += array.padded_bytes
                codes, *scales = views
                matrices[name].append(Matrix((codes,), next(iter(scales), None), shape[-2:]))
        return matrices

    def _list_arrays(self, shape: Shape) -> list[_Array]:
        """Return the codes of a matrix, and its scales if it has any, as `quantize` makes them."""
        if self._precision is BasePrecision.NF4:
            groups = math.ceil(math.prod(shape) / NF4_BLOCK)
            codes = _Array(torch.uint8, (groups, NF4_BLOCK // 2))
            return [codes, _Array(torch.float32, (groups, 1))]
        if self._precision is BasePrecision.INT8:
            return [_Array(torch.int8, shape), _Array(torch.float32, (shape[0], 1))]
        return [_Array(torch.bfloat16, shape)]


def _count_experts(shape: Shape) -> int:
    """Count the matrices in a tensor: 1 unless it holds a layer's experts."""
    return math.prod(shape[:-2])


def _map(path: Path) -> memoryview:
    with translate_os_errors("cannot read", path):
        return map_file(path)


def _view(data: memoryview, start: int, array: _Array) -> Tensor:
    with warnings.catch_warnings():
        # torch has no read-only tensors, and warns. Nothing writes to a frozen weight.
        warnings.simplefilter("ignore", UserWarning)
        flat = torch.frombuffer(data, dtype=array.dtype, count=math.prod(array.shape), offset=start)
    return flat.view(array.shape)
