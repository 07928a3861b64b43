"""The WAL and the commitment file: round trips, torn writes and corruption."""

import errno
import tempfile
from pathlib import Path

import pytest

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.ids import BatchInterval, BlobHash, EpochIndex, Height, RoundIndex, RunId
from psyche_p2p.consensus.effects import WalRecord
from psyche_p2p.node.storage.wal import CommitmentFile, FileWal, open_wal
from psyche_p2p.wire import Commitment, VoteStep
from tests.support.consensus.toy import RUN, make_vote, signers

SIGNERS = signers(4)
END_MARK_BYTES = 4


def _record(height: int, view: int = 0) -> WalRecord:
    own = make_vote(SIGNERS[0], VoteStep.PRECOMMIT, None, view, height)
    reason = make_vote(SIGNERS[1], VoteStep.PREVOTE, None, view, height)
    return WalRecord(Height(height), own, (reason,))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "votes.wal"


@pytest.fixture
def wal(path: Path) -> FileWal:
    wal = FileWal(path, RUN)
    wal.create()
    return wal


def test_appended_records_are_loaded(path: Path) -> None:
    wal = FileWal(path, RUN)
    wal.create()
    records = [_record(1), _record(1, view=1), _record(2)]
    for record in records:
        wal.append(record)
    assert FileWal(path, RUN).load() == records


@pytest.mark.parametrize(("through", "kept"), [(1, (2, 3, 3)), (2, (3, 3)), (9, (3, 3))])
def test_decided_heights_are_pruned_but_never_the_newest(
    wal: FileWal, through: int, kept: tuple[int, ...]
) -> None:
    wal.append(_record(1))
    wal.load()
    for height in (1, 2, 3, 3):
        wal.append(_record(height))
    wal.forget_through(Height(through))
    assert wal.load() == [_record(height) for height in kept]


@pytest.mark.slow
@pytest.mark.parametrize("filler", [b"", b"\0"], ids=["cut", "zeroed"])
def test_write_torn_at_any_byte_is_dropped_or_completed(
    path: Path, wal: FileWal, filler: bytes
) -> None:
    wal.append(_record(1))
    kept = path.read_bytes()
    wal.append(_record(2))
    whole = path.read_bytes()
    for end in range(len(kept), len(whole)):
        torn = whole[:end] + filler * (len(whole) - end)
        path.write_bytes(torn)
        wal.load()
        has_body = torn.startswith(whole[:-END_MARK_BYTES])
        assert path.read_bytes() == (whole if has_body else kept)


def test_zeros_in_a_record_that_was_synced_are_no_torn_write(path: Path, wal: FileWal) -> None:
    wal.append(_record(1))
    first = path.read_bytes()
    wal.append(_record(2))
    before_its_end_mark = first[: -END_MARK_BYTES - 8] + bytes(8) + first[-END_MARK_BYTES:]
    over_the_next_record = first[:-40].ljust(path.stat().st_size, b"\0")
    for damaged in (before_its_end_mark, over_the_next_record):
        path.write_bytes(damaged)
        with pytest.raises(StorageError, match="damaged"):
            wal.load()


def test_trailing_zeros_are_a_torn_write(path: Path, wal: FileWal) -> None:
    wal.append(_record(1))
    kept = path.read_bytes()
    path.write_bytes(kept + bytes(5000))
    assert open_wal(path, RUN).load() == [_record(1)]
    assert path.read_bytes() == kept


def test_torn_write_on_a_full_disk_loses_no_records(
    path: Path, wal: FileWal, monkeypatch: pytest.MonkeyPatch
) -> None:
    wal.append(_record(1))
    kept = path.read_bytes()
    path.write_bytes(kept + b"half")

    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "no room")

    monkeypatch.setattr(tempfile, "mkstemp", fail)
    opened = open_wal(path, RUN)
    assert opened.is_whole
    assert opened.load() == [_record(1)]
    assert path.read_bytes() == kept


def test_unreadable_wal_is_not_moved_aside(
    path: Path, wal: FileWal, monkeypatch: pytest.MonkeyPatch
) -> None:
    wal.append(_record(1))

    def fail(_: Path) -> bytes:
        raise OSError(errno.EIO, "the disk is away")

    with monkeypatch.context() as patched:
        patched.setattr(Path, "read_bytes", fail)
        with pytest.raises(StorageError, match="cannot read"):
            open_wal(path, RUN)
    assert wal.load() == [_record(1)]


@pytest.mark.slow
def test_no_flipped_bit_loses_a_record_unnoticed(path: Path, wal: FileWal) -> None:
    wal.append(_record(1))
    wal.append(_record(2))
    whole = path.read_bytes()
    for index in range(len(whole)):
        damaged = bytearray(whole)
        damaged[index] ^= 0x40
        path.write_bytes(damaged)
        assert wal.find_damage() is not None or wal.load() == [_record(1), _record(2)]


def test_another_runs_wal_is_refused(path: Path, wal: FileWal) -> None:
    with pytest.raises(StorageError, match="not this run's"):
        FileWal(path, RunId(b"o" * 32)).load()


def test_missing_wal_is_reported_and_existing_wal_is_not_overwritten(path: Path) -> None:
    wal = FileWal(path, RUN)
    with pytest.raises(StorageError, match="cannot read"):
        wal.load()
    wal.create()
    with pytest.raises(StorageError):
        wal.create()


def test_corrupt_wal_is_moved_aside_and_its_replacement_is_incomplete(
    path: Path, wal: FileWal
) -> None:
    wal.append(_record(1))
    assert open_wal(path, RUN).is_whole
    damaged = path.read_bytes()[:-8] + b"damaged!"
    path.write_bytes(damaged)
    opened = open_wal(path, RUN)
    assert not opened.is_whole
    assert opened.load() == []
    assert path.with_name("votes.wal.damaged").read_bytes() == damaged


def test_lost_wal_stays_incomplete_across_restarts(
    path: Path,
) -> None:
    for _ in range(3):
        assert not open_wal(path, RUN).is_whole
    open_wal(path, RUN).note_whole()
    assert open_wal(path, RUN).is_whole


COMMITMENTS = tuple(
    Commitment(
        epoch=EpochIndex(2),
        round=RoundIndex(index),
        batch=BatchInterval(100, 104),
        blob_hash=BlobHash(bytes(32)),
        size_bytes=1000,
        payload_hash=BlobHash(bytes(32)),
        tokens_per_s=500,
    )
    for index in (19, 20)
)


def test_written_commitments_replace_earlier_ones(tmp_path: Path) -> None:
    path = tmp_path / "commitments"
    for several in (COMMITMENTS, COMMITMENTS[1:]):
        CommitmentFile(path).write(several)
        assert CommitmentFile(path).load(may_be_lost=True) == several


def test_empty_commitment_file_is_distinct_from_a_lost_one(tmp_path: Path) -> None:
    path = tmp_path / "commitments"
    for _ in range(2):  # a returning peer without a file has lost it
        assert CommitmentFile(path).load(may_be_lost=True) is None
    assert CommitmentFile(path).load(may_be_lost=False) == ()
    assert CommitmentFile(path).load(may_be_lost=True) == ()


def test_commitments_with_any_flipped_bit_are_lost(tmp_path: Path) -> None:
    """Signed anew, a changed commitment would convict its peer."""
    path = tmp_path / "commitments"
    CommitmentFile(path).write(COMMITMENTS[:1])
    whole = path.read_bytes()
    for index in range(len(whole)):
        damaged = bytearray(whole)
        damaged[index] ^= 1
        path.write_bytes(damaged)
        assert CommitmentFile(path).load(may_be_lost=False) is None
