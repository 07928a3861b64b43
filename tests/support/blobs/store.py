"""Listings of the blobs and pins of a store."""

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common.ids import BlobHash, RoundIndex


def list_blobs(store: BlobStore) -> list[BlobHash]:
    """List the complete blobs."""
    return [blob_hash for blob_hash, _ in store.folders.list_blobs()]


def list_pinning_rounds(store: BlobStore, blob_hash: BlobHash) -> list[RoundIndex]:
    """List the rounds that pin a blob."""
    rounds = (index for index, _ in store.folders.list_pins())
    return [index for index in rounds if store.folders.pin(blob_hash, index).exists()]


def count_pinned_bytes(store: BlobStore) -> int:
    pinned = store.folders.pinned()
    return sum(status.st_size for blob, status in store.folders.list_blobs() if blob in pinned)
