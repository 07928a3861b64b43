"""Room for an audit's copies of the model: in RAM where that is ample, and otherwise in files.

The files are in the store, since the system's temporary directory may itself be in RAM.
"""

import math
from itertools import accumulate

import torch
from torch import Tensor

from psyche_p2p.blobs import BlobStore
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.training.devices.memory import has_spare_ram

_ALIGNMENT = 64


def needs_files(store: BlobStore, size_bytes: int) -> bool:
    """Return whether `allocate_like` would put so many bytes into files."""
    is_read_only = not store.max_bytes  # as for `run audit`
    return not (is_read_only or has_spare_ram(size_bytes))


def allocate_like(store: BlobStore, like: Tensors) -> dict[str, Tensor]:
    """Return uninitialized tensors on the host. Raises StorageError if there is no room."""
    sizes = [math.ceil(tensor.nbytes / _ALIGNMENT) * _ALIGNMENT for tensor in like.values()]
    if not needs_files(store, sum(sizes)):
        return {name: torch.empty(each.shape, dtype=each.dtype) for name, each in like.items()}
    mapped = store.map_temporary(sum(sizes))
    tensors = {}
    for (name, each), offset in zip(like.items(), accumulate(sizes, initial=0), strict=False):
        flat = torch.frombuffer(mapped, dtype=each.dtype, count=each.numel(), offset=offset)
        tensors[name] = flat.view(each.shape)
    return tensors


def copy_to_host(store: BlobStore, tensors: Tensors) -> dict[str, Tensor]:
    """Return copies of some tensors, placed by `allocate_like`."""
    copies = allocate_like(store, tensors)
    return {name: copies[name].copy_(tensor.detach()) for name, tensor in tensors.items()}
