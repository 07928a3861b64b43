"""Teacher targets: the teacher's top-k logits and logsumexp for every token of a batch.

    indices    [samples, tokens, k] sorted, so that only their gaps are sent
    logits     [samples, tokens, k] relative to each token's largest
    logsumexp  [samples, tokens]    of all logits, relative to the same

They are encoded by `codec/top_logits.py`. The probability of all other tokens forms one tail
bucket, which cannot be negative: the probabilities of the k logits may sum to at most 1.
"""

from collections.abc import Iterator

import numpy as np

from psyche_p2p.blobs.layout import (
    BlobView,
    Expectation,
    Origin,
    SealedBlob,
    draft_header,
    seal_blob,
)
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.codec import TopLogits, decode_top_logits, encode_top_logits
from psyche_p2p.common.errors import WireError
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.config import RunConfig
from psyche_p2p.wire import BlobHeader, BlobKind, CodecParameters, TensorEntry

_LOGITS = "logits"
# The header's `CodecParameters` are these two names, the vocabulary's size (in the field
# `chunk_size`), and k.
_TRANSFORM = "top_k"
_PAYLOAD = "compact"
_MASS_TOLERANCE = 1e-3
"""The amount by which a token's top-k probabilities may exceed 1 in total.

The encoding preserves their sum, except for the rounding of the logsumexp by half a step.
"""
_STEP_TOKENS = 1 << 12
"""The tokens that are checked at a time, which bounds the size of the float64 copies."""


def seal_teacher_targets(origin: Origin, top: TopLogits, vocab_size: int) -> SealedBlob:
    """Seal one batch's targets; shapes are [samples, tokens, k] and [samples, tokens]."""
    samples, positions, top_k = top.indices.shape
    header = draft_header(
        BlobKind.TEACHER_TARGETS,
        origin,
        _list_tensors(samples, positions, top_k),
        codec=CodecParameters(_TRANSFORM, _PAYLOAD, vocab_size, top_k),
        tokens=samples * positions,
    )
    flat = TopLogits(
        top.indices.reshape(-1, top_k), top.logits.reshape(-1, top_k), top.logsumexp.reshape(-1)
    )
    return seal_blob(header, list(encode_top_logits(flat).items()))


def expect_run_targets(
    config: RunConfig,
    origin: Origin,
    *,
    max_bytes: int | None = None,
    payload_hash: BlobHash | None = None,
) -> Expectation:
    """Return the expectation that a student and its auditor check these targets against."""
    samples = 0 if origin.batch is None else origin.batch.size
    positions = config.data.sequence_length
    top_k = config.distillation.top_k
    return Expectation(
        max_bytes=config.network.max_blob_bytes if max_bytes is None else max_bytes,
        kind=BlobKind.TEACHER_TARGETS,
        run_id=origin.run_id,
        epoch=origin.epoch,
        round=origin.round,
        batch=origin.batch,
        producer=origin.producer,
        tier=origin.tier,
        schema_hash=origin.schema_hash,
        codec=CodecParameters(_TRANSFORM, _PAYLOAD, config.model.vocab_size, top_k),
        tensors=_list_tensors(samples, positions, top_k),
        tokens=samples * positions,
        payload_hash=payload_hash,
    )


def read_teacher_targets(view: BlobView) -> TopLogits:
    """Decode untrusted targets, or raise BlobError.

    Shapes are [samples, tokens, k] and [samples, tokens].
    """
    vocab_size = _require_codec(view.header).chunk_size
    # The first tensor is `indices`.
    shape = view.header.tensors[0].shape
    samples, positions, top_k = shape
    names = [section.name for section in view.header.sections]
    sections = dict(zip(names, view.sections(), strict=True))
    try:
        top = decode_top_logits(sections, samples * positions, top_k, vocab_size)
    except WireError as error:
        raise BlobError(str(error)) from error
    return TopLogits(
        top.indices.reshape(shape), top.logits.reshape(shape), top.logsumexp.reshape(shape[:2])
    )


def check_teacher_targets(view: BlobView, samples: int) -> Iterator[str]:
    """Yield the problems of a batch's targets; raise BlobError if they cannot be decoded."""
    top = read_teacher_targets(view)
    codec = _require_codec(view.header)
    if len(top.indices) != samples:
        yield f"targets for {len(top.indices)} samples, the batch has {samples}"
    logits = top.logits.reshape(-1, codec.top_k)
    logsumexp = top.logsumexp.reshape(-1, 1)
    for begin in range(0, len(logits), _STEP_TOKENS):
        step = slice(begin, begin + _STEP_TOKENS)
        mass = np.exp(logits[step].astype(np.float64) - logsumexp[step]).sum(axis=1)
        if (mass > 1 + _MASS_TOLERANCE).any():
            yield f"a token's logits claim {mass.max():.3g} of the probability"
            return


def _list_tensors(samples: int, positions: int, top_k: int) -> tuple[TensorEntry, ...]:
    return (
        TensorEntry("indices", (samples, positions, top_k), "zstd"),
        TensorEntry(_LOGITS, (samples, positions, top_k), "uint8"),
        TensorEntry("logsumexp", (samples, positions), "uint16"),
    )


def _require_codec(header: BlobHeader) -> CodecParameters:
    """Return the header's codec; raise BlobError unless the tensors and sections fit it.

    The codec's `chunk_size` is the size of the vocabulary.
    """
    codec = header.codec
    if codec is None or (codec.name, codec.payload) != (_TRANSFORM, _PAYLOAD):
        name = "nothing" if codec is None else f"{codec.name} {codec.payload}"
        raise BlobError(f"targets written as {name!r:.100}, {_TRANSFORM} {_PAYLOAD} is known")
    if not 1 <= codec.top_k <= codec.chunk_size:
        raise BlobError(f"{codec.top_k} logits of a vocabulary of {codec.chunk_size}")
    shape = header.tensors[0].shape if header.tensors else ()
    if len(shape) != 3 or header.tensors != _list_tensors(*shape):
        raise BlobError("the tensors are not those of teacher targets")
    samples, positions, top_k = shape
    if top_k != codec.top_k or not all(shape):
        raise BlobError(f"targets of shape {shape!r:.100} with {codec.top_k} logits a token")
    sizes = {section.name: section.size_bytes for section in header.sections}
    tokens = samples * positions
    # Decoding allocates memory in proportion to the shape. Requiring a byte for each logit keeps a
    # small blob from claiming a huge shape.
    if sizes.get(_LOGITS) != tokens * top_k:
        raise BlobError(f"{tokens} tokens need {tokens * top_k} bytes of logits")
    return codec
