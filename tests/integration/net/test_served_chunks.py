"""Serving chunks from the store: corrupted data is never served."""

import asyncio
import weakref
from pathlib import Path

import pytest

from psyche_p2p.blobs import (
    CHUNK_BYTES,
    MAX_BLOB_BYTES,
    BlobStore,
    compute_blob_hash,
    decode_manifest,
)
from psyche_p2p.blobs.shards import Shard, seal_sum
from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.protocol import NotHeld
from psyche_p2p.wire import ChunkManifest, encode
from tests.support.blobs.builders import ORIGIN, make_large
from tests.support.net.builders import make_person, member_client, serve_members


def test_corruption_is_detected_before_serving(tmp_path: Path) -> None:
    store, sealed = BlobStore.open(tmp_path, 1 << 26), make_large(5 * CHUNK_BYTES)
    path = store.folders.blob(store.add(sealed))
    path.chmod(0o644)
    with path.open("r+b") as file:
        file.seek(2 * CHUNK_BYTES)
        file.write(b"corrupted on disk")
    served = ChunkReader(store).open(sealed.blob_hash)
    assert served.read(1) == sealed.to_bytes()[CHUNK_BYTES : 2 * CHUNK_BYTES]
    with pytest.raises(StorageError, match="on this disk is damaged"):
        served.read(2)


def test_removed_blob_is_not_served(tmp_path: Path) -> None:
    store, sealed = BlobStore.open(tmp_path, 1 << 26), make_large(CHUNK_BYTES)
    store.remove(store.add(sealed))
    with pytest.raises(NotHeld):
        ChunkReader(store).open(sealed.blob_hash)


def test_file_of_removed_blob_is_closed(
    tmp_path: Path,
) -> None:
    store = BlobStore.open(tmp_path, 1 << 26)
    old, new = (store.add(make_large(CHUNK_BYTES, seed)) for seed in (1, 2))
    reader = ChunkReader(store)
    served = weakref.ref(reader.open(old))
    assert reader.open(old) is served()
    store.remove(old)
    reader.open(new)
    assert served() is None


def test_manifest_of_largest_blob_fits_in_a_message(tmp_path: Path) -> None:
    """gRPC refuses messages that are larger than we allow."""
    hashes = (BlobHash(b"\xff" * 32),) * (MAX_BLOB_BYTES // CHUNK_BYTES)
    largest = ChunkManifest(MAX_BLOB_BYTES, hashes)
    with pytest.raises(ValueError, match="at most 3342336 are allowed"):
        encode(ChunkManifest(MAX_BLOB_BYTES + 1, (*hashes, hashes[0])))
    alice, bob, blob_hash = make_person("alice"), make_person("bob"), compute_blob_hash(largest)

    async def ask() -> bytes:
        async with serve_members(bob, tmp_path, [alice]) as host, member_client(alice) as client:
            folders = host.store.folders
            folders.blob(blob_hash).parent.mkdir()
            folders.blob(blob_hash).touch()
            folders.manifest(blob_hash).write_bytes(encode(largest))
            return await client.manifest(host.contact(), blob_hash)

    assert decode_manifest(asyncio.run(ask()), blob_hash, MAX_BLOB_BYTES) == largest


async def test_excerpt_is_a_table_and_one_stripe(tmp_path: Path) -> None:
    alice, bob = make_person("alice"), make_person("bob")
    stripes = [b"first", bytes(CHUNK_BYTES), b"third"]
    sealed = seal_sum(ORIGIN, Shard(0, 2, ()), stripes)
    async with serve_members(bob, tmp_path, [alice]) as host, member_client(alice) as client:
        striped, dense = host.store.add(sealed), host.store.add(make_large(CHUNK_BYTES))
        for place, stripe in enumerate(stripes):
            excerpt = await client.excerpt(host.contact(), striped, place)
            assert excerpt == bytes(sealed.pieces[1]) + stripe
        for blob, place in ((striped, 3), (dense, 0), (BlobHash(bytes(32)), 0)):
            with pytest.raises(NotHeld):
                await client.excerpt(host.contact(), blob, place)
