"""A peer's event log: a JSON Lines file with rotation, and readers that tail it."""

import errno
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Self

from psyche_p2p.common.clock import Clock, SystemClock
from psyche_p2p.common.events import (
    Event,
    Invited,
    LogSummarized,
    Recorded,
    RunFound,
    Started,
    decode_event,
    encode_event,
)
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.log import get_logger

MAX_FILE_BYTES = 64 << 20
_READ_BYTES = 1 << 16
_RECENT_BYTES = 2 << 20
_NAME_BYTES = 80  # the start of a line, with the time and the event's name, that is searched
_log = get_logger(__name__)


class EventLog:
    """An unbuffered event writer that rotates its file to `<name>.1` at `max_bytes`.

    Only opening raises. Later write failures are counted and logged once, and each event is a new
    attempt. Not thread-safe.
    """

    def __init__(self, path: Path, descriptor: int, clock: Clock, max_bytes: int) -> None:
        self.path = path
        self.lost = 0
        """The number of events that could not be written."""
        self._descriptor = descriptor
        self._clock = clock
        self._max_bytes = max_bytes
        self._size_bytes = os.fstat(descriptor).st_size
        self._is_torn = self._size_bytes > 0
        """True if the file may end within a line, as a killed process or a full disk leaves it."""
        self._preamble: dict[type[Event], bytes] = {}
        """The latest events that identify peer and run; every rotated file starts with them."""

    @classmethod
    def open(
        cls, path: Path, clock: Clock | None = None, *, max_bytes: int = MAX_FILE_BYTES
    ) -> Self:
        """Open or create the log for appending, or raise StorageError."""
        try:
            descriptor = _open_to_append(path)
        except (OSError, ValueError) as error:
            raise storage_error("cannot write events to", path, error) from error
        return cls(path, descriptor, clock or SystemClock(), max_bytes)

    def write(self, event: Event) -> None:
        """Append an event; a failure is counted and never raised."""
        line = encode_event(self._clock.time_ms(), event)
        if isinstance(event, RunFound):  # the summary may be that of an earlier run
            self._preamble.pop(LogSummarized, None)
        if isinstance(event, Started | RunFound | Invited | LogSummarized):
            self._preamble[type(event)] = line
        try:
            self._append(line)
        except OSError as error:
            self.lost += 1
            if self.lost == 1:
                reason = str(storage_error("cannot write events to", self.path, error))
                _log.warning("events are being lost", reason=reason)

    def close(self) -> None:
        """Close the file; later events are lost."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _append(self, line: bytes) -> None:
        if self._size_bytes and self._size_bytes + len(line) > self._max_bytes:
            self._rotate()
        data = b"\n" + line if self._is_torn else line  # readers skip torn and empty lines
        written = os.write(self._descriptor, data)
        self._size_bytes += written
        self._is_torn = written < len(data)
        if self._is_torn:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))  # the cause of a short write

    def _rotate(self) -> None:
        with suppress(FileNotFoundError):  # an earlier attempt has already renamed the file
            self.path.replace(_older(self.path))
        descriptor = _open_to_append(self.path)
        os.close(self._descriptor)
        self._descriptor = descriptor
        self._size_bytes = 0
        self._is_torn = False
        for line in self._preamble.values():
            self._append(line)


class EventTail:
    """A reader of newly appended events that follows rotation and skips malformed lines.

    An unterminated line waits for the next read. Two rotations between reads lose a file's events.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor = -1
        self._rest = b""

    def read(self) -> list[Recorded]:
        """Return all new events, oldest first; none while the file does not exist."""
        return list(self.follow())

    def follow(self) -> Iterator[Recorded]:
        """Yield new events lazily; the caller must exhaust the iterator."""
        yield from self._read_open_file()
        if self._is_another_file():
            yield from self._read_open_file()  # what came between the read and the rotation
            self.close()
            with suppress(FileNotFoundError):
                self._descriptor = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
            yield from self._read_open_file()

    def close(self) -> None:
        """Close the file; the next read starts at its beginning."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1
        self._rest = b""

    def _is_another_file(self) -> bool:
        """Return True if no file is open yet, or if a rotation has put a new one at the path."""
        if self._descriptor < 0:
            return True
        try:
            return not os.path.samestat(self.path.stat(), os.fstat(self._descriptor))
        except FileNotFoundError:  # amid a rotation: the new file does not exist yet
            return False

    def _read_open_file(self) -> Iterator[Recorded]:
        while self._descriptor >= 0 and (data := os.read(self._descriptor, _READ_BYTES)):
            *lines, self._rest = (self._rest + data).split(b"\n")
            for line in lines:
                with suppress(ValueError, RecursionError):  # half a line, or of another version
                    yield decode_event(line)


def read_events(path: Path) -> list[Recorded]:
    """Return all events of a log and its rotated file, oldest first."""
    return list(follow_events(path))


def follow_events(path: Path) -> Iterator[Recorded]:
    """Yield the events of `read_events` lazily."""
    yield from read_rotated(path)
    yield from _read_file(path)


def skim_events(path: Path, kinds: Iterable[type[Event]]) -> Iterator[Recorded]:
    """Yield all events in the last `_RECENT_BYTES`, and of the older events only these kinds.

    Decoding every event would take too long.
    """
    wanted = re.compile(b'"event":"(%s)"' % "|".join(kind.NAME for kind in kinds).encode())
    files = [file for file in (_older(path), path) if file.is_file()]
    left = sum(file.stat().st_size for file in files)
    for file in files:
        with file.open("rb") as lines:
            for line in lines:
                left -= len(line)
                if left < _RECENT_BYTES or wanted.search(line, 0, _NAME_BYTES):
                    with suppress(ValueError, RecursionError):  # as in `EventTail`
                        yield decode_event(line)


def read_rotated(path: Path) -> Iterator[Recorded]:
    """Yield the events of the rotated file."""
    return _read_file(_older(path))


def _read_file(path: Path) -> Iterator[Recorded]:
    with closing(EventTail(path)) as tail:
        yield from tail.follow()


def _older(path: Path) -> Path:
    return path.with_name(path.name + ".1")


def _open_to_append(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
