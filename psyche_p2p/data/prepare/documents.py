"""Resumable reading of text, JSON lines and parquet files in pieces.

A piece ends at a line break where possible. Its boundaries depend only on the input, not on when
reading was interrupted, so the same files always give the same pieces and tokens. A chat is one
piece, rendered later by the model's chat template. Question-and-answer records under the common
keys are chats too.

Files may be compressed, and may be local or at any `fsspec` URL: `hf://datasets/OWNER/NAME` is a
dataset on the Hugging Face hub.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any, BinaryIO, NamedTuple

import fsspec
from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import infer_compression

from psyche_p2p.data.parquet import parquet_errors
from psyche_p2p.errors import DataError, PsycheError, require_library
from psyche_p2p.files import storage_error

PIECE_BYTES = 64 << 10
_MAX_PIECE_BYTES = 1 << 20
_MAX_LINE_BYTES = 1 << 30
_ROWS_AT_ONCE = 256
_JSON_SUFFIXES = (".jsonl", ".ndjson", ".json")
_TEXT_SUFFIXES = (".txt", ".text", ".md")
_PARQUET_SUFFIX = ".parquet"
_NO_TEXT = (".csv", ".tsv", ".pdf", ".epub", ".docx", ".zip", ".tar", ".arrow")
_ENDINGS = (*_TEXT_SUFFIXES, ".jsonl", ".ndjson", _PARQUET_SUFFIX)
"""Suffixes read from a directory. A .json file there is more often settings than JSON lines."""
TEXT_FIELD, _CHAT_FIELD = "text", "messages"
_SHAREGPT_FIELD = "conversations"
_PAIRS = (
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "completion"),
    ("prompt", "response"),
    ("question", "answer"),
)
"""Keys of a question and its answer."""
_CONTEXT_KEYS = ("input", "context")
"""Keys of the optional context of an `instruction`."""
_SPEAKERS = {"human": "user", "gpt": "assistant"}
_NO_FIELD = (
    "say which key holds the text (data prepare --field), or write lines like "
    '{"messages": [{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]}'
)
_DESCRIPTION = "readme.md"
_TRAINING = re.compile(r"\btrain\b", re.IGNORECASE)
_OTHER_SPLIT = re.compile(r"\b(test|val|valid|validation|dev|eval)\b", re.IGNORECASE)
"""Names of evaluation splits, which are skipped if there is a `train` split."""


class Cursor(NamedTuple):
    """A resume position: an input file, and a byte offset in it (for parquet, a row)."""

    input: int
    position: int


class Piece(NamedTuple):
    """A part of a document as UTF-8, or a whole chat as a JSON list of messages.

    `after` is the position of the next piece, or None if reading cannot resume there.
    """

    data: bytes
    ends_document: bool
    after: Cursor | None
    is_chat: bool = False


@dataclass(frozen=True, slots=True)
class Source:
    """An input file, with its size and modification stamp when preparation began."""

    path: str
    size_bytes: int
    changed: str
    files: Any
    """The fsspec file system that holds it."""

    @property
    def name(self) -> str:
        return PurePosixPath(self.path).name

    @property
    def suffix(self) -> str:
        return _suffix_of(self.path)

    def open(self) -> BinaryIO:
        """Open the file, decompressing it if needed."""
        file: BinaryIO = self.files.open(self.path, "rb", compression="infer")
        return file


class SourceListing(NamedTuple):
    """The input files to read, and the names of the skipped files."""

    sources: list[Source]
    left_out: list[str]


def find_sources(places: Sequence[str | Path], endings: Sequence[str] = _ENDINGS) -> SourceListing:
    """List the given files, and those below the given directories in byte order of name.

    A dataset's README is skipped, and so are its evaluation splits if it has a training split.
    """
    sources: list[Source] = []
    left_out: list[str] = []
    for place in places:
        is_folder, files = (_find_remote if "://" in str(place) else _find_local)(str(place))
        if not is_folder and files[0].suffix in _NO_TEXT:
            cure = "convert it to text, JSON lines or parquet"
            raise DataError(f"{files[0].name} cannot be read as text", cure)
        chosen = _choose(files, endings) if is_folder else files
        if not chosen:
            cure = f"files in a directory must end in {' '.join(endings)}"
            raise DataError(f"{str(place)!r} holds no text", cure)
        sources += chosen
        left_out += [source.name for source in files if source not in chosen]
    return SourceListing(sources, left_out)


def read_pieces(sources: Sequence[Source], start: Cursor, field: str) -> Iterator[Piece]:
    """Yield all pieces from a cursor on; `field` is the JSON key or parquet column of the text.

    A record without the default field may be a chat, with `messages`.
    """
    for number in range(start.input, len(sources)):
        position = start.position if number == start.input else 0
        source = sources[number]
        with _reading(source), source.open() as file:
            if source.suffix == _PARQUET_SUFFIX:
                yield from _parquet_pieces(file, source.name, Cursor(number, position), field)
                continue
            file.seek(position)
            if source.suffix in _JSON_SUFFIXES:
                yield from _json_pieces(file, source.name, number, field)
            else:
                yield from _text_pieces(file, number)


def holds_chats(sources: Sequence[Source], field: str) -> bool:
    """Return True if the first record is a chat; all others must then be chats too."""
    return any(piece.is_chat for piece in islice(read_pieces(sources, Cursor(0, 0), field), 1))


def split_text(data: bytes) -> Iterator[bytes]:
    """Split a document into pieces of at least 64 KiB, at a line break or space if possible."""
    start = 0
    while len(data) - start > PIECE_BYTES:
        end = _cut(data, start)
        yield data[start:end]
        start = end
    yield data[start:]


def _find_local(place: str) -> tuple[bool, list[Source]]:
    """Return whether a local path is a directory, and the files at or below it."""
    path = Path(place)
    try:
        is_folder = path.is_dir()
        files = _files_below(path) if is_folder else [path]
        stats = [(file, file.stat()) for file in files]
    except (OSError, ValueError) as error:
        raise storage_error("cannot read", path, error) from error
    here = LocalFileSystem()
    return is_folder, [
        Source(str(file), stat.st_size, str(stat.st_mtime_ns), here) for file, stat in stats
    ]


def _files_below(folder: Path) -> list[Path]:
    paths = [path.relative_to(folder) for path in folder.rglob("*") if path.is_file()]
    shown = (path for path in paths if not _is_hidden(path.parts))
    return [folder / path for path in sorted(shown, key=lambda path: path.as_posix().encode())]


def _is_hidden(parts: Sequence[str]) -> bool:
    """Return True if any component of a path starts with a dot."""
    return any(part.startswith(".") for part in parts)


def _find_remote(place: str) -> tuple[bool, list[Source]]:
    """Return whether an fsspec URL is a directory, and the files at or below it."""
    with _reading_from(place):
        files, path = fsspec.url_to_fs(place)
        listing = files.find(path, detail=True)
        return path not in listing, [
            Source(name, int(listing[name]["size"] or 0), str(files.ukey(name)), files)
            for name in sorted(listing, key=str.encode)
            if not _is_hidden(PurePosixPath(name.removeprefix(path)).parts)
        ]


def _choose(files: Sequence[Source], endings: Sequence[str]) -> list[Source]:
    """Select the training text among a directory's files."""
    text = [source for source in files if source.suffix in endings]
    text = [source for source in text if source.name.lower() != _DESCRIPTION] or text
    parts = [_split_of(source.path) for source in text]
    if "train" not in parts:
        return text
    return [source for source, part in zip(text, parts, strict=True) if part != "other"]


def _split_of(path: str) -> str:
    """Guess a file's dataset split from its name and its parent directory's."""
    name = "/".join(PurePosixPath(path).parts[-2:]).replace("_", "-")
    if _TRAINING.search(name):
        return "train"
    return "other" if _OTHER_SPLIT.search(name) else ""


def _suffix_of(name: str) -> str:
    """Return a file's suffix, ignoring a compression suffix."""
    path = PurePosixPath(name)
    return path.with_suffix("").suffix if infer_compression(name) else path.suffix


@contextmanager
def _reading(source: Source) -> Iterator[None]:
    if not isinstance(source.files, LocalFileSystem):
        with _reading_from(source.path):
            yield
        return
    try:
        yield
    except EOFError as error:
        raise DataError(f"{source.name} is cut short", "copy it again") from error
    except (OSError, ValueError) as error:
        raise storage_error("cannot read", Path(source.path), error) from error


@contextmanager
def _reading_from(place: str) -> Iterator[None]:
    """Translate errors of fsspec's file systems, which can be of any type, to DataError."""
    try:
        yield
    except PsycheError:
        raise
    except Exception as error:
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        cure = "check the address and the network; a gated dataset needs `hf auth login`"
        raise DataError(f"cannot read {place!r}: {reason[:200]}", cure) from error


def _text_pieces(file: BinaryIO, number: int) -> Iterator[Piece]:
    """Yield the pieces of a text file, which is one document."""
    position, data, start = file.tell(), b"", 0
    while more := file.read(_MAX_PIECE_BYTES):
        data, start = data[start:] + more, 0
        while len(data) - start > _MAX_PIECE_BYTES:
            end = _cut(data, start)
            position += end - start
            yield Piece(data[start:end], ends_document=False, after=Cursor(number, position))
            start = end
    yield from _document_pieces(data[start:], Cursor(number + 1, 0))


def _json_pieces(file: BinaryIO, name: str, number: int, field: str) -> Iterator[Piece]:
    while line := file.readline(_MAX_LINE_BYTES):
        place = f"{name} before byte {file.tell()}"
        if line.strip():
            value = _read_record(line, place, field)
            yield from _value_pieces(value, field, place, Cursor(number, file.tell()))


def _read_record(line: bytes, place: str, field: str) -> Any:
    """Parse a JSON line and return its text or chat."""
    try:
        record = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise DataError(f"{place}: not a line of JSON", "fix or remove the line") from error
    if not isinstance(record, dict):
        return None
    keys = _choose_keys(record, field)
    if not keys:
        cause = f"{place}: the record has no {field!r}, but {', '.join(map(repr, record))}"
        raise DataError(cause[:300], _NO_FIELD)
    return _read_value(record, keys)


def _choose_keys(available: Collection[str], wanted: str) -> tuple[str, ...]:
    """Return the keys that hold a record's text or chat; empty if there are none."""
    if wanted in available:
        return (wanted,)
    chats = ((_CHAT_FIELD,), (_SHAREGPT_FIELD,), *_PAIRS) if wanted == TEXT_FIELD else ()
    chat_keys = next((keys for keys in chats if all(key in available for key in keys)), ())
    context = next((key for key in _CONTEXT_KEYS if key in available), "")
    return (*chat_keys, context) if chat_keys in _PAIRS[:2] and context else chat_keys


def _read_value(record: Mapping[str, Any], keys: Sequence[str]) -> Any:
    """Return a record's text, or its chat as a list of messages."""
    if keys == (_SHAREGPT_FIELD,) and isinstance(record[_SHAREGPT_FIELD], list):
        return [_read_turn(turn) for turn in record[_SHAREGPT_FIELD]]
    if len(keys) == 1:
        return record[keys[0]]
    question, answer, *more = (record[key] for key in keys)
    if question is None or answer is None:
        return None
    if isinstance(question, list) and isinstance(answer, list):  # both are messages
        return [*question, *answer]
    prompt = "\n\n".join(str(text) for text in (question, *more) if text)
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": str(answer)}]


def _read_turn(turn: Any) -> Any:
    if not isinstance(turn, dict) or "from" not in turn:
        return turn
    speaker = str(turn["from"])
    return {"role": _SPEAKERS.get(speaker, speaker), "content": str(turn.get("value", ""))}


def _value_pieces(value: Any, field: str, place: str, after: Cursor) -> Iterator[Piece]:
    if isinstance(value, str):
        yield from _document_pieces(value.encode(errors="surrogatepass"), after)
    elif isinstance(value, list) and all(
        isinstance(turn, dict) and "role" in turn for turn in value
    ):
        yield Piece(json.dumps(value).encode(), ends_document=True, after=after, is_chat=True)
    else:
        raise DataError(f"{place}: {field!r} is not text", _NO_FIELD)


def _parquet_pieces(file: BinaryIO, name: str, start: Cursor, field: str) -> Iterator[Piece]:
    row = start.position
    for values in _parquet_values(file, name, row, field):
        for value in values:
            row += 1
            if value is None:
                raise DataError(f"{name} row {row - 1}: no text", "remove the row")
            yield from _value_pieces(
                value, field, f"{name} row {row - 1}", Cursor(start.input, row)
            )


def _parquet_values(file: BinaryIO, name: str, first_row: int, field: str) -> Iterator[list[Any]]:
    """Yield batches of texts or chats from `first_row` on, skipping earlier row groups."""
    with parquet_errors(name):
        parquet = require_library("pyarrow.parquet", "data", "parquet")
        with parquet.ParquetFile(file) as table:
            keys = _require_text_columns(table.schema_arrow, name, field)
            begin = 0
            for group in range(table.num_row_groups):
                end = begin + table.metadata.row_group(group).num_rows
                if end > first_row:
                    rows = table.read_row_group(group, columns=list(keys))
                    rows = rows.slice(max(0, first_row - begin))
                    for at in range(0, len(rows), _ROWS_AT_ONCE):
                        records = rows.slice(at, _ROWS_AT_ONCE).to_pylist()
                        yield [_read_value(record, keys) for record in records]
                begin = end


def _require_text_columns(schema: Any, name: str, field: str) -> tuple[str, ...]:
    types = require_library("pyarrow.types", "data", "parquet")
    columns = {column.name: column.type for column in schema}
    keys = _choose_keys(columns, field)
    kinds = (types.is_string, types.is_large_string, types.is_list, types.is_large_list)
    if not keys or not all(any(is_kind(columns[key]) for is_kind in kinds) for key in keys):
        listed = ", ".join(f"{column} ({kind})" for column, kind in columns.items())
        cause = f"{name} has no column {field!r} of text, but {listed}"
        raise DataError(cause[:300], _NO_FIELD)
    return keys


def _document_pieces(data: bytes, after: Cursor) -> Iterator[Piece]:
    """Yield the pieces of an in-memory document; reading can resume only at its end."""
    held = b""
    for part in split_text(data):
        if held:
            yield Piece(held, ends_document=False, after=None)
        held = part
    yield Piece(held, ends_document=True, after=after)


def _cut(data: bytes, start: int) -> int:
    """Return the end of the piece at `start`: after the next line, word or character."""
    end = start + _MAX_PIECE_BYTES
    for end_of in (b"\n", b" "):
        position = data.find(end_of, start + PIECE_BYTES, end)
        if position >= 0:
            return position + 1
    if end >= len(data):
        return len(data)
    while data[end] & 0xC0 == 0x80 and end > start + PIECE_BYTES:
        end -= 1  # inside a character
    return end
