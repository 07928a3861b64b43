"""Text, JSON lines or parquet in pieces, from any place that an earlier run had reached.

A piece ends after a line's end where it can, and where it ends follows from the input alone, never
from when it was read: whoever prepares the same files gets the same pieces, and of the same pieces
the same tokens. A chat is one piece, whose text only a model's template can write.

Records of a question and an answer, under any of the usual keys, are chats as well.

Files are here or wherever `fsspec` reads: `hf://datasets/OWNER/NAME` is a data set of the Hugging
Face hub. They may be compressed.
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
"""What is read of a folder. A .json there is more often somebody's settings than lines of JSON."""
TEXT_FIELD, _CHAT_FIELD = "text", "messages"
_SHARED_CHATS = "conversations"
_PAIRS = (
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "completion"),
    ("prompt", "response"),
    ("question", "answer"),
)
"""Keys of a question and its answer."""
_BESIDE = ("input", "context")
"""What an `instruction` may be about."""
_SPEAKERS = {"human": "user", "gpt": "assistant"}
_NO_FIELD = (
    "say which key holds the text (data prepare --field), or write lines like "
    '{"messages": [{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]}'
)
_DESCRIPTION = "readme.md"
_TRAINING = re.compile(r"\btrain\b", re.IGNORECASE)
_OTHER_SPLIT = re.compile(r"\b(test|val|valid|validation|dev|eval)\b", re.IGNORECASE)
"""Parts of a data set that are there to measure a model on, if another part is called `train`."""


class Cursor(NamedTuple):
    """Where reading goes on: an input, and a byte in it or a row of a parquet file."""

    input: int
    position: int


class Piece(NamedTuple):
    """Some UTF-8 text; `after` is where the next piece begins, or None inside a document that can
    only be read from its beginning. Of a chat, `data` is the list of its messages as JSON."""

    data: bytes
    ends_document: bool
    after: Cursor | None
    is_chat: bool = False


@dataclass(frozen=True, slots=True)
class Source:
    """One input file, and what it was when preparing began."""

    path: str
    size_bytes: int
    changed: str
    files: Any
    """The file system of fsspec that has it."""

    @property
    def name(self) -> str:
        return PurePosixPath(self.path).name

    @property
    def suffix(self) -> str:
        return _suffix_of(self.path)

    def open(self) -> BinaryIO:
        """Unpacked, if it is compressed."""
        file: BinaryIO = self.files.open(self.path, "rb", compression="infer")
        return file


class Found(NamedTuple):
    """What there is to read, and the names of files that were passed over."""

    sources: list[Source]
    left_out: list[str]


def find_sources(places: Sequence[str | Path], endings: Sequence[str] = _ENDINGS) -> Found:
    """The files given, and those below the folders given in the order of their names' bytes.

    Of a data set that also has parts for measuring only the training part is taken, and not its
    description.
    """
    sources: list[Source] = []
    left_out: list[str] = []
    for place in places:
        is_folder, found = (_find_elsewhere if "://" in str(place) else _find_here)(str(place))
        if not is_folder and found[0].suffix in _NO_TEXT:
            cure = "make text, JSON lines or parquet of it"
            raise DataError(f"{found[0].name} cannot be read as text", cure)
        chosen = _choose(found, endings) if is_folder else found
        if not chosen:
            cure = f"files in a folder end in {' '.join(endings)}"
            raise DataError(f"{str(place)!r} holds no text", cure)
        sources += chosen
        left_out += [one.name for one in found if one not in chosen]
    return Found(sources, left_out)


def read_pieces(sources: Sequence[Source], start: Cursor, field: str) -> Iterator[Piece]:
    """All pieces from a cursor on; `field` is the JSON key or parquet column that holds text.

    Records without the usual field may have `messages`: a chat.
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
    """Whether the first record is a chat; the others then have to be, too."""
    return any(piece.is_chat for piece in islice(read_pieces(sources, Cursor(0, 0), field), 1))


def split_text(data: bytes) -> Iterator[bytes]:
    """A document in pieces of at least 64 KiB, cut after a line's end or a space where possible."""
    start = 0
    while len(data) - start > PIECE_BYTES:
        end = _cut(data, start)
        yield data[start:end]
        start = end
    yield data[start:]


def _find_here(place: str) -> tuple[bool, list[Source]]:
    """Whether it is a folder, and all files there."""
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
    found = [path.relative_to(folder) for path in folder.rglob("*") if path.is_file()]
    shown = (path for path in found if not _is_hidden(path.parts))
    return [folder / path for path in sorted(shown, key=lambda path: path.as_posix().encode())]


def _is_hidden(parts: Sequence[str]) -> bool:
    """Whether a file is one that programs keep for themselves, or in such a folder."""
    return any(part.startswith(".") for part in parts)


def _find_elsewhere(place: str) -> tuple[bool, list[Source]]:
    """The same of an address."""
    with _reading_from(place):
        files, path = fsspec.url_to_fs(place)
        found = files.find(path, detail=True)
        return path not in found, [
            Source(name, int(found[name]["size"] or 0), str(files.ukey(name)), files)
            for name in sorted(found, key=str.encode)
            if not _is_hidden(PurePosixPath(name.removeprefix(path)).parts)
        ]


def _choose(found: Sequence[Source], endings: Sequence[str]) -> list[Source]:
    """Which files of a folder are text to learn from."""
    text = [one for one in found if one.suffix in endings]
    text = [one for one in text if one.name.lower() != _DESCRIPTION] or text
    parts = [_split_of(one.path) for one in text]
    if "train" not in parts:
        return text
    return [one for one, part in zip(text, parts, strict=True) if part != "other"]


def _split_of(path: str) -> str:
    """Which part of a data set a file seems to be, by its name and its folder's."""
    name = "/".join(PurePosixPath(path).parts[-2:]).replace("_", "-")
    if _TRAINING.search(name):
        return "train"
    return "other" if _OTHER_SPLIT.search(name) else ""


def _suffix_of(name: str) -> str:
    """What kind of file it is, compressed or not."""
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
    """Each of fsspec's file systems raises what its own network library does."""
    try:
        yield
    except PsycheError:
        raise
    except Exception as error:
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        cure = "check the address and the network; a data set with a licence needs `hf auth login`"
        raise DataError(f"cannot read {place!r}: {reason[:200]}", cure) from error


def _text_pieces(file: BinaryIO, number: int) -> Iterator[Piece]:
    """A text file is one document."""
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
    """What the field of a line's record has."""
    try:
        record = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise DataError(f"{place}: not a line of JSON", "mend or remove the line") from error
    if not isinstance(record, dict):
        return None
    keys = _choose_keys(record, field)
    if not keys:
        cause = f"{place}: the record has no {field!r}, but {', '.join(map(repr, record))}"
        raise DataError(cause[:300], _NO_FIELD)
    return _read_value(record, keys)


def _choose_keys(there: Collection[str], wanted: str) -> tuple[str, ...]:
    """The keys of a record that hold its text, or its chat; none if there are none."""
    if wanted in there:
        return (wanted,)
    chats = ((_CHAT_FIELD,), (_SHARED_CHATS,), *_PAIRS) if wanted == TEXT_FIELD else ()
    found = next((keys for keys in chats if all(key in there for key in keys)), ())
    beside = next((key for key in _BESIDE if key in there), "")
    return (*found, beside) if found in _PAIRS[:2] and beside else found


def _read_value(record: Mapping[str, Any], keys: Sequence[str]) -> Any:
    """Text, or a chat as a list of messages."""
    if keys == (_SHARED_CHATS,) and isinstance(record[_SHARED_CHATS], list):
        return [_read_turn(one) for one in record[_SHARED_CHATS]]
    if len(keys) == 1:
        return record[keys[0]]
    question, answer, *more = (record[key] for key in keys)
    if question is None or answer is None:
        return None
    if isinstance(question, list) and isinstance(answer, list):  # both are messages
        return [*question, *answer]
    asked = "\n\n".join(str(one) for one in (question, *more) if one)
    return [{"role": "user", "content": asked}, {"role": "assistant", "content": str(answer)}]


def _read_turn(turn: Any) -> Any:
    if not isinstance(turn, dict) or "from" not in turn:
        return turn
    speaker = str(turn["from"])
    return {"role": _SPEAKERS.get(speaker, speaker), "content": str(turn.get("value", ""))}


def _value_pieces(value: Any, field: str, place: str, after: Cursor) -> Iterator[Piece]:
    if isinstance(value, str):
        yield from _document_pieces(value.encode(errors="surrogatepass"), after)
    elif isinstance(value, list) and all(isinstance(one, dict) and "role" in one for one in value):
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
    """The text or chats of all rows from one on; row groups before it are not read."""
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
    found = _choose_keys(columns, field)
    kinds = (types.is_string, types.is_large_string, types.is_list, types.is_large_list)
    if not found or not all(any(is_kind(columns[key]) for is_kind in kinds) for key in found):
        listed = ", ".join(f"{column} ({kind})" for column, kind in columns.items())
        cause = f"{name} has no column {field!r} of text, but {listed}"
        raise DataError(cause[:300], _NO_FIELD)
    return found


def _document_pieces(data: bytes, after: Cursor) -> Iterator[Piece]:
    """A document in memory: where it can be gone on from is only its end."""
    held = b""
    for part in split_text(data):
        if held:
            yield Piece(held, ends_document=False, after=None)
        held = part
    yield Piece(held, ends_document=True, after=after)


def _cut(data: bytes, start: int) -> int:
    """Where to end a piece that begins at `start`: after the next line, word, or character."""
    end = start + _MAX_PIECE_BYTES
    for end_of in (b"\n", b" "):
        found = data.find(end_of, start + PIECE_BYTES, end)
        if found >= 0:
            return found + 1
    if end >= len(data):
        return len(data)
    while data[end] & 0xC0 == 0x80 and end > start + PIECE_BYTES:
        end -= 1  # inside a character
    return end
