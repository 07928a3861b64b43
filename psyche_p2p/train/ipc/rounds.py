"""A round's blobs as the aggregator's inputs. Imports no torch, so that the node can reduce."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress

from psyche_p2p.blobs import BlobStore, Origin, SealedBlob, Update, open_update, read_layout
from psyche_p2p.blobs.shards import (
    PieceEntry,
    Shard,
    StripedSigns,
    pair_stripes,
    read_index,
    read_sum,
    seal_piece,
)
from psyche_p2p.codec import SignSource, SignUpdate, Stripe, StripeSum
from psyche_p2p.config import RunConfig
from psyche_p2p.errors import StorageError
from psyche_p2p.ids import BlobHash
from psyche_p2p.model.spec.tiers import find_neurons
from psyche_p2p.optim.aggregation import Contribution, SignAggregator
from psyche_p2p.wire import BlobHeader, BlobKind, Commitment
from psyche_p2p.wire.records import ClosedRound


def list_shards(aggregator: SignAggregator, count: int) -> list[Shard]:
    """Return the shards of a round that has so many."""
    return [Shard(index, count, part) for index, part in enumerate(aggregator.list_shards(count))]


def store_pieces(
    store: BlobStore, aggregator: SignAggregator, origin: Origin, signs: SignUpdate, count: int
) -> list[SealedBlob]:
    """Cut an update into pieces for `count` shards and store them; one shard needs none."""
    shards = list_shards(aggregator, count) if count > 1 else []
    pieces = [seal_piece(origin, shard, signs) for shard in shards]
    for piece in pieces:
        store.add(piece)
    return pieces


def make_commitment(sealed: SealedBlob) -> Commitment:
    """Build the commitment to an update or to targets, as yet without its trainer's speed."""
    header, size_bytes = sealed.header, sealed.manifest.size_bytes
    assert header.batch is not None, "only weights and sums have none"
    return Commitment(
        header.epoch,
        header.round,
        header.batch,
        sealed.blob_hash,
        size_bytes,
        header.payload_hash,
        0,
    )


def open_signs(
    store: BlobStore,
    aggregator: SignAggregator,
    blob: BlobHash,
    shards: Collection[int] | None = None,
) -> Update[SignSource]:
    """Open a valid update lazily; of a sharded one, only the pieces of `shards` if it is given."""
    view = read_layout(store.read(blob))
    update, header = open_update(view), view.header
    if not header.shard_count:
        return update
    pieces = zip(list_shards(aggregator, header.shard_count), read_index(view), strict=True)
    stripes = [
        pair
        for shard, entry in pieces
        if shards is None or shard.index in shards
        for pair in _read_stripes(store, entry, shard)
    ]
    return Update(header, update.layout, StripedSigns(header.tier, stripes))


def open_contributions(
    config: RunConfig,
    store: BlobStore,
    aggregator: SignAggregator,
    closed: ClosedRound,
    shards: Collection[int] | None = None,
) -> list[Contribution[SignSource]]:
    """Open a round's updates with `open_signs`; signs stay on disk until they are aggregated."""
    updates = (open_signs(store, aggregator, blob.blob_hash, shards) for blob in closed.accepted)
    return [_describe(config, update.header, update.signs, closed) for update in updates]


def open_held(
    config: RunConfig, store: BlobStore, aggregator: SignAggregator, closed: ClosedRound
) -> list[tuple[Contribution[SignSource], dict[int, SignSource]]]:
    """Open each update of a sharded round whose index is here, with its pinned pieces by shard."""
    held, shards = [], list_shards(aggregator, closed.shard_count)
    for blob in closed.accepted:
        with suppress(StorageError):
            view = read_layout(store.read(blob.blob_hash))
            header, pieces = view.header, dict[int, SignSource]()
            for shard, entry in zip(shards, read_index(view), strict=True):
                if _is_validated(store, entry, header, shard):
                    stripes = _read_stripes(store, entry, shard)
                    pieces[shard.index] = StripedSigns(header.tier, stripes)
            held.append((_describe(config, header, StripedSigns(header.tier, ()), closed), pieces))
    return held


def open_sums(
    store: BlobStore, aggregator: SignAggregator, closed: ClosedRound
) -> dict[int, Iterator[StripeSum]]:
    """Open a sharded round's sums now, by shard, and decode them as they are iterated."""
    shards = list_shards(aggregator, closed.shard_count)
    views = [read_layout(store.read(blob.blob_hash)) for blob in closed.sums]
    updates = len(closed.accepted)
    return {v.header.shard: read_sum(v, shards[v.header.shard], updates) for v in views}


def _is_validated(store: BlobStore, entry: PieceEntry, index: BlobHeader, shard: Shard) -> bool:
    """Only valid blobs are pinned, but an index may list one that is not this piece."""
    if not store.is_pinned(entry.blob_hash, index.round):
        return False
    header = read_layout(store.read(entry.blob_hash)).header
    return (header.kind, header.tier, header.shard) == (BlobKind.PIECE, index.tier, shard.index)


def _read_stripes(
    store: BlobStore, entry: PieceEntry, shard: Shard
) -> list[tuple[Stripe, memoryview]]:
    return pair_stripes(read_layout(store.read(entry.blob_hash)), shard)


def _describe(
    config: RunConfig, header: BlobHeader, signs: SignSource, closed: ClosedRound
) -> Contribution[SignSource]:
    assert header.batch is not None, "witnesses have compared it with the slot's"
    return Contribution(
        header.tier,
        signs,
        closed.principal_of(header.producer),
        header.distrusted,
        is_trusted=header.producer not in closed.unproven,
        weight=header.batch.size,
        neurons=find_neurons(config, header),
    )
