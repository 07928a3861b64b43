"""The run's block log on disk, in the format of `coordinator.log_format`.

Opening a log cuts it at the first entry that is torn or damaged, and moves the rest aside: blocks
are fetched again, and anchors are rebuilt from them. That cannot lead to a second vote, because the
WAL alone decides where a peer may vote (`consensus.wal`).
Pruning writes a new file and renames it, so a crash leaves the old log or the new one.

The log's head is its first frame, with the run's configuration and genesis. An anchor is a
certified copy of the state at an epoch's end. A gap is an epoch of which the file has only the
anchor, because its blocks were pruned or never fetched.
"""

import io
import os
import shutil
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from heapq import merge
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple, Self

from psyche_p2p.common.errors import DiskFull, StorageError, WireError
from psyche_p2p.common.files import (
    open_regular_file,
    storage_error,
    sync_data,
    translate_os_errors,
    write_atomically,
)
from psyche_p2p.common.ids import BlockHash, Height
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus.anchors import AnchorBuilder, find_first_needed_round
from psyche_p2p.coordinator import State, compute_block_hash, decode_state, genesis_hash
from psyche_p2p.coordinator.log_format import (
    MAX_LOG_FRAME_BYTES,
    BrokenLog,
    LogHead,
    begin_log,
    decode_log_entries,
    decode_log_head,
    encode_log_entry,
    encode_log_head,
    peek_anchor,
    strip_checksum,
    unwrap_anchor,
)
from psyche_p2p.node.storage.log_backup import LogBackup, locate_backup, read_backup, write_backup
from psyche_p2p.wire import DecidedBlock, decode, encode_frame
from psyche_p2p.wire.framing import MAX_VARINT_BYTES, decode_varint
from psyche_p2p.wire.messages import Anchor

_log = get_logger(__name__)


class DamagedLog(StorageError):
    """An entry has changed on disk since the log was opened."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{str(path)!r} is damaged", "it is repaired when its peer starts")


class _AnchorEntry(NamedTuple):
    """An anchor in the file. It replaces the blocks after `start_height`, up to `height`."""

    start_height: int
    height: int
    offset: int


@dataclass(slots=True)
class _Index:
    """The heights and file offsets of a log's entries: 16 bytes per block stay in memory."""

    end: int
    """The offset after the last entry."""
    height: int = 0
    """The greatest height that a block or an anchor has reached."""
    heights: array[int] = field(default_factory=partial(array, "Q"))
    offsets: array[int] = field(default_factory=partial(array, "Q"))
    anchors: list[_AnchorEntry] = field(default_factory=list)
    gap_anchors: int = 0
    """The number of anchors up to and including the last one that spans a gap."""

    def add(self, size: int, span: tuple[int, int] | None) -> None:
        """Record a frame of this size: a block, or the anchor that spans these heights."""
        if span is None:
            self.height += 1
            self.heights.append(self.height)
            self.offsets.append(self.end)
        else:
            anchor = _AnchorEntry(*span, offset=self.end)
            self.anchors.append(anchor)
            if anchor.height > self.height:  # its blocks are not here: it spans a gap
                self.height = anchor.height
                self.gap_anchors = len(self.anchors)
        self.end += size


class BlockLog:
    """One run's decided blocks and anchors, in order of height. Only an anchor spans a gap."""

    def __init__(
        self, path: Path, head: LogHead, descriptor: int, index: _Index, backup: State | None
    ) -> None:
        self.head = head
        self.path = path
        self.backup = backup
        """The state in the backup file. It is ahead of a log that has lost blocks."""
        self._is_damaged = False
        self._descriptor = descriptor
        self._index = index
        self._builder: AnchorBuilder | None = None

    @classmethod
    def create(cls, path: Path, head: LogHead) -> Self:
        """Create a log; an existing file is an error."""
        write_atomically(path, encode_log_head(head), mode=0o600, replace=False)
        return cls.open(path)

    @classmethod
    def open(cls, path: Path) -> Self:
        """Open a log and cut it after its intact entries; BrokenLog without an intact head."""
        backup = read_backup(path)
        head = read_log_head(path) if backup is None else backup.head
        descriptor, index = _open(path, head)
        return cls(path, head, descriptor, index, None if backup is None else backup.state)

    @property
    def height(self) -> Height:
        """The height of the last block."""
        return Height(self._index.height)

    @property
    def epoch_start(self) -> State:
        """The state at the start of the epoch that `on_state` has reached."""
        return begin_log(self.head) if self._builder is None else self._builder.start

    def append(self, entry: DecidedBlock | Anchor) -> None:
        """Append the next block, or an anchor, and sync it to disk."""
        if isinstance(entry, Anchor):
            span = entry.start_height, entry.block.height
            follows = entry.start_height <= self.height
        else:
            span = None
            follows = entry.block.height == self.height + 1
        if not follows:
            raise StorageError(f"block {entry.block.height} does not follow {self.height}")
        frame = encode_log_entry(entry)
        with translate_os_errors("cannot write", self.path):
            if os.pwrite(self._descriptor, frame, self._index.end) != len(frame):
                raise DiskFull(f"cannot write {str(self.path)!r}", "free some space")
            sync_data(self._descriptor)
        self._index.add(len(frame), span)

    def back_up(self, state: State) -> None:
        """Write the backup with the state after a stored block, unless it has a later one."""
        if self.backup is None or state.height > self.backup.height:
            write_backup(self.path, LogBackup(self.head, state))
            self.backup = state

    def require_intact(self) -> None:
        """Raise DamagedLog if any read has met a damaged entry, even one made for another peer."""
        if self._is_damaged:
            raise DamagedLog(self.path)

    def begin_replay(self) -> State:
        """Start a replay, and return the state from which it begins; `on_state` follows from there.

        That is the newest anchor's state after which the blocks hold every round that a member
        still needs, or the genesis.
        """
        # A replay cannot cross a gap, and may skip the epochs before the first round still needed.
        count = max(self._index.gap_anchors, self._count_old_anchors())
        start = self.read_state(self.anchor_heights[count - 1]) if count else begin_log(self.head)
        self._builder = AnchorBuilder(start)
        return start

    def on_state(self, state: State) -> None:
        """Follow the state after each stored block, and append the anchors that are missing."""
        self._builder = self._builder or AnchorBuilder(self.epoch_start)
        anchor = self._builder.on_state(state, lambda: self.blocks(state.height, 1)[0])
        if anchor is not None and anchor.block.height > max(self.anchor_heights, default=0):
            try:
                self.append(anchor)
            except ValueError as error:
                _log.warning(
                    "cannot compact a membership period, so its blocks are kept", cause=str(error)
                )

    def blocks(self, first: Height, count: int) -> Sequence[DecidedBlock]:
        """Read up to `count` consecutive blocks, starting at height `first`."""
        index = self._index
        wanted = range(max(first, 1), first + count)  # height 0 is the genesis
        places = range(bisect_left(index.heights, wanted.start), len(index.heights))
        return [
            decode(DecidedBlock, self._read_entry(index.offsets[place]))
            for place, height in zip(places, wanted, strict=False)
            if index.heights[place] == height  # false from a gap on
        ]

    def anchors(self, first: Height) -> Iterator[bytes]:
        """Yield the encoded anchors from height `first` on."""
        for anchor in self._index.anchors[self._count_anchors(first) :]:
            yield unwrap_anchor(self._read_entry(anchor.offset))

    @property
    def anchor_heights(self) -> list[Height]:
        """The heights of the anchors' blocks."""
        return [Height(anchor.height) for anchor in self._index.anchors]

    def find_hash(self, height: Height) -> BlockHash | None:
        """Return the hash of the block at a height; None if it is pruned or not decided yet."""
        if not height:
            return genesis_hash(self.head.genesis)
        has_anchor = self._count_anchors(height) < self._count_anchors(height + 1)
        # An anchor holds its epoch's last block, even after the blocks themselves are pruned.
        if has_anchor:
            return compute_block_hash(decode(Anchor, next(self.anchors(height))).block)
        return next((compute_block_hash(ours.block) for ours in self.blocks(height, 1)), None)

    def read_state(self, height: Height) -> State:
        """Return the state of the anchor at a height."""
        return decode_state(decode(Anchor, next(self.anchors(height))).state, self.head.config)

    def entries(self) -> Iterator[DecidedBlock | Anchor]:
        """Yield all entries in the order of the file. Raises BrokenLog at a damaged one."""
        frames = _list_frames(self._descriptor, len(encode_log_head(self.head)), self._index.end)
        return decode_log_entries(frame for _, frame in frames)

    def prune(self, kept_blocks: int) -> None:
        """Drop the blocks that anchors replace, except the newest and those that a replay needs.

        At least the `kept_blocks` newest blocks stay. Pruning rewrites the file, so it also waits
        until that many blocks can be dropped at once.
        """
        index = self._index
        dropped: set[int] = set()  # places in the index
        for anchor in index.anchors[: self._count_old_anchors()]:
            if anchor.height <= self.height - kept_blocks:
                first = bisect_right(index.heights, anchor.start_height)
                end = bisect_right(index.heights, anchor.height)
                dropped.update(range(first, end))
        if len(dropped) < kept_blocks:
            return
        blocks = zip(index.heights, index.offsets, strict=True)
        kept = merge(  # on a tie, the block comes first
            (block for place, block in enumerate(blocks) if place not in dropped),
            ((anchor.height, anchor.offset) for anchor in index.anchors),
            key=lambda entry: entry[0],
        )
        frames = (encode_frame(_read_frame(self._descriptor, offset)) for _, offset in kept)
        try:
            for leftover in self.path.parent.glob(f".{self.path.name}.*"):  # left by a crash
                leftover.unlink()
            write_atomically(self.path, chain([encode_log_head(self.head)], frames), mode=0o600)
        except (OSError, StorageError) as error:
            _log.warning("the block log was not pruned", cause=str(error))
        former = self._descriptor
        self._descriptor, self._index = _open(self.path, self.head)
        os.close(former)
        if self.height < index.height:  # opening has cut it at a damaged entry
            raise DamagedLog(self.path)

    def close(self) -> None:
        os.close(self._descriptor)

    def _count_anchors(self, height: int) -> int:
        """Return the number of anchors below a height."""
        return bisect_left(self._index.anchors, height, key=lambda anchor: anchor.height)

    def _count_old_anchors(self) -> int:
        """Return the number of anchors that precede every round that a member still needs."""
        heights = self.anchor_heights
        needed = find_first_needed_round(self.read_state(heights[-1])) if heights else 0
        return bisect_right(heights, needed, key=lambda at: self.read_state(at).closed_count)

    def _read_entry(self, offset: int) -> bytes:
        try:
            return strip_checksum(_read_frame(self._descriptor, offset))
        except OSError as error:
            raise storage_error("cannot read", self.path, error) from error
        except WireError as error:
            self._is_damaged = True
            raise DamagedLog(self.path) from error


@contextmanager
def copied_log(path: Path) -> Iterator[BlockLog]:
    """Open a temporary copy of a log that a running peer may be writing."""
    with TemporaryDirectory() as temporary:
        with suppress(FileNotFoundError):  # first, so that it is not ahead of an intact log
            shutil.copy(locate_backup(path), temporary)
        try:
            log = BlockLog.open(Path(shutil.copy(path, temporary)))
        except BrokenLog as error:  # a fault of this disk, and not of a peer
            cause = f"{str(path)!r} is not the log of a run"
            raise StorageError(cause, "start the peer, which fetches it again") from error
        with closing(log):
            yield log


def read_log_head(path: Path) -> LogHead:
    """Read the head of a log that a running peer may be writing."""
    if (backup := read_backup(path)) is not None:
        return backup.head
    return decode_log_head(read_frames(path))


def read_frames(path: Path) -> Iterator[bytes]:
    """Yield the whole frames of a log, which may be untrusted or still growing."""
    with translate_os_errors("cannot read", path), open_regular_file(path) as file:
        for _, frame in _list_frames(file.fileno(), 0, os.fstat(file.fileno()).st_size):
            yield frame


def read_config_frame(path: Path) -> bytes:
    """Read a log's configuration without decoding it. It is empty if it cannot be read."""
    try:
        frames = read_frames(path)
        next(frames, None)  # the magic
        return next(frames, b"")
    except StorageError:
        return b""  # a command that needs this log reports the error


def _open(path: Path, head: LogHead) -> tuple[int, _Index]:
    """Open a log's file, mend its head, cut off what is not intact, and index the rest."""
    encoded_head = encode_log_head(head)
    with translate_os_errors("cannot open", path):
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    with ExitStack() as undo:
        undo.callback(os.close, descriptor)
        with translate_os_errors("cannot read", path):
            if os.pread(descriptor, len(encoded_head), 0) != encoded_head:
                _log.warning("the block log's head was damaged, and is restored")
                os.pwrite(descriptor, encoded_head, 0)
            index = _scan(descriptor, len(encoded_head))
            if index.end < os.fstat(descriptor).st_size:
                _copy_rest_aside(path, index)
            os.ftruncate(descriptor, index.end)
        undo.pop_all()
    return descriptor, index


def _scan(descriptor: int, start: int) -> _Index:
    """Index the entries from an offset on, up to the first that is not intact."""
    index = _Index(end=start)
    with suppress(WireError):
        for size, frame in _list_frames(descriptor, start, os.fstat(descriptor).st_size):
            index.add(size, peek_anchor(strip_checksum(frame)))
    return index


def _copy_rest_aside(path: Path, index: _Index) -> None:
    _log.warning(
        "the block log was truncated at an incomplete or damaged entry", intact_blocks=index.height
    )
    with path.open("rb") as file, suppress(DiskFull):  # a full disk is one cause of torn writes
        file.seek(index.end)
        chunks = iter(partial(file.read, io.DEFAULT_BUFFER_SIZE), b"")
        write_atomically(path.with_name(path.name + ".damaged"), chunks, mode=0o600)


def _list_frames(descriptor: int, at: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Yield the size on disk and the content of each whole frame between two offsets."""
    while (prefix := _read_prefix(descriptor, at)) is not None:
        size, used = prefix
        if size > MAX_LOG_FRAME_BYTES or at + used + size > end:
            return
        yield used + size, os.pread(descriptor, size, at + used)
        at += used + size


def _read_frame(descriptor: int, at: int) -> bytes:
    """Read the content of a frame that was whole at the scan. The caller checks its checksum."""
    size, used = _read_prefix(descriptor, at) or (0, 0)
    return os.pread(descriptor, min(size, MAX_LOG_FRAME_BYTES), at + used)


def _read_prefix(descriptor: int, at: int) -> tuple[int, int] | None:
    """Return a frame's length and the size of its varint; None if no frame starts at `at`."""
    try:
        return decode_varint(os.pread(descriptor, MAX_VARINT_BYTES, at))
    except ValueError:
        return None
