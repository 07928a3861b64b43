"""Small blobs of every kind, and their expectations."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from psyche_p2p.blobs import (
    Expectation,
    Origin,
    SealedBlob,
    list_tensors,
    seal_dense,
    seal_teacher_targets,
    seal_update,
)
from psyche_p2p.blobs.layout import draft_header
from psyche_p2p.blobs.shards import Shard
from psyche_p2p.codec import BLOCK, Quantized, TopLogits, VectorLayout, cut_stripes, quantize
from psyche_p2p.common.ids import BatchInterval, EpochIndex, RoundIndex, RunId, SchemaHash, Tier
from psyche_p2p.config import ModelConfig
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.model.spec.schema import count_parameters, parameter_shapes
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.training.ipc.rounds import list_shards
from psyche_p2p.wire import BlobKind
from psyche_p2p.wire.messages import Prefix
from tests.support.model.configs import tiny_config

TRAINER = Identity.from_seed(hash_bytes(b"trainer")).peer_id
STRANGER = Identity.from_seed(hash_bytes(b"stranger")).peer_id
MAX_BYTES = 1 << 24
VOCAB_SIZE = 300
MODEL = tiny_config(num_layers=1)
BITS = 4

ORIGIN = Origin(
    run_id=RunId(hash_bytes(b"run")),
    epoch=EpochIndex(1),
    round=RoundIndex(7),
    tier=Tier(0),
    schema_hash=SchemaHash(hash_bytes(b"schema")),
    batch=BatchInterval(64, 68),
    producer=TRAINER,
)
SHARED = replace(ORIGIN, batch=None, producer=None)


def make_stripes(
    model: ModelConfig = MODEL,
    seed: int = 0,
    *,
    tier: int = 0,
    shards: int = 1,
    bits: float = BITS,
    norm: float = 0.5,
) -> list[Quantized]:
    """Quantize a random update of about this norm."""
    generator, parts = np.random.default_rng(seed), []
    rms = norm / count_parameters(model, Tier(tier)) ** 0.5
    for stripe in list_stripes(model, shards):
        values_n = generator.normal(0, rms, stripe.layouts[tier].size).astype(np.float32)
        blocks_bk = np.zeros((stripe.count_blocks(tier), BLOCK), np.float32)
        stripe.pack(stripe.layouts[tier].split(values_n), tier, blocks_bk)
        parts.append(quantize(blocks_bk, stripe.count_values(tier), bits))
    return parts


def seal_stripes(
    stripes: Sequence[Quantized],
    origin: Origin = ORIGIN,
    model: ModelConfig = MODEL,
    shards: int = 1,
    **fields: Any,
) -> tuple[SealedBlob, list[SealedBlob]]:
    """Seal an update and its pieces; `fields` are those of `draft_header`."""
    tensors = list_tensors(parameter_shapes(model, origin.tier))
    whole = None if origin.batch is None else Prefix(origin.batch.size)
    given: dict[str, Any] = {"tokens": 4, "loss": 2.5, "max_tier": model.max_tier, "prefix": whole}
    draft = draft_header(BlobKind.UPDATE, origin, tensors, **given | fields)
    return seal_update(draft, list_shards(model, shards), stripes)


def make_update(
    seed: int = 0, *, origin: Origin = ORIGIN, model: ModelConfig = MODEL
) -> SealedBlob:
    """A whole update of random values."""
    return seal_stripes(make_stripes(model, seed, tier=origin.tier), origin, model)[0]


def make_tiny_update() -> SealedBlob:
    """Return an update to check by hand: a has 3 at 0 and -4 at 5, b has -2 at 11."""
    layout = VectorLayout.of({"a": (2, 4), "b": (4, 4)})
    integers_bk = np.zeros((2, BLOCK), np.int8)
    integers_bk[[0, 0, 1], [0, 5, 11]] = 3, -4, -1
    part = Quantized(BITS, np.array([176, 180], np.uint8), integers_bk)  # steps of 1 and 2
    draft = draft_header(
        BlobKind.UPDATE, ORIGIN, list_tensors(layout.shapes), tokens=1, prefix=Prefix(4)
    )
    return seal_update(draft, [Shard(0, 1, list(cut_stripes({0: layout})))], [part])[0]


def make_targets(seed: int = 0, samples: int = 4, tokens: int = 16, k: int = 5) -> SealedBlob:
    """Teacher targets whose top logits hold most of the probability."""
    generator = np.random.default_rng(seed)
    order = np.argsort(generator.random((samples, tokens, VOCAB_SIZE)), axis=-1)[..., :k]
    logits = generator.normal(size=(samples, tokens, k)).astype(np.float32)
    top = TopLogits(np.sort(order, axis=-1), logits, np.log(np.exp(logits).sum(axis=-1)) + 0.5)
    return seal_teacher_targets(ORIGIN, top, VOCAB_SIZE)


def make_parameters(seed: int = 0, rows: int = 40) -> SealedBlob:
    """Two tensors of parameters."""
    generator = np.random.default_rng(seed)
    tensors = {
        "embed": generator.normal(size=(rows, 16)).astype(np.float32),
        "norm": np.ones(16, np.float32),
    }
    return seal_dense(BlobKind.PARAMETERS, SHARED, tensors)


def make_large(size_bytes: int, seed: int = 0) -> SealedBlob:
    """A dense blob of about this size, to be cut into chunks."""
    data = np.random.default_rng(seed).integers(0, 256, size_bytes, np.uint8)
    return seal_dense(BlobKind.PARAMETERS, SHARED, {"weights": data})


def expect(sealed: SealedBlob) -> Expectation:
    """Return the exact expectation of a blob."""
    header = sealed.header
    return Expectation(
        max_bytes=MAX_BYTES,
        kind=header.kind,
        run_id=header.run_id,
        epoch=header.epoch,
        round=header.round,
        batch=header.batch,
        producer=header.producer,
        tier=header.tier,
        schema_hash=header.schema_hash,
        codec=header.codec,
        tensors=header.tensors,
        tokens=header.tokens,
        payload_hash=header.payload_hash,
    )
