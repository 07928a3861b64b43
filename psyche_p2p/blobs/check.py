"""Verify a stored blob, and turn a corrupted one into a partial blob, which a fetch completes.

A corrupted blob keeps its good chunks, so a flipped bit costs 1 MiB of traffic, not the whole blob.
If the blob's manifest is lost too, no chunk can be verified, and the blob is deleted.
"""

from psyche_p2p.blobs.folders import hold_lock
from psyche_p2p.blobs.manifest import CHUNK_BYTES, compute_blob_hash, compute_manifest
from psyche_p2p.blobs.partial import PartialBlob, count_bitmap_bytes, open_partial
from psyche_p2p.blobs.store import BlobStore, read_manifest, remove_blob
from psyche_p2p.common.files import translate_os_errors
from psyche_p2p.common.ids import BlobHash, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.wire import ChunkManifest

_log = get_logger(__name__)
_WRITABLE = 0o644


def check_blob(store: BlobStore, blob_hash: BlobHash) -> bool:
    """Return whether a blob is stored and intact, and take it out of the store if it is corrupted.

    A corrupted blob becomes a partial blob or, if its manifest is lost too, is deleted.
    """
    if not store.has(blob_hash):
        return False
    if _is_intact(store, blob_hash):
        return True
    _log.warning("a damaged blob is set aside, to be fetched again", blob=short_id(blob_hash))
    manifest = read_manifest(store.folders.manifest(blob_hash), blob_hash)
    if manifest is None:
        store.remove(blob_hash)
    else:
        _demote_to_partial(store, manifest)
    return False


def _is_intact(store: BlobStore, blob_hash: BlobHash) -> bool:
    """Hash the file without mmap, so that a bad sector raises an error and not SIGBUS."""
    try:
        with store.folders.blob(blob_hash).open("rb", buffering=0) as file:
            manifest = compute_manifest(iter(lambda: file.read(CHUNK_BYTES), b""))
    except OSError:
        return False
    return compute_blob_hash(manifest) == blob_hash


def _demote_to_partial(store: BlobStore, manifest: ChunkManifest) -> None:
    """Make a corrupted blob partial. Its chunks are verified when a fetch resumes it."""
    blob_hash = compute_blob_hash(manifest)
    partial = open_partial(store.folders.partial(blob_hash), manifest, wait=True)
    with partial:
        with translate_os_errors("cannot take apart", partial.folder):
            is_ours = _move_into(store, partial)
        if not is_ours:
            partial.abandon()


def _move_into(store: BlobStore, partial: PartialBlob) -> bool:
    """Move the blob's file into `partial`, with all chunks to be checked; False if it is gone."""
    path = store.folders.blob(partial.blob_hash)
    with hold_lock(store.folders.lock_file):
        if not path.exists():
            return False  # evicted, or taken apart by another check
        # Every chunk is marked as present: `PartialBlob.resume` then finds the bad ones.
        bits = b"\xff" * count_bitmap_bytes(len(partial.manifest.chunks))
        (partial.folder / "have").write_bytes(bits)
        path.chmod(_WRITABLE)
        path.replace(partial.data_path)
        remove_blob(store.folders, partial.blob_hash)
    return True
