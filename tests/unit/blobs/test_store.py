"""The store in one process: whole blobs, partial ones, pins and the budget."""

import fcntl
import functools
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from psyche_p2p.blobs import CHUNK_BYTES, BlobError, BlobStore, PartialBlob, SealedBlob
from psyche_p2p.blobs import store as store_module
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.blobs.manifest import split_chunks
from psyche_p2p.common.errors import StorageError, Unavailable
from psyche_p2p.common.ids import BlobHash, RoundIndex
from tests.support.blobs.builders import make_large, make_parameters, make_update
from tests.support.blobs.store import (
    count_pinned_bytes,
    list_blobs,
    list_pinning_rounds,
)

BUDGET = 1 << 26
ROUND = RoundIndex(7)


@pytest.fixture
def store(tmp_path: Path) -> BlobStore:
    return BlobStore.open(tmp_path / "store", BUDGET)


def chunks_of(sealed: SealedBlob) -> list[bytes]:
    return [bytes(chunk) for chunk in split_chunks(sealed.pieces)]


def age(store: BlobStore, blob_hash: BlobHash, seconds: int) -> None:
    os.utime(store.folders.blob(blob_hash), (seconds, seconds))


@pytest.mark.parametrize(
    "make", [make_update, make_parameters, functools.partial(make_large, 3_000_000)]
)
def test_added_blob_can_be_read(store: BlobStore, make: Callable[[], SealedBlob]) -> None:
    sealed = make()
    blob_hash = store.add(sealed)
    assert blob_hash == sealed.blob_hash
    assert store.has(blob_hash)
    assert list_blobs(store) == [blob_hash]
    assert bytes(store.read(blob_hash)) == sealed.to_bytes()
    assert store.manifest(blob_hash) == sealed.manifest


def test_add_is_idempotent(store: BlobStore) -> None:
    sealed = make_update()
    blob_hash = store.add(sealed)
    size_bytes = store.measure_bytes()
    assert store.add(sealed) == blob_hash
    assert len(list_blobs(store)) == 1
    assert store.measure_bytes() == size_bytes


def test_a_blob_appears_only_when_all_of_it_is_there(store: BlobStore) -> None:
    sealed = make_large(2 * CHUNK_BYTES + 5)
    chunks = chunks_of(sealed)
    partial = store.receive(sealed.manifest)
    assert partial is not None
    with partial:
        for index in (2, 0):
            partial.write_chunk(index, chunks[index])
        with pytest.raises(StorageError, match="still lacks 1 chunks"):
            store.publish(partial)
        assert not store.has(sealed.blob_hash)
        assert store.incomplete() == [sealed.blob_hash]
        partial.write_chunk(1, chunks[1])
        store.publish(partial)
    assert bytes(store.read(sealed.blob_hash)) == sealed.to_bytes()
    assert store.incomplete() == []
    assert store.receive(sealed.manifest) is None


@pytest.mark.slow
@settings(max_examples=20)  # every example waits for the disk
@given(kept=st.sets(st.integers(0, 4)))
def test_a_transfer_resumes_with_what_it_had(
    tmp_path_factory: pytest.TempPathFactory, kept: set[int]
) -> None:
    store = BlobStore.open(tmp_path_factory.mktemp("store"), BUDGET)
    sealed = make_large(4 * CHUNK_BYTES + 1)
    chunks = chunks_of(sealed)
    with begin(store, sealed) as partial:
        for index in kept:
            partial.write_chunk(index, chunks[index])
    with begin(store, sealed) as partial:
        assert partial.missing() == sorted(set(range(5)) - kept)
        for index in partial.missing():
            partial.write_chunk(index, chunks[index])
        store.publish(partial)
    assert bytes(store.read(sealed.blob_hash)) == sealed.to_bytes()


def test_a_wrong_chunk_is_refused_before_it_is_written(store: BlobStore) -> None:
    sealed = make_large(2 * CHUNK_BYTES)
    chunks = chunks_of(sealed)
    with begin(store, sealed) as partial:
        for index, data in ((0, chunks[1]), (0, chunks[0][:-1]), (0, b""), (3, chunks[0])):
            with pytest.raises(BlobError):
                partial.write_chunk(index, data)
        assert partial.missing() == [0, 1, 2]
        assert not any(partial.data_path.read_bytes())


@pytest.mark.slow
def test_threads_may_write_chunks_at_once(store: BlobStore) -> None:
    sealed = make_large(20 * CHUNK_BYTES)
    chunks = chunks_of(sealed)
    with begin(store, sealed) as partial:
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(partial.write_chunk, range(21), chunks))
        store.publish(partial)
    assert bytes(store.read(sealed.blob_hash)) == sealed.to_bytes()
    with pytest.raises(StorageError, match="Bad file descriptor"):
        partial.write_chunk(0, chunks[0])


@pytest.mark.slow
@pytest.mark.parametrize("bits", [b"", b"\xff", b"\xff" * 9, b"\xff\xff", b"\x00\x00"])
def test_marked_chunks_are_verified_on_resume(store: BlobStore, bits: bytes) -> None:
    sealed = make_large(9 * CHUNK_BYTES)
    with begin(store, sealed) as partial:
        partial.write_chunk(3, chunks_of(sealed)[3])
        folder = partial.folder
    (folder / "have").write_bytes(bits)
    with begin(store, sealed) as partial:
        believed = set(range(10)) - set(partial.missing())
        assert believed == ({3} if bits == b"\xff\xff" else set())


def test_partial_blob_is_locked_exclusively(store: BlobStore) -> None:
    sealed = make_large(CHUNK_BYTES)
    other = BlobStore.open(store.folders.root, BUDGET)
    with begin(store, sealed), pytest.raises(Unavailable, match="another process is fetching"):
        other.receive(sealed.manifest)
    with begin(other, sealed):
        pass


def test_eviction_publishing_and_pinning_hold_the_lock(
    store: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Making room, the renames of publishing, and pinning: each finds the store's lock taken."""
    seen: list[str] = []

    def watch(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
        def called(*arguments: Any) -> Any:
            with store.folders.lock_file.open() as other, pytest.raises(BlockingIOError):
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
            seen.append(name)
            return original(*arguments)

        return called

    for name in ("_make_room", "sync_folder", "remove_blob"):
        original = getattr(store_module, name)
        monkeypatch.setattr(store_module, name, watch(name, original))
    blob_hash = store.add(make_update())
    monkeypatch.setattr(store, "has", watch("pin", store.has))
    store.pin(blob_hash, ROUND)
    store.remove(blob_hash)
    assert seen == ["_make_room", "sync_folder", "pin", "remove_blob"]


def test_oldest_blob_is_evicted_first(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 3_500_000)
    old, older, new = (make_large(1_000_000, seed) for seed in range(3))
    for seconds, sealed in ((2000, old), (1000, older), (3000, new)):
        age(store, store.add(sealed), seconds)
    store.add(make_large(1_000_000, seed=3))
    assert not store.has(older.blob_hash)
    assert store.has(old.blob_hash)
    assert store.has(new.blob_hash)
    assert store.measure_bytes() <= 3_500_000


def test_store_with_room_is_not_scanned_for_every_blob(
    store: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each update would cost more than the last, up to a hundred thousand blobs."""
    listed: list[int] = []

    def pinned(_folders: StoreFolders) -> dict[BlobHash, RoundIndex]:
        listed.append(len(list_blobs(store)))
        return {}

    monkeypatch.setattr(StoreFolders, "pinned", pinned)
    for seed in range(20):
        store.add(make_large(100_000, seed))
    assert listed == [0]


@pytest.mark.slow
def test_full_store_is_scanned_only_to_evict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise rounds would slow down as the store fills, and stay slow once it is full."""
    scans: list[StoreFolders] = []

    def pinned(folders: StoreFolders) -> dict[BlobHash, RoundIndex]:
        scans.append(folders)
        return {}

    budget = 6_400_000
    node, trainer = BlobStore.open(tmp_path, budget), BlobStore.open(tmp_path, budget)
    for seed in range(6):
        (node, trainer)[seed % 2].add(make_large(1_000_000, seed))
    monkeypatch.setattr(StoreFolders, "pinned", pinned)
    for seed in range(60):
        (node, trainer)[seed % 2].add(make_large(8000, seed))
    assert len(scans) == 1
    assert node.measure_bytes() <= budget


def test_small_blobs_count_with_the_space_that_their_files_take(tmp_path: Path) -> None:
    budget = 10 * 4096
    store = BlobStore.open(tmp_path, budget)
    for seed in range(8):
        store.add(make_large(1000, seed))
    files = [path for path in store.folders.blobs.rglob("*") if path.is_file()]
    assert 0 < 4096 * len(files) <= budget  # a blob and its manifest take a block each


def test_blob_pinned_by_a_recent_round_is_not_evicted(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 2_500_000)
    held, free = make_large(1_000_000, 0), make_large(1_000_000, 1)
    age(store, store.add(held), 1000)
    age(store, store.add(free), 2000)
    assert store.pin(held.blob_hash, ROUND)
    store.add(make_large(1_000_000, 2))
    assert store.has(held.blob_hash)
    assert not store.has(free.blob_hash)
    assert count_pinned_bytes(store) == held.manifest.size_bytes


@pytest.mark.slow
def test_full_store_evicts_earliest_rounds_but_not_the_latest(
    tmp_path: Path,
) -> None:
    store = BlobStore.open(tmp_path, 6_500_000)
    blobs = [store.add(make_large(1_000_000, seed)) for seed in range(6)]
    for index, blob_hash in enumerate(reversed(blobs)):
        store.pin(blob_hash, RoundIndex(index))
    store.add(make_large(1_300_000, 6))
    assert [store.has(blob_hash) for blob_hash in blobs] == [True] * 5 + [False]
    with pytest.raises(StorageError, match="too much of that is held"):
        store.add(make_large(3_000_000, 7))
    assert len(list_blobs(store)) == 6


def test_blob_pinned_for_ever_does_not_make_the_open_round_look_old(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 2_500_000)
    store.pin(store.add(make_large(1_000_000, 0)), store_module.ALWAYS)
    update = store.add(make_large(1_000_000, 1))
    store.pin(update, ROUND)
    with pytest.raises(StorageError, match="too much of that is held"):
        store.add(make_large(1_000_000, 2))
    assert store.has(update)


def test_snapshot_frees_the_rounds_that_it_includes(tmp_path: Path) -> None:
    """Otherwise two snapshots in a row would keep a small store from ever taking the next round."""
    store = BlobStore.open(tmp_path, 3_500_000)
    older, newest, update = (store.add(make_large(1_000_000, seed)) for seed in range(3))
    store.pin(older, RoundIndex(ROUND - 1))
    store.pin(newest, ROUND)
    store.pin(newest, store_module.ALWAYS)
    store.pin(update, ROUND)
    store.pin(store.add(make_large(1_000_000, 3)), ROUND)
    assert not store.has(older)
    with pytest.raises(StorageError, match="too much of that is held"):
        store.add(make_large(1_000_000, 4))
    assert store.has(newest)
    assert store.has(update)


def test_blob_that_cannot_fit_evicts_nothing(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 2_500_000)
    held, free = make_large(1_000_000, 0), make_large(1_000_000, 1)
    store.add(held)
    store.add(free)
    store.pin(held.blob_hash, ROUND)
    with pytest.raises(StorageError, match="may hold 2500000, and too much of that is held"):
        store.add(make_large(2_000_000, 2))
    assert store.has(held.blob_hash)
    assert store.has(free.blob_hash)
    assert store.incomplete() == []


def test_received_blobs_leave_a_reserve_for_local_ones(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 2_000_000)
    theirs, more = make_large(1_700_000, 0), make_large(200_000, 1)
    with begin(store, theirs):
        with pytest.raises(StorageError, match="may hold 1750000"):
            store.receive(more.manifest)
        store.add(more)
    assert store.has(more.blob_hash)


def test_abandoned_transfer_is_evicted_and_active_one_is_not(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 2_700_000)
    sealed, small = make_large(2_000_000), make_large(300_000, 2)
    store.add(small)
    with begin(store, sealed), pytest.raises(StorageError, match="or being fetched"):
        store.add(make_large(1_000_000, 1))
    assert store.incomplete() == [sealed.blob_hash]
    assert store.has(small.blob_hash)
    store.add(make_large(1_000_000, 1))
    assert store.incomplete() == []


def test_blob_can_be_pinned_before_it_arrives(store: BlobStore) -> None:
    sealed = make_update()
    assert not store.pin(sealed.blob_hash, ROUND)
    store.add(sealed)
    assert store.pin(sealed.blob_hash, ROUND)
    assert store.pin(sealed.blob_hash, RoundIndex(8))
    assert list_pinning_rounds(store, sealed.blob_hash) == [7, 8]
    store.release_rounds(RoundIndex(8))
    assert list_pinning_rounds(store, sealed.blob_hash) == [8]
    store.unpin(sealed.blob_hash, RoundIndex(8))
    store.unpin(sealed.blob_hash, RoundIndex(8))
    assert list_pinning_rounds(store, sealed.blob_hash) == []
    assert count_pinned_bytes(store) == 0


def test_a_reader_keeps_a_blob_that_is_removed(store: BlobStore) -> None:
    sealed = make_large(3 * CHUNK_BYTES)
    data = store.read(store.add(sealed))
    store.remove(sealed.blob_hash)
    assert not store.has(sealed.blob_hash)
    assert bytes(data) == sealed.to_bytes()
    with pytest.raises(StorageError, match=f"{sealed.blob_hash.hex()} is not in this store"):
        store.read(sealed.blob_hash)


@pytest.mark.parametrize("damage", [None, b"", b"junk"])
def test_lost_manifest_is_rebuilt(store: BlobStore, damage: bytes | None) -> None:
    sealed = make_large(2 * CHUNK_BYTES)
    path = store.folders.manifest(store.add(sealed))
    path.unlink()
    if damage is not None:
        path.write_bytes(damage)
    assert store.manifest(sealed.blob_hash) == sealed.manifest
    assert path.exists()


@pytest.mark.parametrize("name", [b"", b"../../../etc/passwd", bytes(31), bytes(33)])
def test_nothing_but_a_hash_becomes_a_path(store: BlobStore, name: bytes) -> None:
    store.pin(BlobHash(bytes(32)), ROUND)
    for call in (
        store.has,
        store.read,
        store.manifest,
        store.remove,
        lambda blob: store.pin(blob, ROUND),
    ):
        with pytest.raises(ValueError, match="32 bytes"):
            call(BlobHash(name))
    with pytest.raises(ValueError, match="32 bytes"):
        store.pin(BlobHash(name), ROUND)
    with pytest.raises(ValueError, match="no round"):
        store.pin(BlobHash(bytes(32)), RoundIndex(-1))


def test_a_link_out_of_the_store_is_not_followed(store: BlobStore, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"secret")
    blob_hash = make_update().blob_hash
    path = store.folders.blob(blob_hash)
    path.parent.mkdir()
    path.symlink_to(secret)
    with pytest.raises(StorageError, match="cannot read"):
        store.read(blob_hash)


def test_a_folder_that_cannot_be_used_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageError, match=r"cannot make a blob store in .*file"):
        BlobStore.open(tmp_path / "file", BUDGET)


def begin(store: BlobStore, sealed: SealedBlob) -> PartialBlob:
    partial = store.receive(sealed.manifest)
    assert partial is not None
    return partial


def test_mapped_blob_is_not_evicted_since_that_would_free_no_space(store: BlobStore) -> None:
    oldest, newer = (store.add(make_large(BUDGET // 3, seed)) for seed in range(2))
    view = store.read(oldest)
    store.add(make_large(BUDGET // 3, 2))
    assert (store.has(oldest), store.has(newer)) == (True, False)
    del view
    store.add(make_large(BUDGET // 3, 3))
    assert not store.has(oldest)


def test_temporary_file_takes_from_the_budget_while_it_is_mapped(store: BlobStore) -> None:
    assert store.can_map(BUDGET // 2)
    mapped = store.map_temporary(BUDGET // 2)
    assert not store.can_map(BUDGET // 4)
    with pytest.raises(StorageError, match="raise --max-disk"):
        store.map_temporary(BUDGET // 4)  # the last quarter is for the open rounds
    assert store.measure_bytes() > len(mapped)
    del mapped
    assert store.measure_bytes() == 0
