"""Forged updates and sums: the payload of an honest blob, changed and sealed again."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import zstandard

from psyche_p2p.blobs import BlobView, Origin, SealedBlob
from psyche_p2p.blobs.layout import seal_blob
from psyche_p2p.blobs.shards import (
    SALT,
    Shard,
    encode_index,
    encode_stripes,
    map_stripes,
    read_index,
    seal_piece,
    seal_sum,
)
from psyche_p2p.codec import Quantized, quantize
from psyche_p2p.codec.grid import BLOCK, STEPS
from psyche_p2p.config import RunConfig
from psyche_p2p.training.ipc.rounds import list_shards
from psyche_p2p.wire import BlobHeader

Forgery = Callable[[Quantized], bytes]
"""Encodes a stripe falsely."""
_BOMB_BLOCKS, _BOMB_BLOCK_BYTES = 256, 1 << 17


def negate(part: Quantized) -> bytes:
    return replace(part, integers_bk=-part.integers_bk).encode()


def scramble(part: Quantized) -> bytes:
    """Negate a quarter of the values, which leaves half of the update, and noise of its size."""
    is_negated_bk = np.random.default_rng(0).random(part.integers_bk.shape) < 1 / 4
    integers_bk = np.where(is_negated_bk, -part.integers_bk, part.integers_bk)
    return replace(part, integers_bk=integers_bk).encode()


def lengthen(factor: float) -> Forgery:
    """Multiply all scales by at least `factor`, as far as their codes reach."""
    codes = math.ceil(4 * math.log2(factor))

    def forge(part: Quantized) -> bytes:
        codes_b = np.minimum(part.codes_b.astype(int) + codes, len(STEPS) - 1)
        return replace(part, codes_b=codes_b.astype(np.uint8)).encode()

    return forge


def push(parts: Sequence[Quantized], kept: float, norm: float) -> list[Quantized]:
    """Scale an update by `kept`, and add a vector of this length, the same in every round."""
    rng, count = np.random.default_rng(0), sum(part.integers_bk.size for part in parts)
    pushed = []
    for part in parts:
        signs_bk = rng.choice(np.array([-1, 1], np.float32), part.integers_bk.shape)
        values_bk = part.expand(kept) + signs_bk * np.float32(norm / math.sqrt(count))
        pushed.append(quantize(values_bk, np.full(len(part.codes_b), BLOCK, np.float32), part.bits))
    return pushed


def change_bits(part: Quantized) -> bytes:
    counts_b = np.full(len(part.codes_b), BLOCK, np.float32)
    return quantize(part.expand(), counts_b, 1 if part.bits == 2 else 2).encode()


def shorten(part: Quantized) -> bytes:
    """Leave out the last byte of the packed integers."""
    head, frame = _split(part)
    return head + zstandard.compress(zstandard.decompress(frame)[:-1])


def plant_bomb(part: Quantized) -> bytes:
    """Encode a frame that states the right size, and whose run-length blocks expand to 32 MiB."""
    head, frame = _split(part)
    stated = zstandard.frame_content_size(frame).to_bytes(4, "little")
    descriptor = b"\x80\x38"  # a size of four bytes, and a window of one block (RFC 8878, 3.1.1.1)
    more, last = ((_BOMB_BLOCK_BYTES << 3 | 2 | end).to_bytes(4, "little") for end in (0, 1))
    return head + zstandard.FRAME_HEADER + descriptor + stated + more * (_BOMB_BLOCKS - 1) + last


def forge_update(
    config: RunConfig, view: BlobView, pieces: Sequence[BlobView], forge: Forgery
) -> list[SealedBlob]:
    """Return an update with forged stripes, followed by its pieces.

    An index goes on stating the norms of the honest pieces.
    """
    header, salt = view.header, (SALT, view.sections()[-1])
    shards = list_shards(config.model, header.shard_count or 1)
    if not pieces:
        return [seal_blob(header, [*encode_stripes(_forge_stripes(view, shards[0], forge)), salt])]
    forged = [
        seal_piece(extract_origin(header), shard, _forge_stripes(piece, shard, forge))
        for shard, piece in zip(shards, pieces, strict=True)
    ]
    norms = [entry.squared_norm for entry in read_index(view)]
    return [seal_blob(header, [encode_index(forged, norms), salt]), *forged]


def forge_sum(config: RunConfig, view: BlobView, forge: Forgery) -> SealedBlob:
    """Return a shard's sum with forged stripes."""
    shard = list_shards(config.model, view.header.shard_count)[view.header.shard]
    return seal_sum(extract_origin(view.header), shard, _forge_stripes(view, shard, forge))


def extract_origin(header: BlobHeader) -> Origin:
    return Origin(
        header.run_id,
        header.epoch,
        header.round,
        header.tier,
        header.schema_hash,
        header.batch,
        header.producer,
        param_round=header.param_round,
    )


def _forge_stripes(view: BlobView, shard: Shard, forge: Forgery) -> list[bytes]:
    encoded, tier = map_stripes(view, shard), view.header.tier
    return [forge(Quantized.decode(encoded[s.index], s.count_blocks(tier))) for s in shard.stripes]


def _split(part: Quantized) -> tuple[bytes, bytes]:
    """Return the encoded bit width and scales, and the zstd frame."""
    data, end = part.encode(), 1 + len(part.codes_b)
    return data[:end], data[end:]
