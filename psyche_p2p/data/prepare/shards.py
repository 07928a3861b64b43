"""Text to shards of tokens: the same files on every machine, and after any number of interruptions.

What is done is noted every two seconds: how far the input was read, how far the output was written.
Whoever starts again goes on from there. The note is written after the tokens are on disk, so a
crash at any moment loses at most what came after it. A shard grows under another name
(`shard-00007.bin.part`) until it is whole and its block hashes are beside it; what is beyond the
last noted length is thrown away on resuming.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import BinaryIO

import numpy as np
import numpy.typing as npt

from psyche_p2p.clock import Clock, SystemClock
from psyche_p2p.data.manifest import (
    BLOCKS_SUFFIX,
    BlockHasher,
    Manifest,
    ManifestEntry,
    digest_of_blocks,
)
from psyche_p2p.data.prepare.documents import (
    TEXT_FIELD,
    Cursor,
    Piece,
    Source,
    find_sources,
    holds_chats,
    read_pieces,
)
from psyche_p2p.data.prepare.encoders import Encoder, Ids, TokenizerEncoder
from psyche_p2p.data.samples import PADDING, without_prediction
from psyche_p2p.data.tokens import (
    ABOUT,
    BIN_TYPES,
    MANIFEST,
    READ_ONLY,
    TOKENIZER,
    DatasetInfo,
    Skipped,
    describe_skipped,
    encoding_of,
    find_bad_shards,
    read_about,
    read_manifest,
    write_corpus,
)
from psyche_p2p.errors import DataError, StorageError
from psyche_p2p.files import storage_error, sync_folder, write_atomically
from psyche_p2p.hashing import hash_parts

DEFAULT_SHARD_BYTES = 128 << 20
NOTE = "prepare.json"
MEGATRON = "megatron"
"""A copy of the tokens as Megatron stores them, in a folder beside them."""
_SAVE_EVERY_S = 2.0
_BATCH_BYTES = (512 << 10) * (os.cpu_count() or 1)  # eight pieces a core; under a second on most
_READ_BYTES = 4 << 20
_START_OVER = "choose another --out, or start over with --again"
OnDone = Callable[[int], None]
"""Told how many bytes of the input are done, of `Plan.size_bytes`."""
Reader = Callable[[Sequence[Source], Cursor, str], Iterator[Piece]]


@dataclass(frozen=True, slots=True)
class Batch:
    """Pieces that are encoded together, and where the next batch begins."""

    pieces: list[Piece]
    tokens: list[Ids]
    """Those of each chat, or of all the text."""
    after: Cursor
    skipped: Sequence[tuple[str, str]] = ()
    """What is wrong with each row that gave no tokens, and where it is."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What to make of what."""

    sources: list[Source]
    field: str
    encoder: Encoder
    shard_bytes: int = DEFAULT_SHARD_BYTES
    has_chats: bool = False
    read: Reader = read_pieces
    left_out: Sequence[str] = ()
    """Names of files beside the sources that are not read."""
    make_batches: Callable[[Plan, Cursor], Iterator[Batch]] | None = None
    """For pieces that are rows, some of which are skipped."""
    sample_tokens: int = 0
    """Of chats: no sample of so many tokens begins in the middle of one that fits into it.
    Longer rows are skipped."""

    @property
    def token_bytes(self) -> int:
        """Only 4 bytes have room for tokens that are read and not predicted."""
        return 2 if self.encoder.vocab_size <= 1 << 16 and not self.has_chats else 4

    @property
    def size_bytes(self) -> int:
        return sum(source.size_bytes for source in self.sources)

    @property
    def fingerprint(self) -> str:
        """Changes with anything that could change the tokens or where they are."""
        files = (f"{s.name}/{s.size_bytes}/{s.changed}".encode() for s in self.sources)
        settings = [self.encoder.digest, self.field.encode(), str(self.shard_bytes).encode()]
        settings += [str(self.sample_tokens).encode()] if self.sample_tokens else []
        settings += [b"thirds"] if self.make_batches else []
        return hash_parts("data preparation", *settings, *files).hex()


def plan_preparation(
    places: Sequence[str | Path],
    encoder: Encoder,
    field: str = TEXT_FIELD,
    shard_bytes: int = DEFAULT_SHARD_BYTES,
) -> Plan:
    """What to make of the text or chats in these places."""
    found = find_sources(places)
    has_chats = holds_chats(found.sources, field)
    return Plan(found.sources, field, encoder, shard_bytes, has_chats, left_out=found.left_out)


@dataclass(slots=True)
class Note:
    """How far preparing has come; everything before the cursor is in the shards."""

    fingerprint: str
    cursor: Cursor = Cursor(0, 0)  # noqa: RUF009 -- a tuple, which cannot change
    part_bytes: int = 0
    tokens: int = 0
    documents: int = 0
    text_bytes: int = 0
    highest_token: int = 0
    skipped: Skipped = field(default_factory=dict)
    shards: list[tuple[str, int, str]] = field(default_factory=list)


def prepare(
    plan: Plan,
    folder: Path,
    *,
    again: bool = False,
    on_done: OnDone = lambda _: None,
    clock: Clock | None = None,
) -> Manifest:
    """Make the folder's tokens, or what is missing of them, and say what they are.

    With `again`, what an earlier run left there is removed first.
    """
    with _locked(folder):
        if again:
            _start_over(folder)
        if (folder / MANIFEST).exists():
            return _finished(plan, folder)
        note = _read_note(folder, plan.fingerprint)
        entries = [ManifestEntry(name, size, bytes.fromhex(d)) for name, size, d in note.shards]
        _require_intact(folder, Manifest("", tuple(entries)))
        writer = ShardWriter(folder, plan.shard_bytes, entries)
        try:
            writer.resume(note.part_bytes)
            _write_all(plan, folder, note, writer, on_done, clock or SystemClock())
            writer.finish_shard()
        finally:
            writer.close()
        return _finish(plan, folder, note, entries)


class ShardWriter:
    """Appends bytes to a folder's shards. Every failure of the disk is a StorageError."""

    def __init__(self, folder: Path, shard_bytes: int, entries: list[ManifestEntry]) -> None:
        self.entries = entries
        self._folder = folder
        self._shard_bytes = shard_bytes
        self._file: BinaryIO | None = None
        self._hasher = BlockHasher()
        self.part_bytes = 0
        """The length of the shard that is not whole yet."""

    def resume(self, part_bytes: int) -> None:
        """Go on after the first `part_bytes` of the shard that was being written."""
        if part_bytes == 0:
            return
        part, whole = self._part_path(), self._whole_path()
        try:
            if not part.exists() and whole.exists():  # stopped between the name and the note of it
                whole.replace(part)
            self._file = part.open("r+b")
            self._rehash(self._file, part_bytes)
            self._file.truncate(part_bytes)
        except OSError as error:
            raise storage_error("cannot go on with the shard", part, error) from error
        self.part_bytes = part_bytes

    def write(self, data: bytes) -> None:
        view = memoryview(data)
        while view:
            room = self._shard_bytes - self.part_bytes
            self._append(view[:room])
            view = view[room:]
            if self.part_bytes == self._shard_bytes:
                self.finish_shard()

    def save(self) -> None:
        """Have on disk what was written: a note of `part_bytes` is true from now on."""
        if self._file is not None:
            try:
                self._file.flush()
                os.fsync(self._file.fileno())
            except OSError as error:
                raise storage_error("cannot write", self._part_path(), error) from error

    def finish_shard(self) -> None:
        """Give the open shard, if there is one, its name and its hashes."""
        if self._file is None:
            return
        self.save()
        hashes, whole = self._hasher.finish(), self._whole_path()
        write_atomically(whole.with_name(whole.name + BLOCKS_SUFFIX), hashes)
        try:
            self._file.close()
            self._part_path().replace(whole)
            sync_folder(self._folder)
        except OSError as error:
            raise storage_error("cannot write", whole, error) from error
        self.entries.append(ManifestEntry(whole.name, self.part_bytes, digest_of_blocks(hashes)))
        self._file, self._hasher, self.part_bytes = None, BlockHasher(), 0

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
            raise DataError(cause, "start over with --again")

    def _whole_path(self) -> Path:
        return self._folder / f"shard-{len(self.entries):05}.bin"

    def _part_path(self) -> Path:
        return self._folder / f"{self._whole_path().name}.part"


def _start_over(folder: Path) -> None:
    """Remove everything that preparing writes, the manifest first, and nothing else."""
    shards = ("shard-*.bin", "shard-*.bin.part", "shard-*.bin.blocks")
    patterns = (MANIFEST, NOTE, ABOUT, TOKENIZER, *shards)
    try:
        for path in [path for pattern in patterns for path in folder.glob(pattern)]:
            path.unlink()
        if (folder / MEGATRON).exists():
            shutil.rmtree(folder / MEGATRON)
    except OSError as error:
        raise storage_error("cannot empty", folder, error) from error


def _write_all(
    plan: Plan, folder: Path, note: Note, writer: ShardWriter, on_done: OnDone, clock: Clock
) -> None:
    before = [0]
    for source in plan.sources:
        before.append(before[-1] + source.size_bytes)
    saved_s = clock.monotonic_s()
    on_done(before[note.cursor.input] + note.cursor.position)
    for batch in _encoded(plan, note.cursor):
        tokens = _join(batch.tokens, note.tokens, plan.sample_tokens)
        ids = np.where(tokens < 0, without_prediction(tokens), tokens)
        writer.write(_pack(ids, tokens < 0, plan.token_bytes))
        note.cursor = batch.after
        note.tokens += len(tokens)
        note.documents += sum(piece.ends_document for piece in batch.pieces)
        note.text_bytes += sum(len(piece.data) for piece in batch.pieces)
        note.highest_token = max(note.highest_token, int(ids.max(initial=0)))
        for reason, place in batch.skipped:
            count, first = note.skipped.get(reason, (0, place))
            note.skipped[reason] = (count + 1, first)
        end = before[min(note.cursor.input + 1, len(plan.sources))]
        on_done(min(before[note.cursor.input] + note.cursor.position, end))
        if clock.monotonic_s() - saved_s >= _SAVE_EVERY_S:
            _save(folder, note, writer)
            saved_s = clock.monotonic_s()


def _join(parts: Sequence[Ids], begun: int, sample_tokens: int) -> Ids:
    """The parts one after the other, after so many tokens; with padding before those that would not
    fit into the rest of a sample."""
    joined, at = [np.empty(0, np.int64)], begun
    for part in parts:
        room = -at % sample_tokens if sample_tokens else 0
        if len(part) > room > 0:
            joined.append(np.full(room, PADDING, np.int64))
            at += room
        joined.append(part)
        at += len(part)
    return np.concatenate(joined)


def _pack(ids: Ids, is_read_only: npt.NDArray[np.bool_], token_bytes: int) -> bytes:
    """Tokens as a file has them."""
    if is_read_only.any():
        if token_bytes < 4:
            raise DataError("there are chats among the text", "prepare chats and text apart")
        ids = ids + is_read_only * READ_ONLY
    return ids.astype(BIN_TYPES[token_bytes]).tobytes()


def _save(folder: Path, note: Note, writer: ShardWriter) -> None:
    writer.save()
    note.part_bytes = writer.part_bytes
    note.shards = [(one.name, one.size_bytes, one.digest.hex()) for one in writer.entries]
    write_atomically(folder / NOTE, json.dumps(asdict(note)).encode())


def _encoded(plan: Plan, start: Cursor) -> Iterator[Batch]:
    """The batches in order; one is encoded while the one before it is written."""
    batches = (plan.make_batches or _make_batches)(plan, start)
    with ThreadPoolExecutor(1) as worker:
        ahead = worker.submit(next, batches, None)
        while (batch := ahead.result()) is not None:
            ahead = worker.submit(next, batches, None)
            yield batch


def _make_batches(plan: Plan, start: Cursor) -> Iterator[Batch]:
    for pieces, after in group_pieces(plan, start):
        yield Batch(pieces, _encode(plan, pieces, start), after)
        start = after


def group_pieces(plan: Plan, start: Cursor) -> Iterator[tuple[list[Piece], Cursor]]:
    """Pieces to be encoded together, and where the next ones begin."""
    pieces: list[Piece] = []
    size_bytes = 0
    for piece in plan.read(plan.sources, start, plan.field):
        pieces.append(piece)
        size_bytes += len(piece.data)
        if size_bytes >= _BATCH_BYTES and piece.after is not None:
            yield pieces, piece.after
            pieces, size_bytes = [], 0
    if pieces:
        yield pieces, Cursor(len(plan.sources), 0)


def _encode(plan: Plan, pieces: list[Piece], start: Cursor) -> list[Ids]:
    try:
        if plan.sample_tokens and isinstance(plan.encoder, TokenizerEncoder):
            if not all(piece.is_chat for piece in pieces):
                raise DataError("there is text among the chats", "prepare chats and text apart")
            return plan.encoder.encode_apart(pieces)
        return [plan.encoder.encode(pieces)]
    except UnicodeDecodeError as error:
        raise DataError(_name_bad_text(plan, pieces, start), "convert it to UTF-8") from error


def _name_bad_text(plan: Plan, pieces: list[Piece], cursor: Cursor) -> str:
    for piece in pieces:
        try:
            piece.data.decode()
        except UnicodeDecodeError as error:
            name = plan.sources[cursor.input].name
            return f"{name} is not UTF-8: byte {error.start} after byte {cursor.position}"
        cursor = piece.after or cursor
    return "the text is not UTF-8"


def _finish(plan: Plan, folder: Path, note: Note, entries: list[ManifestEntry]) -> Manifest:
    if not entries:
        cause = "; ".join(["the input holds no text", *describe_skipped(note.skipped)])
        raise DataError(cause, "check the files, and --field")
    manifest = Manifest(encoding_of(plan.token_bytes), tuple(entries))
    about = DatasetInfo(
        tokens=note.tokens,
        documents=note.documents,
        text_bytes=note.text_bytes,
        token_bytes=plan.token_bytes,
        vocab_size=plan.encoder.vocab_size,
        highest_token=note.highest_token,
        separator=plan.encoder.separator,
        encoder=plan.encoder.digest.hex(),
        fingerprint=plan.fingerprint,
        skipped=note.skipped,
    )
    if plan.encoder.source:
        write_atomically(folder / TOKENIZER, plan.encoder.source)
    write_corpus(folder, manifest, about)
    (folder / NOTE).unlink(missing_ok=True)
    return manifest


def _finished(plan: Plan, folder: Path) -> Manifest:
    if read_about(folder).fingerprint != plan.fingerprint:
        raise DataError(f"{str(folder)!r} holds tokens of something else", _START_OVER)
    return read_manifest(folder)


def _read_note(folder: Path, fingerprint: str) -> Note:
    path = folder / NOTE
    try:
        values = json.loads(path.read_bytes())
        note = Note(**values)
        note.cursor = Cursor(*note.cursor)
        note.shards = [(str(name), int(size), str(digest)) for name, size, digest in note.shards]
    except FileNotFoundError:
        return Note(fingerprint)
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    except (ValueError, TypeError) as error:
        raise DataError(f"{str(path)!r} is damaged", _START_OVER) from error
    if note.fingerprint != fingerprint:
        cause = f"{str(folder)!r} was begun with other files, or with another tokenizer or settings"
        raise DataError(cause, _START_OVER)
    return note


def _require_intact(folder: Path, manifest: Manifest) -> None:
    for line in find_bad_shards(folder, manifest, lambda _: None):
        raise DataError(line, "start over with --again")


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """One process at a time; the kernel lets go when it dies."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise storage_error("cannot create", folder, error) from error
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError as error:
        cause = f"another process is preparing {str(folder)!r}"
        raise StorageError(cause, "wait for it, or choose another --out") from error
    finally:
        os.close(descriptor)
