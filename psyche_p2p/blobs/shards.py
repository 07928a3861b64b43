"""The blobs of a sharded round: an update's index, its pieces, and each shard's sum.

An index has the header of an update, and lists one piece for each shard. A piece and a sum have two
sections: a table with the size and hash of each of the shard's stripes, and then the stripes. The
index pins each piece's table, so one stripe of a piece can be fetched and verified alone.

Neither names its producer. So all reducers seal the same sum, and equal signs give equal indexes,
whose payload hashes reveal copies.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import astuple, dataclass, replace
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
from psyche_p2p.codec import SignUpdate, Stripe, StripeSum
from psyche_p2p.codec.signs import pack_signs, unpack_signs
from psyche_p2p.errors import WireError
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.ids import BlobHash, Tier
from psyche_p2p.wire import BlobHeader, BlobKind, encode

_INDEX_ENTRY, _TABLE_ENTRY = struct.Struct("<32sQ32s"), struct.Struct("<I32s")
_INDEX, _TABLE, _STRIPES = "pieces", "table", "stripes"
HEADER_BYTES = 1 << 10
"""The size limit of a piece's or a sum's header."""
PIECE_BITS, SUM_BITS = 3, 11
"""The most bits a parameter: in a sum, a matrix of one column has a level for each."""


@dataclass(frozen=True, slots=True)
class PieceEntry:
    """A piece as its update's index lists it."""

    blob_hash: BlobHash
    size_bytes: int
    table_hash: BlobHash


@dataclass(frozen=True, slots=True)
class Shard:
    """One of a round's `count` shards, and its stripes."""

    index: int
    count: int
    stripes: Sequence[Stripe]

    def bound_bytes(self, bits: int) -> int:
        """Return the size limit of a blob of this shard with so many bits a parameter."""
        sizes = (HEADER_BYTES + bits * stripe.largest.size // 8 for stripe in self.stripes)
        return HEADER_BYTES + sum(sizes)


@dataclass(frozen=True, slots=True)
class StripedSigns:
    """An update's signs on some stripes, decoded one stripe at a time on each iteration."""

    tier: Tier
    stripes: Sequence[tuple[Stripe, memoryview]]

    def segments(self) -> Iterator[SignUpdate]:
        """Yield each stripe's signs at their places in the vector; BlobError if malformed."""
        for stripe, data in sorted(self.stripes, key=lambda pair: pair[0].parts[self.tier].start):
            part = stripe.parts[self.tier]
            with _as_blob_error():
                signs = unpack_signs(data, part.stop - part.start)
            yield SignUpdate(signs.positions + part.start, signs.down)


def seal_piece(origin: Origin, shard: Shard, signs: SignUpdate) -> SealedBlob:
    """Seal the part of a whole update that lies in a shard."""
    parts = (stripe.parts[origin.tier] for stripe in shard.stripes)
    stripes = [pack_signs(signs.on(part), part.stop - part.start) for part in parts]
    return _seal_stripes(_draft(BlobKind.PIECE, origin, shard), stripes)


def seal_index(draft: BlobHeader, pieces: Sequence[SealedBlob]) -> SealedBlob:
    """Seal an update's header with the list of its pieces."""
    entries = (
        PieceEntry(
            piece.blob_hash, piece.manifest.size_bytes, BlobHash(hash_bytes(piece.pieces[1]))
        )
        for piece in pieces
    )
    listed = b"".join(_INDEX_ENTRY.pack(*astuple(entry)) for entry in entries)
    return seal_blob(replace(draft, shard_count=len(pieces)), [(_INDEX, listed)])


def seal_sum(origin: Origin, shard: Shard, stripes: Sequence[bytes]) -> SealedBlob:
    """Seal the encoded `StripeSum` of each of a shard's stripes."""
    return _seal_stripes(_draft(BlobKind.SUM, origin, shard), stripes)


def read_index(view: BlobView) -> list[PieceEntry]:
    """Return the pieces that an index lists, or raise BlobError."""
    count, names = view.header.shard_count, [section.name for section in view.header.sections]
    if names != [_INDEX] or count < 2 or len(view.payload) != count * _INDEX_ENTRY.size:
        raise BlobError(f"the sections are not a list of {count} pieces")
    return [PieceEntry(*entry) for entry in _INDEX_ENTRY.iter_unpack(view.payload)]


def split_stripes(view: BlobView) -> list[tuple[BlobHash, memoryview]]:
    """Return each stripe of a piece or a sum with the hash that its table claims."""
    if [section.name for section in view.header.sections] != [_TABLE, _STRIPES]:
        raise BlobError("the sections are not a table and its stripes")
    table, data = view.sections()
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
    """Raise BlobError unless a piece's or a sum's table matches its stripes."""
    for place, (claimed, data) in enumerate(split_stripes(view)):
        if hash_bytes(data) != claimed:
            raise BlobError(f"stripe {place} is not what the table's hash says")


def check_piece(view: BlobView, origin: Origin, shard: Shard, entry: PieceEntry) -> None:
    """Raise BlobError unless this is a valid piece, and the one that `entry` describes."""
    _require_canonical(view, _draft(BlobKind.PIECE, origin, shard), shard)
    if (len(view.data), hash_bytes(view.sections()[0])) != (entry.size_bytes, entry.table_hash):
        raise BlobError("the piece's size or table is not what its index says")
    for _ in StripedSigns(origin.tier, pair_stripes(view, shard)).segments():
        pass


def check_sum(view: BlobView, origin: Origin, shard: Shard) -> None:
    """Raise BlobError unless header and table are a sum's; `read_sum` checks the stripes."""
    _require_canonical(view, _draft(BlobKind.SUM, origin, shard), shard)


def read_sum(view: BlobView, shard: Shard, updates: int) -> Iterator[StripeSum]:
    """Decode a sum of so many updates; raise BlobError on reaching a malformed stripe."""
    for stripe, data in pair_stripes(view, shard):
        with _as_blob_error():
            stripe_sum = StripeSum.decode(data, stripe, updates)
        yield stripe_sum


def pair_stripes(view: BlobView, shard: Shard) -> list[tuple[Stripe, memoryview]]:
    """Return each of a shard's stripes with its bytes in a piece or a sum."""
    listed = split_stripes(view)
    if len(listed) != len(shard.stripes):
        raise BlobError(f"{len(listed)} stripes, shard {shard.index} has {len(shard.stripes)}")
    return [(stripe, data) for stripe, (_, data) in zip(shard.stripes, listed, strict=True)]


def make_excerpt(view: BlobView, place: int) -> bytes:
    """Return a piece's table, followed by one of its stripes; BlobError if there is none."""
    listed = split_stripes(view)
    if place >= len(listed):
        raise BlobError(f"there is no stripe {place}, the blob has {len(listed)}")
    return b"".join((view.sections()[0], listed[place][1]))


def read_excerpt(excerpt: bytes, entry: PieceEntry, shard: Shard, place: int) -> memoryview:
    """Return the stripe of an untrusted excerpt, or raise BlobError if the index denies it."""
    end = len(shard.stripes) * _TABLE_ENTRY.size
    table, data = memoryview(excerpt)[:end], memoryview(excerpt)[end:]
    if len(table) != end or hash_bytes(table) != entry.table_hash:
        raise BlobError("the excerpt's table is not what its index says")
    if (len(data), hash_bytes(data)) != _TABLE_ENTRY.unpack_from(table, place * _TABLE_ENTRY.size):
        raise BlobError("the excerpt's stripe is not what its table says")
    return data


def _draft(kind: BlobKind, origin: Origin, shard: Shard) -> BlobHeader:
    header = draft_header(kind, replace(origin, batch=None, producer=None), ())
    return replace(header, shard_count=shard.count, shard=shard.index)


def _seal_stripes(draft: BlobHeader, stripes: Sequence[bytes]) -> SealedBlob:
    table = b"".join(_TABLE_ENTRY.pack(len(data), hash_bytes(data)) for data in stripes)
    return seal_blob(draft, [(_TABLE, table), (_STRIPES, b"".join(stripes))])


def _require_canonical(view: BlobView, draft: BlobHeader, shard: Shard) -> None:
    """Require the one header and table that fit the stripes: two valid sums differ in a stripe."""
    pair_stripes(view, shard)
    check_table(view)
    expected = replace(
        draft, sections=view.header.sections, payload_hash=hash_payload(view.payload)
    )
    if encode(view.header) != encode(expected):
        what = f"{draft.kind.name.lower()} of shard {shard.index} of {shard.count}"
        raise BlobError(f"the header is not that of the {what} in round {draft.round}")


@contextmanager
def _as_blob_error() -> Iterator[None]:
    try:
        yield
    except WireError as error:
        raise BlobError(str(error)) from error
