"""Stripes in blobs, and the blobs of a sharded round: an update's pieces, and each shard's sum.

A *stripe* is a slice of the model's parameters (`codec/stripes.py`), and a *shard* is the set of
stripes that one group of reducers sums. A *piece* is a blob with one update's stripes of one shard.
A *sum* is a blob with the mean of a shard's pieces (docs/concepts/sharding.md).

In a blob, stripes take two sections: a *table* with the size and hash of each stripe, and then the
stripes themselves. A stripe's *place* is its position in that table, whereas `Stripe.index` is its
number in the whole model.

In a sharded round, an update's own blob is an *index*: it has the header of an update, and lists
one piece for each shard. The index states each piece's norm and the hash of its table. So an
*excerpt*, which is a table and a single stripe, can be verified without the rest of the piece.

No piece or sum names its producer. So all reducers seal the same sum, and equal updates give equal
indexes, whose payload hashes reveal copies.
"""

import math
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise

from psyche_p2p.blobs.layout import (
    BlobView,
    Origin,
    SealedBlob,
    draft_header,
    hash_payload,
    seal_blob,
)
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.codec import Quantized, Stripe
from psyche_p2p.codec.grid import max_encoded_bytes
from psyche_p2p.common.errors import WireError
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.wire import BlobHeader, BlobKind, encode

_INDEX_ENTRY = struct.Struct("<32sQ32sd")  # the fields of a `PieceEntry`
_TABLE_ENTRY = struct.Struct("<I32s")  # a stripe's size and hash
# The names of sections.
_INDEX = "pieces"
_TABLE = "table"
_STRIPES = "stripes"
SALT = "salt"
ROLLOUTS = "rollouts"
"""The name of an update's last section in a run with rollouts, which replace the salt section."""
_MAX_SQUARED_NORM = 1e30
"""The largest squared norm that an index may state for a piece, so that their sum stays finite."""
HEADER_BYTES = 1 << 10
"""The size limit, in bytes, of the header of a piece or a sum."""


@dataclass(frozen=True, slots=True)
class PieceEntry:
    """A piece as its update's index lists it."""

    blob_hash: BlobHash
    size_bytes: int
    table_hash: BlobHash
    squared_norm: float


@dataclass(frozen=True, slots=True)
class Shard:
    """One of a round's `count` shards, and its stripes."""

    index: int
    count: int
    stripes: Sequence[Stripe]

    def bound_bytes(self, bits: float) -> int:
        """Return the size limit of a piece or sum of this shard, at `bits` bits a parameter."""
        # Tier 0 is the full model, which has the most blocks.
        sizes = (max_encoded_bytes(stripe.count_blocks(0), bits) for stripe in self.stripes)
        return HEADER_BYTES + sum(sizes) + len(self.stripes) * _TABLE_ENTRY.size


def encode_stripes(stripes: Sequence[bytes]) -> list[tuple[str, bytes]]:
    """Return the sections of some encoded stripes."""
    table = b"".join(_TABLE_ENTRY.pack(len(data), hash_bytes(data)) for data in stripes)
    return [(_TABLE, table), (_STRIPES, b"".join(stripes))]


def encode_index(pieces: Sequence[SealedBlob], squared_norms: Sequence[float]) -> tuple[str, bytes]:
    """Return the section that lists an update's pieces."""
    entries = []
    for piece, squared_norm in zip(pieces, squared_norms, strict=True):
        # `SealedBlob.pieces` are the blob's buffers: its header, and then its sections.
        _header, table, *_ = piece.pieces
        size_bytes = piece.manifest.size_bytes
        entries.append(
            _INDEX_ENTRY.pack(piece.blob_hash, size_bytes, hash_bytes(table), squared_norm)
        )
    return _INDEX, b"".join(entries)


def seal_piece(origin: Origin, shard: Shard, stripes: Sequence[bytes]) -> SealedBlob:
    """Seal a piece: those encoded stripes of an update that belong to this shard."""
    return seal_blob(_draft(BlobKind.PIECE, origin, shard), encode_stripes(stripes))


def seal_sum(origin: Origin, shard: Shard, stripes: Sequence[bytes]) -> SealedBlob:
    """Seal a sum: for each stripe of this shard, the encoded mean of the updates."""
    return seal_blob(_draft(BlobKind.SUM, origin, shard), encode_stripes(stripes))


def read_index(view: BlobView) -> list[PieceEntry]:
    """Return the pieces that an index lists, or raise BlobError."""
    count = view.header.shard_count
    names = _list_names(view)
    if names != [_INDEX, SALT] or count < 2 or len(view.sections()[0]) != count * _INDEX_ENTRY.size:
        raise BlobError(f"the sections are not a list of {count} pieces and a salt")
    entries = [PieceEntry(*entry) for entry in _INDEX_ENTRY.iter_unpack(view.sections()[0])]
    if not all(0 <= entry.squared_norm <= _MAX_SQUARED_NORM for entry in entries):
        raise BlobError("the norm of a piece is negative, huge or not a number")
    return entries


def split_stripes(view: BlobView) -> list[tuple[BlobHash, memoryview]]:
    """Return each stripe of a blob with the hash that its table claims."""
    salt = [SALT] if view.header.kind is BlobKind.UPDATE else []
    if _list_names(view) != [_TABLE, _STRIPES, *salt]:
        raise BlobError("the sections are not a table and its stripes")
    table, data, *_ = view.sections()
    if len(table) % _TABLE_ENTRY.size:
        raise BlobError(f"a table of {len(table)} bytes ends inside an entry")
    entries = list(_TABLE_ENTRY.iter_unpack(table))
    edges = list(accumulate((size for size, _ in entries), initial=0))
    if edges[-1] != len(data):
        raise BlobError(f"the table lists {edges[-1]} bytes of stripes, {len(data)} are there")
    return [
        (BlobHash(claimed), data[begin:end])
        for (_, claimed), (begin, end) in zip(entries, pairwise(edges), strict=True)
    ]


def check_table(view: BlobView) -> None:
    """Raise BlobError unless a blob's table matches its stripes."""
    for place, (claimed, data) in enumerate(split_stripes(view)):
        _require_hash(place, claimed, data)


def check_piece(
    view: BlobView, origin: Origin, shard: Shard, entry: PieceEntry, bits: float
) -> None:
    """Raise BlobError unless this is a valid piece, and the one that `entry` describes."""
    _require_canonical(view, _draft(BlobKind.PIECE, origin, shard))
    if (len(view.data), hash_bytes(view.sections()[0])) != (entry.size_bytes, entry.table_hash):
        raise BlobError("the piece's size or table is not what its index says")
    if measure_stripes(view, shard, bits) != entry.squared_norm:
        raise BlobError("the piece's norm is not what its index says")


def check_sum(view: BlobView, origin: Origin, shard: Shard, bits: float, max_norm: float) -> None:
    """Raise BlobError unless this is a well-formed sum whose norm is at most `max_norm`."""
    _require_canonical(view, _draft(BlobKind.SUM, origin, shard))
    norm = math.sqrt(measure_stripes(view, shard, bits))
    if norm > max_norm:
        raise BlobError(f"the sum's norm is {norm:.4g}, valid updates give at most {max_norm:.4g}")


def measure_stripes(view: BlobView, shard: Shard, bits: float) -> float:
    """Return the squared norm of a blob's stripes; BlobError unless they decode with these bits."""
    encoded = map_stripes(view, shard)
    squares = []
    for stripe in shard.stripes:
        with as_blob_error():
            part = Quantized.decode(encoded[stripe.index], stripe.count_blocks(view.header.tier))
        if part.bits != bits:
            raise BlobError(f"stripe {stripe.index} has {part.bits} bits, the round has {bits:g}")
        squares.append(part.compute_squared_norm())
    return math.fsum(squares)


def map_stripes(view: BlobView, shard: Shard) -> dict[int, memoryview]:
    """Return each stripe's bytes by its index in the model; raise BlobError if one is damaged."""
    listed = split_stripes(view)
    if len(listed) != len(shard.stripes):
        raise BlobError(f"{len(listed)} stripes, shard {shard.index} has {len(shard.stripes)}")
    check_table(view)
    return {stripe.index: data for stripe, (_, data) in zip(shard.stripes, listed, strict=True)}


def take_stripe(view: BlobView, place: int) -> memoryview:
    """Return the stripe at `place` without reading the others; BlobError if absent or damaged."""
    claimed, data = _find_stripe(view, place)
    _require_hash(place, claimed, data)
    return data


def make_excerpt(view: BlobView, place: int) -> bytes:
    """Return a piece's table, followed by its stripe at `place`; BlobError if that is absent."""
    _, data = _find_stripe(view, place)
    return b"".join((view.sections()[0], data))


def read_excerpt(excerpt: bytes, entry: PieceEntry, shard: Shard, place: int) -> memoryview:
    """Return the stripe of an untrusted excerpt, or raise BlobError.

    The update's index has the hash of the table, and the table has the hash of the stripe.
    """
    end = len(shard.stripes) * _TABLE_ENTRY.size
    table, data = memoryview(excerpt)[:end], memoryview(excerpt)[end:]
    if len(table) != end or hash_bytes(table) != entry.table_hash:
        raise BlobError("the excerpt's table is not what its index says")
    if (len(data), hash_bytes(data)) != _TABLE_ENTRY.unpack_from(table, place * _TABLE_ENTRY.size):
        raise BlobError("the excerpt's stripe is not what its table says")
    return data


def _find_stripe(view: BlobView, place: int) -> tuple[BlobHash, memoryview]:
    listed = split_stripes(view)
    if place >= len(listed):
        raise BlobError(f"there is no stripe {place}, the blob has {len(listed)}")
    return listed[place]


def _require_hash(place: int, claimed: BlobHash, data: memoryview) -> None:
    if hash_bytes(data) != claimed:
        raise BlobError(f"stripe {place} is not what the table's hash says")


def _list_names(view: BlobView) -> list[str]:
    """List the sections' names, with rollouts counted as the salt that they replace."""
    return [SALT if part.name == ROLLOUTS else part.name for part in view.header.sections]


def _draft(kind: BlobKind, origin: Origin, shard: Shard) -> BlobHeader:
    """Build the draft header of a piece or a sum, which names neither a batch nor a producer."""
    header = draft_header(kind, replace(origin, batch=None, producer=None, param_round=0), ())
    return replace(header, shard_count=shard.count, shard=shard.index)


def _require_canonical(view: BlobView, draft: BlobHeader) -> None:
    """Raise BlobError unless the header is the only one that fits the sections.

    No field is left to the sender, so two valid sums with different hashes differ in a stripe.
    """
    expected = replace(
        draft, sections=view.header.sections, payload_hash=hash_payload(view.payload)
    )
    if encode(view.header) != encode(expected):
        what = f"{draft.kind.name.lower()} of shard {draft.shard} of {draft.shard_count}"
        raise BlobError(f"the header is not that of the {what} in round {draft.round}")


@contextmanager
def as_blob_error() -> Iterator[None]:
    """Raise a WireError of the codec as a BlobError."""
    try:
        yield
    except WireError as error:
        raise BlobError(str(error)) from error
