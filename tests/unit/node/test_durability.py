"""What a peer is about to tell others is on its disk first, so that a power cut cannot undo it."""

import os
from pathlib import Path

import pytest

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common.ids import Height
from psyche_p2p.consensus.effects import WalRecord
from psyche_p2p.node.storage.wal import FileWal
from psyche_p2p.wire import VoteStep
from tests.support.blobs.builders import make_update
from tests.support.consensus.toy import RUN, make_vote, signers


class Syncs:
    """A stand-in for `os.fsync` that remembers how much of each file it has made durable."""

    def __init__(self) -> None:
        self._sizes_by_inode: dict[int, int] = {}

    def __call__(self, descriptor: int) -> None:
        status = os.fstat(descriptor)
        self._sizes_by_inode[status.st_ino] = status.st_size

    def has_all_of(self, path: Path) -> bool:
        status = path.stat()
        return self._sizes_by_inode.get(status.st_ino) == status.st_size


@pytest.fixture
def syncs(monkeypatch: pytest.MonkeyPatch) -> Syncs:
    recorder = Syncs()
    monkeypatch.setattr(os, "fsync", recorder)
    return recorder


def test_appended_vote_is_synced(tmp_path: Path, syncs: Syncs) -> None:
    path = tmp_path / "votes.wal"
    wal = FileWal(path, RUN)
    wal.create()
    vote = make_vote(signers(4)[0], VoteStep.PREVOTE, None, 0, 1)
    wal.append(WalRecord(Height(1), vote, ()))
    assert syncs.has_all_of(path)


def test_published_blob_is_synced(tmp_path: Path, syncs: Syncs) -> None:
    store = BlobStore.open(tmp_path, 1 << 26)
    blob_hash = store.add(make_update())
    assert syncs.has_all_of(store.folders.blob(blob_hash))
