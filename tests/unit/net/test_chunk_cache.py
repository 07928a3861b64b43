"""The cache of served chunks."""

from psyche_p2p.common.ids import BlobHash
from psyche_p2p.net.bulk.chunks import CACHED_CHUNKS, ChunkCache


def test_small_updates_of_old_rounds_do_not_pile_up() -> None:
    cache = ChunkCache()
    keys = [(BlobHash(number.to_bytes(32, "big")), 0) for number in range(1000)]
    for key in keys:
        cache.put(key, b"a small update")
    assert [key for key in keys if cache.get(key) is not None] == keys[-CACHED_CHUNKS:]
