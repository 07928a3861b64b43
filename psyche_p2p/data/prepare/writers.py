"""The files to which a preparation appends: token files, and records that wait to be reordered.

Both resume in the same way. A checkpoint records the length that is safely on disk, and a restart
truncates the file to that length.
"""

import os
import zlib
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, NamedTuple

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.files import (
    storage_error,
    sync_folder,
    translate_os_errors,
    write_atomically,
)
from psyche_p2p.data.manifest import BLOCKS_SUFFIX, BlockHasher, ManifestEntry, digest_of_blocks

SPOOL = "chats.spool"
AGAIN = "start over: delete the --out of `run create`, or use `data prepare --again`"
_READ_BYTES = 4 << 20
_HEADER_BYTES = 4


class TokenFileWriter:
    """Appends bytes to a directory's token files. Every disk failure is a StorageError."""

    def __init__(self, folder: Path, file_bytes: int, entries: list[ManifestEntry]) -> None:
        self.entries = entries
        self._folder = folder
        self._file_bytes = file_bytes
        self._file: BinaryIO | None = None
        self._hasher = BlockHasher()
        self.part_bytes = 0
        """The length of the incomplete file."""

    def resume(self, part_bytes: int) -> None:
        """Reopen the incomplete file and truncate it to `part_bytes`."""
        if part_bytes == 0:
            return
        part = self._part_path()
        whole = self._whole_path()
        with translate_os_errors("cannot resume the file", part):
            if not part.exists() and whole.exists():  # renamed, but not yet checkpointed
                whole.replace(part)
            self._file = part.open("r+b")
            self._rehash(self._file, part_bytes)
            self._file.truncate(part_bytes)
        self.part_bytes = part_bytes

    def write(self, data: bytes) -> None:
        view = memoryview(data)
        while view:
            room = self._file_bytes - self.part_bytes
            self._append(view[:room])
            view = view[room:]
            if self.part_bytes == self._file_bytes:
                self.finish_file()

    def save(self) -> None:
        """Flush and fsync the open file, so that `part_bytes` can be checkpointed."""
        if self._file is not None:
            try:
                self._file.flush()
                os.fsync(self._file.fileno())
            except OSError as error:
                raise storage_error("cannot write", self._part_path(), error) from error

    def finish_file(self) -> None:
        """Write the open file's chunk hashes and give it its final name; no-op without one."""
        if self._file is None:
            return
        self.save()
        hashes = self._hasher.finish()
        whole = self._whole_path()
        write_atomically(whole.with_name(whole.name + BLOCKS_SUFFIX), hashes)
        with translate_os_errors("cannot write", whole):
            self._file.close()
            self._part_path().replace(whole)
            sync_folder(self._folder)
        self.entries.append(ManifestEntry(whole.name, self.part_bytes, digest_of_blocks(hashes)))
        self._file = None
        self._hasher = BlockHasher()
        self.part_bytes = 0

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def _append(self, data: memoryview) -> None:
        try:
            if self._file is None:
                self._file = self._part_path().open("wb")
            self._file.write(data)
        except OSError as error:
            raise storage_error("cannot write", self._part_path(), error) from error
        self._hasher.update(data)
        self.part_bytes += len(data)

    def _rehash(self, file: BinaryIO, part_bytes: int) -> None:
        left = part_bytes
        while left and (data := file.read(min(left, _READ_BYTES))):
            self._hasher.update(data)
            left -= len(data)
        if left:
            cause = f"{self._part_path().name} has lost its last {left} bytes"
            raise DataError(cause, AGAIN)

    def _whole_path(self) -> Path:
        return self._folder / f"shard-{len(self.entries):05}.bin"

    def _part_path(self) -> Path:
        return self._folder / f"{self._whole_path().name}.part"


class SpoolEnd(NamedTuple):
    """The size and the CRC-32 of a spool's content."""

    size_bytes: int = 0
    checksum: int = 0


class Spool:
    """A temporary file of records, such as tokenized rows, each preceded by its size in bytes.

    With the chats on disk, a dataset of any size is shuffled as a whole. Shuffling within windows
    would leave a large sorted file sorted, and could put appended rows in a window of their own.
    """

    def __init__(self, path: Path, end: SpoolEnd) -> None:
        self._path = path
        self.end = end

    def resume(self) -> None:
        """Drop what was appended after `end`, and raise DataError if the rest has changed."""
        checksum = 0
        with self._open() as file:
            file.truncate(self.end.size_bytes)  # fills a file that is too short with zeros
            file.seek(0)
            while data := file.read(_READ_BYTES):
                checksum = zlib.crc32(data, checksum)
        if checksum != self.end.checksum:
            raise DataError(f"{str(self._path)!r} is damaged", AGAIN)

    def append(self, records: Iterable[bytes]) -> None:
        """Append records and fsync the file, so that `end` can be checkpointed."""
        data = bytearray()
        for record in records:
            data += len(record).to_bytes(_HEADER_BYTES, "little") + record
        with self._open() as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        self.end = SpoolEnd(self.end.size_bytes + len(data), zlib.crc32(data, self.end.checksum))

    def read(self, arrange: Callable[[int], Iterable[int]]) -> Iterator[bytes]:
        """Yield the records in the order that `arrange` returns for their count."""
        with self._open() as file:
            offsets = array("q", [file.seek(0)])
            while header := file.read(_HEADER_BYTES):
                offsets.append(file.seek(int.from_bytes(header, "little"), os.SEEK_CUR))
            for index in arrange(len(offsets) - 1):
                start = offsets[index] + _HEADER_BYTES
                yield os.pread(file.fileno(), offsets[index + 1] - start, start)

    @contextmanager
    def _open(self) -> Iterator[BinaryIO]:
        with (
            translate_os_errors("cannot use the temporary file", self._path),
            self._path.open("a+b") as file,
        ):
            yield file
