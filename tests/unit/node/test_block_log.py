"""The block log on disk: reading back, torn writes and corruption."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from psyche_p2p.coordinator.log_format import BrokenLog, encode_log_head
from psyche_p2p.errors import StorageError
from psyche_p2p.ids import Height
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.wire import encode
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


def test_truncated_entry_is_dropped_and_can_be_rewritten(tmp_path: Path) -> None:
    path = tmp_path / "log"
    store = filled(path)
    store.close()
    whole = path.read_bytes()
    last = len(whole) - len(encode_log_head(LOG.head))
    for cut in range(1, min(last, 200), 7):
        path.write_bytes(whole[:-cut])
        torn = BlockLog.open(path)
        assert torn.height < len(LOG.decided)
        for decided in LOG.decided[torn.height :]:
            torn.append(decided)
        torn.close()
        assert path.read_bytes() == whole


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


def test_a_damaged_block_is_named_when_it_is_read(tmp_path: Path) -> None:
    path = tmp_path / "log"
    filled(path).close()
    whole = path.read_bytes()
    begin = whole.rindex(encode(LOG.decided[-1]))
    path.write_bytes(whole[:begin] + b"\xff" + whole[begin + 1 :])  # no field has such a tag
    store = BlockLog.open(path)
    assert store.height == len(LOG.decided)
    with pytest.raises(StorageError, match=f"block {store.height} in .* is damaged"):
        store.blocks(store.height, 1)


@pytest.mark.parametrize("content", [b"", b"hello", b"\xff" * 64])
def test_other_file_is_not_opened_as_a_log(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "log").write_bytes(content)
    with pytest.raises((StorageError, BrokenLog)):
        BlockLog.open(tmp_path / "log")
