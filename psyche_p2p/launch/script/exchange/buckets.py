"""The trained tensors in buckets of about a megabyte, each of which travels in one frame.

A bucket fits a CPU's cache, is quantized while the previous one is on the wire, and is all the
temporary GPU memory that a transfer needs.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import EllipsisType

import torch
from torch import Tensor

from psyche_p2p.launch.script.exchange.quantize import BLOCK

BUCKET_BLOCKS = 1024


def slice_rows(tensor: Tensor) -> list[slice | EllipsisType]:
    """Return the indices that cut a tensor into views of about a bucket, whatever its strides."""
    if tensor.numel() <= BUCKET_BLOCKS * BLOCK:
        return [...]
    rows = max(1, len(tensor) * BUCKET_BLOCKS * BLOCK // tensor.numel())
    return [slice(start, start + rows) for start in range(0, len(tensor), rows)]


@dataclass(frozen=True, slots=True)
class _Piece:
    name: str
    tensor: Tensor
    rows: slice | EllipsisType
    start: int
    size: int

    def select(self, tensor: Tensor) -> Tensor:
        # LoRA has hundreds of small tensors, for which each spared call counts.
        return tensor if self.rows is ... else tensor[self.rows]


class Bucket:
    """Pieces of tensors as one fp32 matrix of blocks. Each piece begins a block of its own."""

    def __init__(self) -> None:
        self._pieces: list[_Piece] = []
        self.blocks = 0

    def append(self, name: str, tensor: Tensor, rows: slice | EllipsisType) -> None:
        size = tensor.detach()[rows].numel()
        self._pieces.append(_Piece(name, tensor, rows, self.blocks * BLOCK, size))
        self.blocks += math.ceil(size / BLOCK)

    @property
    def device(self) -> torch.device:
        return self._pieces[0].tensor.device

    def make_zeros(self, device: torch.device | str) -> Tensor:
        return torch.zeros(self.blocks, BLOCK, dtype=torch.float32, device=device)

    def read_weights(self) -> Tensor:
        return self._gather([piece.tensor for piece in self._pieces], self.device)

    def read_gradient(self, device: str | None = None) -> Tensor:
        """Gathering on the CPU takes more transfers, but no memory beside a GPU's gradients."""
        return self._gather([piece.tensor.grad for piece in self._pieces], device or self.device)

    @torch.no_grad()
    def _gather(self, tensors: list[Tensor | None], device: torch.device | str) -> Tensor:
        flat = []
        for piece, tensor in zip(self._pieces, tensors, strict=True):
            zeros = -piece.size % BLOCK
            if tensor is None:
                zeros += piece.size
            else:
                flat.append(piece.select(tensor).flatten().to(device))
            if zeros:
                flat.append(torch.zeros(zeros, dtype=torch.float32, device=device))
        return torch.cat(flat).float().view(-1, BLOCK)

    @torch.no_grad()
    def write_weights(self, blocks: Tensor) -> None:
        for piece, values in self._scatter(blocks):
            target = piece.select(piece.tensor)
            target.copy_(values.view_as(target))

    def add_gradient(self, blocks: Tensor, factor: float, unused: Collection[str]) -> None:
        for piece, values in self._scatter(blocks):
            if piece.name in unused:
                continue
            if piece.tensor.grad is None:
                piece.tensor.grad = torch.zeros_like(piece.tensor)
            target = piece.select(piece.tensor.grad)
            if values.device == target.device:
                target.add_(values.view_as(target), alpha=factor)
            else:
                target.copy_(target.to(values.device).add_(values.view_as(target), alpha=factor))

    def _scatter(self, blocks: Tensor) -> Iterator[tuple[_Piece, Tensor]]:
        flat = blocks.view(-1)
        with suppress(RuntimeError):  # on a GPU without room for a bucket, the pieces go one by one
            flat = flat.to(self.device)
        return ((piece, flat[piece.start : piece.start + piece.size]) for piece in self._pieces)


class Layout:
    """A set of trained tensors by name, and their buckets. Equal shapes give equal buckets."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self.tensors = dict(tensors)
        self.shapes = {name: list(tensor.shape) for name, tensor in tensors.items()}
        self.buckets: list[Bucket] = []
        for name, tensor in tensors.items():
            for rows in slice_rows(tensor) if tensor.numel() else ():
                if not self.buckets or self.buckets[-1].blocks >= 0.75 * BUCKET_BLOCKS:
                    self.buckets.append(Bucket())
                self.buckets[-1].append(name, tensor, rows)
        self.values = BLOCK * sum(bucket.blocks for bucket in self.buckets)

    def describes(self, tensors: Mapping[str, Tensor]) -> bool:
        return len(tensors) == len(self.tensors) and all(
            self.tensors.get(name) is tensor and self.shapes[name] == list(tensor.shape)
            for name, tensor in tensors.items()
        )

    @contextmanager
    def offloaded_gradients(self) -> Iterator[None]:
        """Keep the gradients in RAM during a block, and then add them to those that it leaves."""
        unused = {name for name, tensor in self.tensors.items() if tensor.grad is None}
        gradient = [bucket.read_gradient("cpu") for bucket in self.buckets]
        self.swap_gradients({})
        yield
        for bucket, blocks in zip(self.buckets, gradient, strict=True):
            bucket.add_gradient(blocks, 1.0, unused)

    def swap_gradients(self, new: Mapping[str, Tensor | None]) -> dict[str, Tensor | None]:
        """Replace the gradients, by None where `new` has no entry, and return the old ones."""
        old = {name: tensor.grad for name, tensor in self.tensors.items()}
        for name, tensor in self.tensors.items():
            tensor.grad = new.get(name)
        return old
