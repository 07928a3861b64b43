"""What binds this peer, on disk: its votes and its commitments, each written before it is sent.

The write-ahead log holds checksummed records after a header that names the run:

    file    = header record*
    header  = "psyche-p2p wal 1\n" run_id
    record  = prefix body
    prefix  = u32le length of the body, BLAKE3(length) cut to 4 bytes, BLAKE3(body) cut to 16 bytes

The body is a StoredStatement. The file may end before its last record does, or have zeros in its
place: that is a write which a crash cut short, its statement was never sent, and it is dropped.
Anything else that does not check is damage, and the peer must not vote as if it remembered
(`consensus.wal`).
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from psyche_p2p.consensus.effects import WalRecord
from psyche_p2p.consensus.wal import decode_record, encode_record
from psyche_p2p.errors import StorageError, WireError
from psyche_p2p.files import storage_error, sync_folder, write_atomically
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import BlockHash, Height, RunId
from psyche_p2p.log import get_logger
from psyche_p2p.wire import Commitment, FrameDecoder, decode, encode, encode_frame

_MAGIC = b"psyche-p2p wal 1\n"
_LENGTH_BYTES = 4
_LENGTH_CHECK_BYTES = 4
_BODY_CHECK_BYTES = 16
_PREFIX_BYTES = _LENGTH_BYTES + _LENGTH_CHECK_BYTES + _BODY_CHECK_BYTES
_log = get_logger(__name__)
_CURE = "move the file away and start again: the peer votes once it has caught up"
_MAX_FRAME_BYTES = 1 << 12
_COMMITMENTS_CURE = "move it away and start again: the peer lets the rounds pass that are open now"


class FileWal:
    """One peer's write-ahead log in one run."""

    def __init__(self, path: Path, run_id: RunId) -> None:
        self._path = path
        self._gap = path.with_name(path.name + ".incomplete")
        """There while something that bound this peer may be missing in the log."""
        self._header = _MAGIC + run_id
        self._run_id = run_id
        self._latest: Height | None = None

    def create(self) -> None:
        """Begin an empty log, for a peer that never spoke in this run; refuses an existing one."""
        write_atomically(self._path, self._header, mode=0o600, replace=False)

    @property
    def is_whole(self) -> bool:
        """Whether everything is here that still binds this peer, as far as this disk knows."""
        return not self._gap.exists()

    def note_gap(self) -> None:
        """What bound this peer may be lost, and stays so however often it is started again."""
        write_atomically(self._gap, b"", mode=0o600)

    def note_whole(self) -> None:
        """Nothing that is missing here binds this peer any more."""
        if self.is_whole:
            return
        try:
            self._gap.unlink()
            sync_folder(self._gap.parent)
        except OSError as error:
            raise storage_error("cannot remove", self._gap, error) from error

    def has_founded(self, genesis: BlockHash) -> bool:
        """Whether this log is as old as the run: this peer's signature of its beginning is here."""
        founding = [one.own.message for one in self.load() if one.height == 0]
        return any(vote.block_hash == genesis for vote in founding)

    def append(self, record: WalRecord) -> None:
        """Keep a record; on return it survives a power cut."""
        body = encode_record(record)
        try:
            with self._path.open("r+b") as file:
                file.seek(0, os.SEEK_END)
                file.write(_frame(body))
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise storage_error("cannot write", self._path, error) from error
        self._latest = record.height

    def load(self) -> list[WalRecord]:
        """Every record, oldest first; StorageError if the log is missing or damaged.

        A write cut short at the end is removed from the file, so that the next append follows a
        whole record.
        """
        data = self._read()
        records, end = self._parse(data)
        if end < len(data):
            try:
                os.truncate(self._path, end)  # on a full disk, too: it may have cut the write short
            except OSError as error:
                raise storage_error("cannot write", self._path, error) from error
        return records

    def find_damage(self) -> StorageError | None:
        """What is wrong with the file; that it cannot be read now is raised, and no damage."""
        data = self._read()
        try:
            self._parse(data)
        except StorageError as error:
            return error
        return None

    def _parse(self, data: bytes) -> tuple[list[WalRecord], int]:
        """Every record, and where the last one ends; StorageError if anything else is there."""
        if not data.startswith(self._header):
            raise StorageError(f"{str(self._path)!r} is not this run's write-ahead log", _CURE)
        records, offset = [], len(self._header)
        while (body := self._body_at(data, offset)) is not None:
            records.append(decode_record(body, self._run_id))
            offset += _PREFIX_BYTES + len(body)
        return records, offset

    def forget_through(self, height: Height) -> None:
        """Drop the records of decided heights; usually that is all of them, unread."""
        is_all = self._latest is not None and self._latest <= height
        kept = [] if is_all else [one for one in self.load() if one.height > height]
        frames = (_frame(encode_record(record)) for record in kept)
        write_atomically(self._path, self._header + b"".join(frames), mode=0o600)

    def _read(self) -> bytes:
        try:
            return self._path.read_bytes()
        except OSError as error:
            raise storage_error("cannot read", self._path, error) from error

    def _body_at(self, data: bytes, offset: int) -> bytes | None:
        """The record that begins here; None at the end, or where a write was cut short."""
        prefix = data[offset : offset + _PREFIX_BYTES]
        if len(prefix) < _PREFIX_BYTES or not (any(prefix) or any(data[offset:])):
            return None
        length = int.from_bytes(prefix[:_LENGTH_BYTES], "little")
        body = data[offset + _PREFIX_BYTES : offset + _PREFIX_BYTES + length]
        is_sound = prefix.startswith(_length_prefix(length))
        if is_sound and len(body) < length:
            return None
        if not is_sound or prefix != _prefix(body):
            raise StorageError(f"{str(self._path)!r} is damaged at byte {offset}", _CURE)
        return body


def _frame(body: bytes) -> bytes:
    return _prefix(body) + body


def _prefix(body: bytes) -> bytes:
    return _length_prefix(len(body)) + hash_parts("wal-body", body)[:_BODY_CHECK_BYTES]


def _length_prefix(length: int) -> bytes:
    """The length with a check of its own: a damaged one must not look like a short file."""
    encoded = length.to_bytes(_LENGTH_BYTES, "little")
    return encoded + hash_parts("wal-length", encoded)[:_LENGTH_CHECK_BYTES]


def open_wal(path: Path, run_id: RunId) -> FileWal:
    """The write-ahead log in a file; a damaged one is put aside, and the new one is not whole."""
    wal = FileWal(path, run_id)
    if path.exists():
        damage = wal.find_damage()
        if damage is None:
            return wal
        wal.note_gap()
        aside = path.with_name(path.name + ".damaged")
        _log.error("the write-ahead log is put aside", cause=str(damage), path=str(aside))
        path.replace(aside)
    wal.note_gap()
    wal.create()
    return wal


class CommitmentFile:
    """The commitments of the last rounds, on disk before they are said (`member.rounds`)."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self, *, may_be_lost: bool) -> tuple[Commitment, ...] | None:
        """What an earlier process committed to; None if there may have been a file, and it is lost.

        A StorageError if the file is damaged.
        """
        if not may_be_lost and not self._path.exists():
            self.write(())  # so that the next start knows that nothing was lost
        decoder = FrameDecoder(_MAX_FRAME_BYTES)
        try:
            frames = list(decoder.feed(self._path.read_bytes()))
            decoder.finish()
            return tuple(decode(Commitment, frame) for frame in frames)
        except FileNotFoundError:
            return None
        except WireError as error:
            cause = f"{str(self._path)!r} is damaged: {error.cause}"
            raise StorageError(cause, _COMMITMENTS_CURE) from error
        except OSError as error:
            raise storage_error("cannot read", self._path, error) from error

    def write(self, commitments: Iterable[Commitment]) -> None:
        """Keep these, and no others."""
        data = b"".join(encode_frame(encode(one)) for one in commitments)
        write_atomically(self._path, data, mode=0o600)
