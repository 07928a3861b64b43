"""The chunk manifest, which makes each 1 MiB chunk of a blob verifiable on its own.

A blob's hash is the BLAKE3 of its encoded manifest, which lists the BLAKE3 of every chunk. A peer
that knows the hash can thus fetch the manifest and each chunk from different untrusted peers, and
attribute bad data at once.
"""

from collections.abc import Iterable, Iterator

from psyche_p2p.common.errors import ExitCode, RemoteError, WireError
from psyche_p2p.common.ids import BlobHash, short_id
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.wire import ChunkManifest, decode, encode, max_encoded_bytes

CHUNK_BYTES = 1 << 20
# The encoded size of one chunk's hash, and of the blob's size, in a manifest. Both include the
# bytes that protobuf puts before a value.
_HASH_BYTES = 34
_SIZE_BYTES = 10
MAX_BLOB_BYTES = (max_encoded_bytes(ChunkManifest) - _SIZE_BYTES) // _HASH_BYTES * CHUNK_BYTES
"""The size in bytes of the largest blob that a manifest can describe."""
Buffer = bytes | bytearray | memoryview


class BlobError(RemoteError):
    """Untrusted bytes that are not a valid blob, chunk or manifest."""

    exit_code = ExitCode.INVALID


def count_chunks(size_bytes: int) -> int:
    """Return the number of chunks in a blob; the last may be short, none is empty."""
    return (size_bytes + CHUNK_BYTES - 1) // CHUNK_BYTES


def chunk_length(manifest: ChunkManifest, index: int) -> int:
    """Return the size of a chunk: 1 MiB, or less for the last."""
    if not 0 <= index < len(manifest.chunks):
        raise BlobError(f"there is no chunk {index}, the blob has {len(manifest.chunks)}")
    return min(CHUNK_BYTES, manifest.size_bytes - index * CHUNK_BYTES)


def is_chunk(manifest: ChunkManifest, index: int, data: Buffer) -> bool:
    """Return whether `data` matches the manifest's chunk at `index`."""
    if len(data) != chunk_length(manifest, index):
        return False
    return hash_bytes(data) == manifest.chunks[index]


def compute_manifest(pieces: Iterable[Buffer]) -> ChunkManifest:
    """Compute the manifest of a blob that is given as buffers of any size, a chunk at a time."""
    hashes = []
    size_bytes = 0
    for chunk in split_chunks(pieces):
        hashes.append(BlobHash(hash_bytes(chunk)))
        size_bytes += len(chunk)
    return ChunkManifest(size_bytes, tuple(hashes))


def compute_blob_hash(manifest: ChunkManifest) -> BlobHash:
    """Return the hash of the blob that a manifest describes."""
    return BlobHash(hash_bytes(encode(manifest)))


def decode_manifest(data: bytes, blob_hash: BlobHash, max_bytes: int) -> ChunkManifest:
    """Decode untrusted bytes as the manifest of `blob_hash`, or raise BlobError.

    The manifest of a blob larger than `max_bytes` is rejected, so that no chunk of it is fetched.
    """
    if hash_bytes(data) != blob_hash:
        raise BlobError(f"these bytes are not the manifest of blob {short_id(blob_hash)}")
    try:
        manifest = decode(ChunkManifest, data)
    except WireError as error:
        raise BlobError(f"the manifest of blob {short_id(blob_hash)}: {error}") from error
    if not 0 < manifest.size_bytes <= max_bytes:
        raise BlobError(f"a blob of {manifest.size_bytes} bytes, 1 to {max_bytes} are allowed")
    if len(manifest.chunks) != count_chunks(manifest.size_bytes):
        raise BlobError(
            f"a manifest of {len(manifest.chunks)} chunks for {manifest.size_bytes} bytes, "
            f"which are {count_chunks(manifest.size_bytes)}"
        )
    return manifest


def split_chunks(pieces: Iterable[Buffer]) -> Iterator[Buffer]:
    """Regroup buffers of any size into 1 MiB chunks. A chunk within one buffer is not copied."""
    pending = bytearray()
    for piece in pieces:
        view = memoryview(piece).cast("B")
        begin = 0
        if pending:  # first complete the chunk that earlier buffers began
            begin = min(CHUNK_BYTES - len(pending), len(view))
            pending += view[:begin]
            if len(pending) == CHUNK_BYTES:
                yield bytes(pending)
                pending.clear()
        while len(view) - begin >= CHUNK_BYTES:
            yield view[begin : begin + CHUNK_BYTES]
            begin += CHUNK_BYTES
        pending += view[begin:]
    if pending:
        yield bytes(pending)
