"""Write-ahead storage of this peer's votes and commitments: each is persisted before it is sent.

The write-ahead log holds checksummed records after a header that names the run:

    file    = header record*
    header  = "psyche-p2p wal 1\n" run_id
    record  = prefix body 0xffffffff
    prefix  = u32le length of the body, BLAKE3(length) cut to 4 bytes, BLAKE3(body) cut to 16 bytes

The body is a StoredStatement. A torn write leaves the last record cut short, or filled up with
zeros. Its statement was never sent, so the record is dropped. The end mark, 0xffffffff, tells a
torn write from a damaged body that happens to end in zeros. Any other checksum failure is
corruption, and the peer must not vote as if its WAL were complete (`consensus.wal`).
"""

import os
from collections.abc import Iterable
from pathlib import Path

from psyche_p2p.common.errors import StorageError, WireError
from psyche_p2p.common.files import (
    storage_error,
    sync_data,
    sync_folder,
    translate_os_errors,
    write_atomically,
)
from psyche_p2p.common.ids import Height, RunId
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus.effects import WalRecord
from psyche_p2p.consensus.wal import decode_record, encode_record, prune_records
from psyche_p2p.coordinator.log_format import add_checksum, strip_checksum
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.wire import Commitment, FrameDecoder, decode, encode, encode_frame

_MAGIC = b"psyche-p2p wal 1\n"
_LENGTH_BYTES = 4
_LENGTH_CHECK_BYTES = 4
_BODY_CHECK_BYTES = 16
_PREFIX_BYTES = _LENGTH_BYTES + _LENGTH_CHECK_BYTES + _BODY_CHECK_BYTES
_END_MARK = b"\xff" * 4
_log = get_logger(__name__)
_REMEDY = "move the file away and start again: the peer votes once it has caught up"
_MAX_FRAME_BYTES = 1 << 12


class FileWal:
    """One peer's write-ahead log in one run."""

    def __init__(self, path: Path, run_id: RunId) -> None:
        self._path = path
        self._incomplete_marker = path.with_name(path.name + ".incomplete")
        self._header = _MAGIC + run_id
        self._run_id = run_id
        self._records: list[WalRecord] | None = None
        """The content of the file, once it is loaded."""

    def create(self) -> None:
        """Create an empty WAL; an existing file is an error."""
        write_atomically(self._path, self._header, mode=0o600, replace=False)

    @property
    def is_whole(self) -> bool:
        """True unless a record that still binds this peer may be missing."""
        return not self._incomplete_marker.exists()

    def note_gap(self) -> None:
        """Mark the WAL as incomplete; the mark survives restarts."""
        write_atomically(self._incomplete_marker, b"", mode=0o600)

    def note_whole(self) -> None:
        """Mark the WAL as complete: no missing record binds this peer any more."""
        if self.is_whole:
            return
        with translate_os_errors("cannot remove", self._incomplete_marker):
            self._incomplete_marker.unlink()
            sync_folder(self._incomplete_marker.parent)

    def append(self, record: WalRecord) -> None:
        """Append a record and fsync it."""
        body = encode_record(record)
        with translate_os_errors("cannot write", self._path), self._path.open("r+b") as file:
            file.seek(0, os.SEEK_END)
            file.write(_frame(body))
            file.flush()
            os.fsync(file.fileno())
        if self._records is not None:
            self._records.append(record)

    def load(self) -> list[WalRecord]:
        """Read all records, oldest first, or raise StorageError if the WAL is missing or corrupt.

        A torn write at the end is truncated, so that the next append follows a whole record.
        """
        data = self._read()
        records, end = self._parse(data)
        with (
            translate_os_errors("cannot write", self._path),
            self._path.open("r+b", buffering=0) as file,
        ):
            file.truncate(end)  # also works on a full disk, a cause of torn writes
            if records and not data.endswith(_END_MARK, 0, end):
                # The write was torn within the end mark. The body is whole, so it is kept.
                os.pwrite(file.fileno(), _END_MARK, end - len(_END_MARK))
            # A killed process may have left its last record unsynced, and this one may send it.
            sync_data(file.fileno())
        self._records = records
        return list(records)

    def find_damage(self) -> StorageError | None:
        """Return the error for a corrupt file, or None. A read error is raised instead."""
        data = self._read()
        try:
            self._parse(data)
        except StorageError as error:
            return error
        return None

    def _parse(self, data: bytes) -> tuple[list[WalRecord], int]:
        """Return the records and the offset of their end; raise StorageError on corruption."""
        if not data.startswith(self._header):
            raise StorageError(f"{str(self._path)!r} is not this run's write-ahead log", _REMEDY)
        records = []
        offset = len(self._header)
        while (body := self._body_at(data, offset)) is not None:
            records.append(decode_record(body, self._run_id))
            offset += _PREFIX_BYTES + len(body) + len(_END_MARK)
        return records, offset

    def forget_through(self, height: Height) -> None:
        """Drop the records up to a decided height, as `prune_records` allows."""
        kept = prune_records(self.load() if self._records is None else self._records, height)
        frames = (_frame(encode_record(record)) for record in kept)
        write_atomically(self._path, self._header + b"".join(frames), mode=0o600)
        self._records = kept

    def _read(self) -> bytes:
        with translate_os_errors("cannot read", self._path):
            return self._path.read_bytes()

    def _body_at(self, data: bytes, offset: int) -> bytes | None:
        """Return the record body at `offset`; None at the end of the file or at a torn write."""
        prefix = data[offset : offset + _PREFIX_BYTES]
        length = int.from_bytes(prefix[:_LENGTH_BYTES], "little")
        body_end = offset + _PREFIX_BYTES + length
        body = data[offset + _PREFIX_BYTES : body_end]
        if prefix == _prefix(body):
            return body
        # A torn write leaves a beginning of its record, and then nothing or zeros.
        written_end = len(data.rstrip(b"\0"))
        if prefix.startswith(_length_prefix(length)):  # the length is intact
            # a longer file had a later record, so this one was synced
            is_torn = written_end < body_end and len(data) <= body_end + len(_END_MARK)
        else:  # torn only if the write has stopped within the length or its checksum
            is_torn = written_end < offset + _LENGTH_BYTES + _LENGTH_CHECK_BYTES
        if not is_torn:
            raise StorageError(f"{str(self._path)!r} is damaged at byte {offset}", _REMEDY)
        return None


def _frame(body: bytes) -> bytes:
    return _prefix(body) + body + _END_MARK


def _prefix(body: bytes) -> bytes:
    return _length_prefix(len(body)) + hash_parts("wal-body", body)[:_BODY_CHECK_BYTES]


def _length_prefix(length: int) -> bytes:
    """Encode a length with its own checksum: a corrupt one must not look like a torn write."""
    encoded = length.to_bytes(_LENGTH_BYTES, "little")
    return encoded + hash_parts("wal-length", encoded)[:_LENGTH_CHECK_BYTES]


def open_wal(path: Path, run_id: RunId) -> FileWal:
    """Open or create a WAL. A corrupt one is moved aside, and a new one is marked incomplete."""
    wal = FileWal(path, run_id)
    if path.exists():
        damage = wal.find_damage()
        if damage is None:
            return wal
        wal.note_gap()
        aside = path.with_name(path.name + ".damaged")
        _log.error("corrupt write-ahead log moved aside", cause=str(damage), path=str(aside))
        path.replace(aside)
    # The mark comes first, so that a crash cannot leave an empty WAL that passes for whole.
    wal.note_gap()
    wal.create()
    return wal


class CommitmentFile:
    """This peer's recent commitments, persisted before they are sent (`member.rounds`)."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self, *, may_be_lost: bool) -> tuple[Commitment, ...] | None:
        """Read the stored commitments; None if they are damaged, or missing and `may_be_lost`.

        Without `may_be_lost`, a missing file is created empty.
        """
        if not may_be_lost and not self._path.exists():
            self.write(())  # so that the next start knows that nothing was lost
        decoder = FrameDecoder(_MAX_FRAME_BYTES)
        try:
            frames = list(decoder.feed(strip_checksum(self._path.read_bytes())))
            decoder.finish()
            return tuple(decode(Commitment, frame) for frame in frames)
        except FileNotFoundError:
            return None
        except WireError as error:
            _log.warning("damaged commitments: this peer skips the open rounds", cause=error.cause)
            return None
        except OSError as error:
            raise storage_error("cannot read", self._path, error) from error

    def write(self, commitments: Iterable[Commitment]) -> None:
        """Replace the stored commitments."""
        data = b"".join(encode_frame(encode(commitment)) for commitment in commitments)
        write_atomically(self._path, add_checksum(data), mode=0o600)
