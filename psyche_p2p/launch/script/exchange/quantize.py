"""Blockwise absmax quantization in torch, on any device (Dettmers et al., 2022, without the map).

    scale = max |x| / (2^(bits - 1) - 1) for each block;  code = round(x / scale)

Zero stays zero, so an embedding row that no token has used gets no gradient.

Four levels would clip large values, which costs Local SGD much of its gain. So its 2 bits are 4-bit
codes whose scale is at least the block's RMS. Most are then -1, 0 or 1, and compress to 2.1 bits.
"""

from __future__ import annotations

import math
import zlib
from contextlib import suppress
from dataclasses import dataclass

import torch
from torch import Tensor

from psyche_p2p.launch.script.exchange.frames import require

BLOCK = 256
COARSE = 2
LOSSLESS = 32
BITS = (4, 8, LOSSLESS)
_TINY = 1e-30


@dataclass(frozen=True, slots=True)
class Quantized:
    """Some blocks of values, with a scale for each."""

    bits: int
    codes: Tensor
    scales: Tensor

    def __post_init__(self) -> None:
        require(self.bits in BITS, "an unknown number of bits")
        dtype = torch.float32 if self.bits == LOSSLESS else torch.int8
        require((self.codes.dtype, self.scales.dtype) == (dtype, torch.float32), "a wrong dtype")
        blocks = self.scales.numel()
        size = blocks * BLOCK * self.bits // (8 * dtype.itemsize)
        require((self.codes.shape, self.scales.shape) == ((size,), (blocks, 1)), "a wrong shape")

    def is_finite(self) -> bool:
        largest = self.scales * (self.codes.abs().max() if self.bits == LOSSLESS else 128)
        return bool(largest.isfinite().all())

    def add_to(self, target: Tensor) -> None:
        """Add the values to a matrix of blocks."""
        require(len(target) == len(self.scales), "a wrong number of blocks")
        target.addcmul_(self._unpack(target.device), self.scales.to(target.device))

    def expand(self) -> Tensor:
        """Return the values as a matrix of blocks."""
        return self._unpack(self.codes.device).mul_(self.scales)

    def _unpack(self, device: torch.device) -> Tensor:
        codes = self.codes.to(device)
        if self.bits == 4:  # the shift keeps the sign
            codes = torch.cat((codes, codes * 16)) >> 4
        return codes.view(-1, BLOCK).to(torch.float32, copy=True)


def quantize(blocks: Tensor, bits: int) -> Quantized:
    """Quantize a matrix of fp32 blocks, which is overwritten."""
    if bits == LOSSLESS:
        return Quantized(bits, blocks.view(-1), blocks.new_ones(len(blocks), 1))
    largest = torch.maximum(blocks.amax(1, keepdim=True), -blocks.amin(1, keepdim=True))
    is_coarse = bits == COARSE
    bits = 4 if is_coarse else bits
    scales = largest / (2 ** (bits - 1) - 1)
    if is_coarse:
        scales = torch.maximum(scales, blocks.norm(dim=1, keepdim=True) / math.sqrt(BLOCK))
    codes = blocks.mul_(1 / scales.clamp_min(_TINY)).round_().to(torch.int8).view(-1)
    if bits == 4:  # pairing the two halves, and not neighbours, keeps every operation contiguous
        high, low = codes.chunk(2)
        codes = (high * 16) | (low & 15)
    return Quantized(bits, codes, scales)


@dataclass(frozen=True, slots=True)
class Compressed:
    """Quantized blocks with Huffman-coded codes. That takes too long to be done in every step."""

    bits: int
    data: Tensor
    scales: Tensor

    def __post_init__(self) -> None:
        require(self.bits in BITS, "an unknown number of bits")
        require(self.data.dtype == torch.uint8 and self.data.ndim == 1, "the codes are no bytes")

    def decompress(self, blocks: int) -> Quantized:
        """Return exactly so many blocks, or raise WireError."""
        size = blocks * BLOCK * self.bits // 8
        inflater = zlib.decompressobj()
        codes = b""
        with suppress(zlib.error):  # the limit keeps a small frame from standing for gigabytes
            codes = inflater.decompress(self.data.numpy().data, size + 1)
        require(inflater.eof and len(codes) == size, "damaged codes, or a wrong number of them")
        dtype = torch.float32 if self.bits == LOSSLESS else torch.int8
        return Quantized(self.bits, torch.frombuffer(bytearray(codes), dtype=dtype), self.scales)


def compress(blocks: Quantized) -> Compressed:
    # The codes are noise, in which looking for repetitions costs more than it saves.
    deflater = zlib.compressobj(1, memLevel=9, strategy=zlib.Z_HUFFMAN_ONLY)
    data = bytearray(deflater.compress(blocks.codes.cpu().numpy().data) + deflater.flush())
    return Compressed(blocks.bits, torch.frombuffer(data, dtype=torch.uint8), blocks.scales)
