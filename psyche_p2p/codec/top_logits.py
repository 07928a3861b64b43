"""Compact encoding of a teacher's top-k logits: indices, 8-bit logits and the logsumexp.

    indices     the gaps between a token's sorted indices, as one zstd frame
    logits      one byte each: the distance below the token's largest, in sixteenths, up to 255
    logsumexp   two bytes each: the distance above the token's largest logit, in 2048ths

A logit's rounding error is at most 1/32. The exception is a logit more than 15.94 below the largest
(a ten-millionth of the largest probability), which is raised to that floor.

The logsumexp is chosen after the logits are rounded, so that the top k keep their total
probability. Rounding thus moves probability among the top k, but not to or from other token ids.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import zstandard
from numpy.typing import NDArray

from psyche_p2p.codec.compression import decompress_exactly
from psyche_p2p.common.errors import WireCode, WireError

Buffer = bytes | bytearray | memoryview

LOGIT_STEP = 1 / 16
LOGSUMEXP_STEP = 1 / 2048
SECTIONS = ("indices", "logits", "logsumexp")
_LOWEST = 255
"""The code of the lowest logit that can be sent; all lower logits get it too."""
_GAP = np.dtype("<u4")
_ZSTD_LEVEL = 3
"""The zstd level. With it, a real teacher's top 64 of 49,152 ids take 9 to 10 bits per index."""


@dataclass(frozen=True, slots=True)
class TopLogits:
    """Each token's top-k indices (sorted), their logits, and the logsumexp of all logits.

    Shapes are [tokens, k], [tokens, k] and [tokens].
    """

    indices: NDArray[np.int64]
    logits: NDArray[np.float32]
    logsumexp: NDArray[np.float32]

    @property
    def logprobs(self) -> NDArray[np.float32]:
        """The log-probabilities of the top k."""
        return self.logits - self.logsumexp[..., None]


def encode_top_logits(top: TopLogits) -> dict[str, bytes]:
    """Encode top-k logits as named, ordered sections."""
    largest = top.logits.max(axis=1, keepdims=True)
    steps = np.rint((largest - top.logits).astype(np.float64) / LOGIT_STEP)
    codes = np.minimum(steps, _LOWEST).astype(np.uint8)
    return {
        "indices": _encode_indices(top.indices),
        "logits": codes.tobytes(),
        "logsumexp": _encode_logsumexp(top, codes).astype("<u2").tobytes(),
    }


def decode_top_logits(
    sections: Mapping[str, Buffer], tokens: int, top_k: int, vocab_size: int
) -> TopLogits:
    """Invert `encode_top_logits` for untrusted sections, or raise WireError."""
    if tuple(sections) != SECTIONS:
        cause = f"sections {', '.join(sections)} where {', '.join(SECTIONS)} must be"
        raise WireError(WireCode.MALFORMED, cause)
    # The uncompressed sections are checked first. They prove that `tokens` and `top_k` fit the
    # bytes that were sent, so the indices cannot expand to more than four times those bytes.
    _require_length("logits", sections["logits"], tokens * top_k)
    _require_length("logsumexp", sections["logsumexp"], 2 * tokens)
    indices = _decode_indices(sections["indices"], tokens, top_k)
    if int(indices.max(initial=0)) >= vocab_size:
        cause = f"index {indices.max()}, the vocabulary has {vocab_size}"
        raise WireError(WireCode.OUT_OF_RANGE, cause)
    codes = np.frombuffer(sections["logits"], np.uint8).reshape(tokens, top_k)
    if codes.min(axis=1).any():  # a token's largest logit has the code 0
        cause = "logits that are not relative to their token's largest"
        raise WireError(WireCode.NOT_CANONICAL, cause)
    sums = np.frombuffer(sections["logsumexp"], "<u2").astype(np.float64) * LOGSUMEXP_STEP
    return TopLogits(indices, -(codes * np.float32(LOGIT_STEP)), np.asarray(sums, dtype=np.float32))


def _encode_indices(indices: NDArray[np.int64]) -> bytes:
    """Compress the gaps: the number of token ids that are skipped before each index.

    All lowest bytes come first, then all second bytes, and so on. The lowest are close to noise and
    the higher ones mostly zero, so each such plane gets zstd blocks, and Huffman codes, of its own.
    """
    gaps = np.diff(indices, axis=1, prepend=-1) - 1
    planes = gaps.astype(_GAP).reshape(-1, 1).view(np.uint8).T
    compressor = zstandard.ZstdCompressor(level=_ZSTD_LEVEL).compressobj(size=planes.size)
    frame = b""
    for plane in planes:
        frame += compressor.compress(plane.tobytes())
        frame += compressor.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK)
    return frame + compressor.flush()


def _decode_indices(frame: Buffer, tokens: int, top_k: int) -> NDArray[np.int64]:
    """Invert `_encode_indices`. Any gaps give sorted, distinct indices, so those need no check."""
    data = decompress_exactly(memoryview(frame), tokens * top_k * _GAP.itemsize)
    planes = np.frombuffer(data, np.uint8).reshape(_GAP.itemsize, -1)
    gaps = np.ascontiguousarray(planes.T).view(_GAP).reshape(tokens, top_k)
    indices: NDArray[np.int64] = np.cumsum(gaps, axis=1, dtype=np.int64)
    # The gaps count only skipped ids. Index j also has the j earlier indices below it.
    indices += np.arange(top_k)
    return indices


def _encode_logsumexp(top: TopLogits, codes: NDArray[np.uint8]) -> NDArray[np.int64]:
    """Quantize the logsumexp so that the rounded logits keep their probability mass."""
    relative = top.logits.astype(np.float64) - top.logsumexp.astype(np.float64)[:, None]
    mass = np.exp(relative).sum(axis=1)
    rounded = np.exp(codes * -LOGIT_STEP).sum(axis=1)
    steps: NDArray[np.int64] = np.rint(np.log(rounded / mass) / LOGSUMEXP_STEP).astype(np.int64)
    return np.minimum(np.maximum(steps, 0), 0xFFFF)


def _require_length(name: str, data: Buffer, expected: int) -> None:
    if len(data) != expected:
        raise WireError(WireCode.MALFORMED, f"{name}: {len(data)} bytes where {expected} must be")
