"""The block log on disk: reading back, torn writes and corruption."""

import os
from contextlib import closing
from itertools import accumulate
from pathlib import Path
from random import Random

import pytest

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.ids import Height
from psyche_p2p.coordinator.log_format import (
    BrokenLog,
    begin_log,
    encode_log_entry,
    encode_log_head,
)
from psyche_p2p.node.storage.block_log import BlockLog, DamagedLog, read_log_head
from tests.support.coordinator.recorded import Recorded
from tests.support.coordinator.world import make_config

LOG = Recorded(make_config())


def filled(path: Path) -> BlockLog:
    store = BlockLog.create(path, LOG.head)
    for decided in LOG.decided:
        store.append(decided)
    return store


def test_appended_blocks_are_read_back_after_reopening(tmp_path: Path) -> None:
    filled(tmp_path / "log").close()
    again = BlockLog.open(tmp_path / "log")
    assert again.head == LOG.head
    assert again.height == len(LOG.decided)
    assert tuple(again.blocks(Height(1), 1000)) == tuple(LOG.decided)
    assert list(again.blocks(Height(again.height + 1), 5)) == []
    assert [decided.block.height for decided in again.blocks(Height(2), 2)] == [2, 3]


def test_block_is_synced_on_a_system_without_fdatasync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = BlockLog.create(tmp_path / "log", LOG.head)
    sizes: list[int] = []
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    store.append(LOG.decided[0])
    assert sizes == [store.path.stat().st_size]


@pytest.mark.slow
@pytest.mark.parametrize("filler", [b"", b"\0"], ids=["cut", "zeroed"])
def test_entry_torn_at_any_byte_is_dropped_and_can_be_rewritten(
    tmp_path: Path, filler: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)  # a thousand would take seconds
    path = tmp_path / "log"
    kept = encode_log_head(LOG.head) + encode_log_entry(LOG.decided[0])
    whole = kept + encode_log_entry(LOG.decided[1])
    for end in range(len(kept), len(whole.rstrip(b"\0"))):
        path.write_bytes(whole[:end] + filler * (len(whole) - end))
        BlockLog.open(path).close()
        assert path.read_bytes() == kept
    BlockLog.open(path).append(LOG.decided[1])
    assert path.read_bytes() == whole


@pytest.mark.slow
def test_each_of_100_flipped_bits_leaves_the_blocks_before_it(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with closing(filled(path)) as store:
        store.back_up(begin_log(LOG.head))
    whole = path.read_bytes()
    sizes = (len(encode_log_entry(decided)) for decided in LOG.decided)
    starts = list(accumulate(sizes, initial=len(encode_log_head(LOG.head))))
    for bit in Random(0).sample(range(8 * len(whole)), 100):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        path.write_bytes(damaged)
        assert read_log_head(path) == LOG.head
        BlockLog.open(path).close()
        if bit // 8 < starts[0]:
            assert path.read_bytes() == whole
        else:
            cut = max(start for start in starts if start <= bit // 8)
            assert path.read_bytes() == whole[:cut]
            assert (tmp_path / "log.damaged").read_bytes() == damaged[cut:]


def test_damaged_backup_is_ignored(tmp_path: Path) -> None:
    filled(tmp_path / "log").back_up(begin_log(LOG.head))
    backup = tmp_path / "log.backup"
    backup.write_bytes(backup.read_bytes().replace(LOG.head.signature, bytes(64)))
    store = BlockLog.open(tmp_path / "log")
    assert (store.head, store.height, store.backup) == (LOG.head, len(LOG.decided), None)


def test_trailing_zeros_are_dropped(tmp_path: Path) -> None:
    path = tmp_path / "log"
    filled(path).close()
    whole = path.read_bytes()
    path.write_bytes(whole + bytes(5000))
    store = BlockLog.open(path)
    assert store.height == len(LOG.decided)
    assert path.read_bytes() == whole


def test_out_of_order_block_is_refused(tmp_path: Path) -> None:
    store = BlockLog.create(tmp_path / "log", LOG.head)
    with pytest.raises(StorageError, match="block 2 does not follow 0"):
        store.append(LOG.decided[1])


def test_block_that_is_damaged_while_the_log_is_open_is_not_served(tmp_path: Path) -> None:
    store = filled(tmp_path / "log")
    signature = LOG.decided[-1].certificate.signatures[0].signature
    store.path.write_bytes(store.path.read_bytes().replace(signature, bytes(64)))
    store.require_intact()
    with pytest.raises(DamagedLog):
        store.blocks(store.height, 1)
    with pytest.raises(DamagedLog):
        store.require_intact()


@pytest.mark.parametrize("content", [b"", b"hello", b"\xff" * 64])
def test_other_file_is_not_opened_as_a_log(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "log").write_bytes(content)
    with pytest.raises((StorageError, BrokenLog)):
        BlockLog.open(tmp_path / "log")
