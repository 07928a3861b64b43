"""The blob format: a length-prefixed header, followed by contiguous sections.

To *seal* a blob is to complete its header and compute its manifest, which fixes the blob's hash.
The sections must exist first, because the header carries their sizes and hash.

Reading trusts nothing: the header must be canonical and the sections must fill the rest exactly.
The header's content is constrained by its kind (`check_kind`) and by the block log (`Expectation`).
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields, replace
from functools import lru_cache

from blake3 import blake3

from psyche_p2p.blobs.manifest import BlobError, Buffer, compute_blob_hash, compute_manifest
from psyche_p2p.common.errors import WireError
from psyche_p2p.common.ids import (
    MAX_TIER,
    BatchInterval,
    BlobHash,
    EpochIndex,
    Helper,
    PeerId,
    RoundIndex,
    RunId,
    SchemaHash,
    Tier,
)
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.wire import (
    BlobHeader,
    BlobKind,
    ChunkManifest,
    CodecParameters,
    Section,
    SignedCommitment,
    TensorEntry,
    decode,
    encode,
    encode_frame,
    max_encoded_bytes,
)
from psyche_p2p.wire.framing import MAX_VARINT_BYTES, decode_varint
from psyche_p2p.wire.messages import Arithmetic, Prefix

_HASH_STEP_BYTES = 1 << 20
_HEADER_BYTES = 16 << 10
"""The bytes that a header may take in addition to the entries of its expected tensors."""
_ENTRY_BYTES = 64
"""The most header bytes that describe one tensor and its section, not counting their names."""
_VALUE_BITS = 32
"""The most bits that any codec spends on one element of a tensor."""
_SHORT_HEADER_BYTES = 16 << 10
_LONG_HEADER_BYTES = 128 << 10
"""The largest headers in the two caches of decoded ones, which bounds their memory. The header of
an 8B model's adapter has 40 KB.
"""
_UNSEALED = BlobHash(bytes(32))
"""The placeholder for a draft header's payload hash, which `seal_blob` replaces."""
_FROM_A_BATCH = (BlobKind.UPDATE, BlobKind.TEACHER_TARGETS)
STRIPED = (BlobKind.PIECE, BlobKind.SUM)
"""The kinds of blob that hold the stripes of a single shard (`shards.py`)."""


@dataclass(frozen=True, slots=True)
class Origin:
    """The run and round of a blob and, for work on a batch, the batch and its producer."""

    run_id: RunId
    epoch: EpochIndex
    round: RoundIndex
    tier: Tier
    schema_hash: SchemaHash
    batch: BatchInterval | None = None
    producer: PeerId | None = None
    helper: Helper | None = None
    param_round: int = 0
    """The number of rounds applied to the weights that the work was made from."""
    arithmetic: Arithmetic | None = None


@dataclass(frozen=True, slots=True)
class Expectation:
    """The properties that the block log and the commitment require of a blob.

    None accepts any value, except for `helper`. Most fields have no default, so that a caller
    cannot skip a check by forgetting it.
    """

    max_bytes: int
    kind: BlobKind | None
    run_id: RunId | None
    epoch: EpochIndex | None
    round: RoundIndex | None
    batch: BatchInterval | None
    producer: PeerId | None
    tier: Tier | None
    schema_hash: SchemaHash | None
    codec: CodecParameters | None
    tensors: tuple[TensorEntry, ...] | None
    tokens: int | None
    payload_hash: BlobHash | None
    shard_count: int | None = 0
    """The header's number of shards. 0 requires a blob that is not sharded."""
    helper: Helper | None = None
    """Checked whenever `tier` is set. None then requires a blob not made in helper mode."""

    @property
    def most_header_bytes(self) -> int:
        """The size limit, in bytes, of a header that lists the expected tensors.

        A header must be parsed before it can be compared, and parsing many entries takes seconds.
        So a malicious header may not be much longer than an honest one.
        """
        if self.kind is None:
            return max_encoded_bytes(BlobHeader)
        return _HEADER_BYTES + estimate_header_bytes(self.tensors or ())

    @property
    def most_bytes(self) -> int:
        """The most bytes that any codec needs for the expected tensors and their header.

        This bound is computed, whereas `max_bytes` is the limit that the caller has set. If
        `tensors` is None, both are the same.
        """
        if self.tensors is None:
            return self.max_bytes
        elements = sum(math.prod(entry.shape) for entry in self.tensors)
        return self.most_header_bytes + _VALUE_BITS * elements // 8

    @staticmethod
    def of_anything(max_bytes: int) -> Expectation:
        """Return an expectation that accepts any well-formed blob up to `max_bytes`."""
        unknown = {field.name: None for field in fields(Expectation) if field.name != "max_bytes"}
        return Expectation(max_bytes=max_bytes, **unknown)


@dataclass(frozen=True, slots=True, eq=False)
class SealedBlob:
    """A blob ready to be stored, in several buffers so that large tensors are never joined."""

    header: BlobHeader
    manifest: ChunkManifest
    pieces: tuple[Buffer, ...]
    """The buffers: the length-prefixed header, then each section. Unrelated to a shard's pieces."""

    @property
    def blob_hash(self) -> BlobHash:
        return compute_blob_hash(self.manifest)

    def to_bytes(self) -> bytes:
        """Return the whole blob as one byte string."""
        return b"".join(self.pieces)


@dataclass(frozen=True, slots=True, eq=False)
class BlobView:
    """A parsed header and zero-copy access to the sections of a blob in memory or mmap."""

    header: BlobHeader
    data: memoryview
    payload_begin: int

    @property
    def payload(self) -> memoryview:
        return self.data[self.payload_begin :]

    def sections(self) -> list[memoryview]:
        """Return a view of every section, in header order."""
        views = []
        begin = self.payload_begin
        for section in self.header.sections:
            views.append(self.data[begin : begin + section.size_bytes])
            begin += section.size_bytes
        return views


def draft_header(
    kind: BlobKind,
    origin: Origin,
    tensors: tuple[TensorEntry, ...],
    *,
    codec: CodecParameters | None = None,
    tokens: int = 0,
    loss: float = 0.0,
    targets_commitment: SignedCommitment | None = None,
    previous: BlobHash | None = None,
    max_tier: int = 0,
    prefix: Prefix | None = None,
) -> BlobHeader:
    """Build a header without sections, for `seal_blob` to complete."""
    return BlobHeader(
        version=PROTOCOL_VERSION,
        kind=kind,
        run_id=origin.run_id,
        epoch=origin.epoch,
        round=origin.round,
        batch=origin.batch,
        producer=origin.producer,
        tier=origin.tier,
        schema_hash=origin.schema_hash,
        codec=codec,
        tensors=tensors,
        sections=(),
        tokens=tokens,
        loss=loss,
        payload_hash=_UNSEALED,
        targets_commitment=targets_commitment,
        param_round=origin.param_round,
        previous=previous,
        helper=origin.helper,
        max_tier=max_tier,
        arithmetic=origin.arithmetic,
        prefix=prefix,
    )


def seal_blob(draft: BlobHeader, sections: Sequence[tuple[str, Buffer]]) -> SealedBlob:
    """Complete a header's `sections` and `payload_hash`, and put the sections behind it."""
    buffers = [memoryview(data).cast("B") for _, data in sections]
    names = [name for name, _ in sections]
    header = replace(
        draft,
        sections=tuple(Section(name, len(data)) for name, data in zip(names, buffers, strict=True)),
        payload_hash=hash_payload(*buffers),
    )
    pieces: tuple[Buffer, ...] = (encode_frame(encode(header)), *buffers)
    return SealedBlob(header, compute_manifest(pieces), pieces)


def hash_payload(*sections: Buffer) -> BlobHash:
    """Return the BLAKE3 of the concatenated sections; equal hashes reveal copied updates."""
    hasher = blake3()
    for section in sections:
        add_to_hash(hasher, section)
    return BlobHash(hasher.digest())


def add_to_hash(hasher: blake3, section: Buffer) -> None:
    """Add one section to a payload hash."""
    for begin in range(0, len(section), _HASH_STEP_BYTES):
        hasher.update(section[begin : begin + _HASH_STEP_BYTES])


def estimate_header_bytes(tensors: Sequence[TensorEntry]) -> int:
    """Return an upper bound on the header bytes of these tensors and their sections."""
    return sum(2 * len(entry.name.encode()) + _ENTRY_BYTES for entry in tensors)


def read_layout(data: Buffer, most_header_bytes: int = max_encoded_bytes(BlobHeader)) -> BlobView:
    """Parse an untrusted blob's header and section bounds, or raise BlobError."""
    view = memoryview(data).cast("B")
    begin, end = _find_header(view, most_header_bytes)
    try:
        header = _recall_header(bytes(view[begin:end]))
    except WireError as error:
        raise BlobError(f"the header: {error}") from error
    if header.version != PROTOCOL_VERSION:
        raise BlobError(f"blob version {header.version}, this software reads {PROTOCOL_VERSION}")
    declared = sum(section.size_bytes for section in header.sections)
    if declared != len(view) - end:
        raise BlobError(f"sections of {declared} bytes declared, {len(view) - end} are there")
    return BlobView(header, view, end)


def _decode_header(data: bytes) -> BlobHeader:
    return decode(BlobHeader, data)


_decode_short = lru_cache(maxsize=256)(_decode_header)
_decode_long = lru_cache(maxsize=32)(_decode_header)


def _recall_header(data: bytes) -> BlobHeader:
    """Decode a header only once, although a round reads it many times.

    The key is the header's own bytes, and each caller still compares it with its commitment.
    """
    if len(data) <= _SHORT_HEADER_BYTES:
        return _decode_short(data)
    if len(data) <= _LONG_HEADER_BYTES:
        return _decode_long(data)
    return _decode_header(data)


def check_kind(header: BlobHeader) -> Iterator[str]:
    """Yield the header fields that are missing, forbidden or out of range for its kind."""
    yield from _check_presence(header)
    is_striped = header.kind in STRIPED
    if header.param_round > header.round:
        yield f"param_round {header.param_round} is after round {header.round}"
    if is_striped and header.tensors:
        yield "a piece or a sum lists no tensors"
    if not is_striped and not header.tensors:
        yield "no tensors"
    if header.shard >= (header.shard_count if is_striped else 1):  # any other kind has shard 0
        yield f"shard {header.shard} of {header.shard_count}"
    if header.max_tier > (MAX_TIER if header.kind is BlobKind.UPDATE else 0):
        yield f"max_tier {header.max_tier} is not possible"
    if header.tier > MAX_TIER:
        yield f"tier {header.tier}, at most {MAX_TIER} is possible"
    yield from _check_unique("tensor", [tensor.name for tensor in header.tensors])
    yield from _check_unique("section", [section.name for section in header.sections])


def _check_presence(header: BlobHeader) -> Iterator[str]:
    """Yield the fields that the header's kind requires and it lacks, or forbids and it has."""
    kind = header.kind
    update = (BlobKind.UPDATE,)
    targets = (BlobKind.TEACHER_TARGETS,)
    # A field, whether it is set, the kinds that require it, and the kinds that allow it.
    for name, is_set, required_by, allowed_in in (
        ("batch", header.batch is not None, _FROM_A_BATCH, _FROM_A_BATCH),
        ("producer", header.producer is not None, _FROM_A_BATCH, _FROM_A_BATCH),
        ("codec", header.codec is not None, targets, targets),
        ("targets_commitment", header.targets_commitment is not None, (), update),
        ("param_round", header.param_round > 0, (), _FROM_A_BATCH),
        ("arithmetic", header.arithmetic is not None, (), _FROM_A_BATCH),
        ("previous", header.previous is not None, (), update),
        ("prefix", header.prefix is not None, (), update),
        ("shard_count", header.shard_count > 0, STRIPED, (*STRIPED, *update)),
    ):
        if not is_set and kind in required_by:
            yield f"a blob of kind {kind.name.lower()} needs a {name}"
        if is_set and kind not in allowed_in:
            yield f"a blob of kind {kind.name.lower()} may not have a {name}"


def _check_unique(what: str, names: Sequence[str]) -> Iterator[str]:
    """Yield a problem for the most repeated name, if any is repeated."""
    for name, times in Counter(names).most_common(1):
        if times > 1:
            yield f"{what} {name!r} {times} times"


def _find_header(view: memoryview, most_bytes: int) -> tuple[int, int]:
    """Return the offsets at which the header begins and ends, after its length prefix."""
    try:
        prefix = decode_varint(bytes(view[:MAX_VARINT_BYTES]))
    except ValueError as error:
        raise BlobError(f"the header's length is {error}") from error
    if prefix is None:
        raise BlobError("the blob ends inside its header's length")
    size, used = prefix
    if size > most_bytes:
        raise BlobError(f"a header of {size} bytes, at most {most_bytes} are allowed")
    if used + size > len(view):
        raise BlobError(f"the blob ends inside its header of {size} bytes")
    return used, used + size
