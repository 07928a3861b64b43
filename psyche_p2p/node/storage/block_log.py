"""The run's block log on disk, in the format of `coordinator.log_format`.

A crash may truncate the last entry, and a power cut may leave zeros in its place. Such an entry is
dropped, because it can be fetched again from other peers.
"""

from __future__ import annotations

import io
import os
import shutil
from array import array
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from typing_extensions import Self

from psyche_p2p.coordinator.log_format import (
    MAX_LOG_FRAME_BYTES,
    LogHead,
    decode_log_head,
    encode_log_entry,
    encode_log_head,
)
from psyche_p2p.errors import StorageError, WireError
from psyche_p2p.files import storage_error, write_atomically
from psyche_p2p.ids import Height
from psyche_p2p.log import get_logger
from psyche_p2p.wire import DecidedBlock, FrameDecoder, decode
from psyche_p2p.wire.framing import MAX_VARINT_BYTES, decode_varint

_log = get_logger(__name__)
_HEAD_FRAMES = 4
_CURE = "move the file away: the peer fetches the log again"


class BlockLog:
    """One run's decided blocks, in order from height 1."""

    def __init__(self, path: Path, head: LogHead, descriptor: int, ends: array[int]) -> None:
        self.head = head
        self.path = path
        self._descriptor = descriptor
        self._ends = ends
        """End offsets of the head and of each block: only 8 bytes per block stay in memory."""

    @classmethod
    def create(cls, path: Path, head: LogHead) -> Self:
        """Create a log; an existing file is an error."""
        write_atomically(path, encode_log_head(head), mode=0o600, replace=False)
        return cls.open(path)

    @classmethod
    def open(cls, path: Path) -> Self:
        """Open a log and truncate it to its last whole block; BrokenLog if its head is corrupt."""
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            raise storage_error("cannot open", path, error) from error
        with ExitStack() as undo:
            undo.callback(os.close, descriptor)
            try:
                ends = _scan(descriptor, path)
                begins = (0, *ends[: _HEAD_FRAMES - 1])
                contents = map(partial(_read_frame, descriptor), begins, ends[:_HEAD_FRAMES])
                head = decode_log_head(contents)
                os.ftruncate(descriptor, ends[-1])
            except OSError as error:
                raise storage_error("cannot read", path, error) from error
            undo.pop_all()
        return cls(path, head, descriptor, ends[_HEAD_FRAMES - 1 :])

    @property
    def height(self) -> Height:
        """The height of the last block."""
        return Height(len(self._ends) - 1)

    def append(self, decided: DecidedBlock) -> None:
        """Append the next block and sync it to disk."""
        if decided.block.height != self.height + 1:
            raise StorageError(f"block {decided.block.height} does not follow {self.height}")
        entry, end = encode_log_entry(decided), self._ends[-1]
        try:
            if os.pwrite(self._descriptor, entry, end) != len(entry):
                raise StorageError(f"cannot write {str(self.path)!r}", "free some space")
            os.fdatasync(self._descriptor)
        except OSError as error:
            raise storage_error("cannot write", self.path, error) from error
        self._ends.append(end + len(entry))

    def blocks(self, first: Height, count: int) -> Sequence[DecidedBlock]:
        """Read up to `count` blocks, starting at height `first`."""
        last = min(first + count, self.height + 1)
        return [self._read(height) for height in range(max(first, 1), last)]

    def close(self) -> None:
        os.close(self._descriptor)

    def _read(self, height: int) -> DecidedBlock:
        begin, end = self._ends[height - 1 : height + 1]
        try:
            return decode(DecidedBlock, _read_frame(self._descriptor, begin, end))
        except OSError as error:
            raise storage_error("cannot read", self.path, error) from error
        except WireError as error:
            cause = f"block {height} in {str(self.path)!r} is damaged"
            raise StorageError(cause, _CURE) from error


@contextmanager
def copied_log(path: Path) -> Iterator[BlockLog]:
    """Open a temporary copy of a log that a running peer may be writing."""
    with (
        TemporaryDirectory() as temporary,
        closing(BlockLog.open(Path(shutil.copy(path, temporary)))) as log,
    ):
        yield log


def read_log_head(path: Path) -> LogHead:
    """Read the head of a log that a running peer may be writing."""
    decoder = FrameDecoder(MAX_LOG_FRAME_BYTES)
    try:
        with path.open("rb") as file:
            chunks = iter(partial(file.read, io.DEFAULT_BUFFER_SIZE), b"")
            return decode_log_head(frame for chunk in chunks for frame in decoder.feed(chunk))
    except OSError as error:
        raise storage_error("cannot read", path, error) from error


def _scan(descriptor: int, path: Path) -> array[int]:
    """Return the end offset of every whole frame."""
    end, at = os.fstat(descriptor).st_size, 0
    ends = array("Q")
    while (prefix := _read_prefix(descriptor, at)) is not None:
        size, used = prefix
        is_in_head = len(ends) < _HEAD_FRAMES  # nothing else can be empty
        if size > MAX_LOG_FRAME_BYTES or at + used + size > end or not (size or is_in_head):
            break
        at += used + size
        ends.append(at)
    if at < end and len(ends) >= _HEAD_FRAMES:
        blocks = len(ends) - _HEAD_FRAMES
        _log.warning("incomplete tail of the block log dropped", bytes=end - at, blocks_left=blocks)
    if len(ends) < _HEAD_FRAMES:
        raise StorageError(f"{str(path)!r} is not the log of a run", _CURE)
    return ends


def _read_frame(descriptor: int, begin: int, end: int) -> bytes:
    """Read the content of a frame that was whole at the scan; empty if it no longer is."""
    frame = os.pread(descriptor, end - begin, begin)
    prefix = _read_prefix(descriptor, begin)
    return b"" if prefix is None else frame[prefix[1] :]


def _read_prefix(descriptor: int, at: int) -> tuple[int, int] | None:
    """Return a frame's length and the size of its varint; None if no frame starts at `at`."""
    try:
        return decode_varint(os.pread(descriptor, MAX_VARINT_BYTES, at))
    except ValueError:
        return None
