"""BLAKE3, the protocol's only hash, and its domain-separated form for structured input."""

from collections.abc import Iterable
from functools import lru_cache

from blake3 import blake3

DIGEST_BYTES = 32
_MIN_THREADED_BYTES = 16 << 20  # below this, starting threads costs more than it saves


def hash_bytes(data: bytes | bytearray | memoryview, threads: int = 1) -> bytes:
    """Return the BLAKE3 digest of a byte string, using `threads` if it is long."""
    return blake3(data, max_threads=threads if len(data) >= _MIN_THREADED_BYTES else 1).digest()


def hash_pieces(pieces: Iterable[bytes | memoryview]) -> bytes:
    """Return the BLAKE3 digest of a byte string that comes in pieces."""
    hasher = blake3()
    for piece in pieces:
        hasher.update(piece)
    return hasher.digest()


def hash_parts(context: str, *parts: bytes) -> bytes:
    """BLAKE3 of several byte strings under a context, so that no two different lists collide.

    The context keys the hash (BLAKE3's `derive_key` mode) and every part is preceded by its length
    as eight bytes, least significant first.
    """
    hasher = _derive_hasher(context).copy()
    for part in parts:
        hasher.update(len(part).to_bytes(8, "little"))
        hasher.update(part)
    return hasher.digest()


@lru_cache(maxsize=256)
def _derive_hasher(context: str) -> blake3:
    """Return a context's hasher, to be copied: deriving its key takes as long as a short hash."""
    return blake3(derive_key_context=f"psyche-p2p/v1/{context}")
