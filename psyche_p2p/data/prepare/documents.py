"""Resumable reading of text, JSON, CSV, parquet, PDF and Word files in pieces.

A piece is the unit that is tokenized at once: about 64 KiB of a document, or one whole record.
A piece ends at a line break where possible. Its boundaries depend only on the input, not on when
reading was interrupted, so the same files always give the same pieces and tokens. A chat or a
preference pair (`records.py`) is one piece, rendered later by the model's chat template.

Files may be compressed, and may be local, at any `fsspec` URL, or those of a dataset on the Hugging
Face hub (`splits.py`). Only a command's arguments lead here, never a run's configuration.
"""

import io
import json
import lzma
import os
import sys
import zlib
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache
from gzip import BadGzipFile
from itertools import islice
from pathlib import Path, PurePosixPath
from types import MappingProxyType
from typing import Any, BinaryIO, NamedTuple
from zipfile import BadZipFile

import fsspec
from fsspec.implementations.local import LocalFileSystem
from fsspec.spec import AbstractBufferedFile
from fsspec.utils import infer_compression

from psyche_p2p.common.errors import DataError, PsycheError, require_library
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.log import get_logger
from psyche_p2p.common.text import make_printable, redact_url
from psyche_p2p.data.parquet import parquet_errors
from psyche_p2p.data.prepare.formats import (
    MAX_RECORD_BYTES,
    UTF8,
    InputError,
    Records,
    detect_encoding,
    extract_docx,
    extract_pdf,
    read_json_values,
    read_table,
)
from psyche_p2p.data.prepare.records import (
    EXTRA_COLUMNS,
    NO_FIELD,
    TEXT_FIELD,
    Content,
    Example,
    choose_keys,
    read_metadata,
    read_record,
)
from psyche_p2p.data.prepare.splits import (
    Selection,
    describe_failure,
    find_hub_name,
    find_other_splits,
    list_hub_files,
)
from psyche_p2p.data.proxy import find_proxy
from psyche_p2p.model.hf.hub import hub_offline_if_unreachable

LARGE_BYTES = 100_000_000
"""The size of its files above which a dataset is read no further than necessary."""
PIECE_BYTES = 64 << 10
_MAX_PIECE_BYTES = 1 << 20
"""The largest piece, in bytes. A piece ends at the first line break after `PIECE_BYTES`, failing
that at the first space, and failing that at this size.
"""
_SNIFFED_BYTES = 4 << 20
"""The number of bytes at the beginning of a file from which its encoding is guessed."""
_ROWS_AT_ONCE = 256
_WEB_TIMEOUT_S = 30.0
_PARQUET_READ_BYTES = 16 << 20
"""The most bytes of a parquet column that are read at once. A row group can be the whole file."""
_JSON_LINES = (".jsonl", ".ndjson")
_PARQUET = ".parquet"
_RECORD_READERS = {".json": read_json_values, ".csv": read_table, ".tsv": read_table}
_EXTRACTORS = {".pdf": extract_pdf, ".docx": extract_docx}
_NO_TEXT = (".doc", ".odt", ".rtf", ".xls", ".xlsx", ".epub", ".zip", ".tar", ".arrow")
_ENDINGS = (".txt", ".text", ".md", *_JSON_LINES, *_RECORD_READERS, _PARQUET, *_EXTRACTORS)
"""The suffixes of the files that are read from a directory. A file that the user names directly is
read as plain text if its suffix is unknown, and is refused if the suffix is in `_NO_TEXT`.
"""
_DESCRIPTION = "readme.md"
_log = get_logger(__name__)


class _Store(NamedTuple):
    """A kind of object store."""

    extra: str
    """The extra of this package that is needed to read the store, such as `s3`."""
    access: str
    """How a user gets access to it."""


_STORES = {
    "s3": _Store("s3", "set AWS_PROFILE or the AWS keys, or FSSPEC_S3_ANON=1 for a public bucket"),
    "gs": _Store(
        "gcs", "run `gcloud auth application-default login` with an account that may read it"
    ),
}


class Cursor(NamedTuple):
    """A position from which reading can resume."""

    input: int
    """The index of an input file."""
    position: int
    """The offset within that file. It counts characters in JSON arrays and tables, rows in parquet,
    and bytes of the UTF-8 text in all other formats.
    """


class Piece(NamedTuple):
    """A part of a document as UTF-8, or a whole `Example` or row as JSON."""

    data: bytes
    ends_document: bool
    after: Cursor | None
    """The position of the next piece, or None if reading cannot resume there."""
    content: Content = Content.TEXT
    place: str = ""
    """The piece's file and position, for error messages. Empty for pieces of plain text."""
    metadata: Mapping[str, Any] = MappingProxyType({})
    """The other columns of a chat's row."""


@dataclass(frozen=True, slots=True)
class InputFile:
    """An input file, with its size and modification stamp when preparation began."""

    path: str
    """For HTTP, the whole URL with its credentials: show `name` instead."""
    size_bytes: int
    changed: str
    files: Any
    """The fsspec file system that holds it."""
    begin: int = 0
    """The position, as in a `Cursor`, from which it is read. Only `slices.py` moves it."""
    end: int | None = None
    """The position after the last row that is read; None for the file's end."""
    slice_bytes: int | None = None
    """The estimated size of the rows between `begin` and `end`; None for the whole file."""

    @property
    def selected_bytes(self) -> int:
        """The size of the part that is read."""
        return self.size_bytes if self.slice_bytes is None else self.slice_bytes

    @property
    def name(self) -> str:
        return make_printable(PurePosixPath(redact_url(self.path)).name)

    @property
    def suffix(self) -> str:
        return _suffix_of(self.path)

    @property
    def compression(self) -> str | None:
        """The name that fsspec has for the file's compression, by its suffix."""
        compression: str | None = infer_compression(self.name)
        return compression

    @property
    def is_local(self) -> bool:
        return isinstance(self.files, LocalFileSystem)

    def is_past_end(self, position: int) -> bool:
        """Return whether a slice of its rows ends at or before a position."""
        return self.end is not None and position >= self.end

    def open(self) -> BinaryIO:
        """Open the file, decompressing it if needed."""
        file: BinaryIO = self.files.open(self.path, "rb", compression=self.compression)
        if isinstance(file, AbstractBufferedFile):  # a remote file's `readline` takes no limit
            return io.BufferedReader(file)
        return file


class SourceListing(NamedTuple):
    """The input files to read, and the reason why each other file is skipped."""

    sources: list[InputFile]
    left_out: dict[str, str]


class _Place(NamedTuple):
    """The files at a path, a URL or a hub name."""

    files: list[InputFile]
    folder: str | None
    """The directory's path with a final slash, which is a prefix of the path of each file. None for
    a single file, and for the files of a split on the hub.
    """


def find_sources(
    places: Sequence[str | Path],
    field: str | None = TEXT_FIELD,
    endings: Sequence[str] = _ENDINGS,
    selection: Selection | None = None,
    *,
    tries_files: bool = True,
) -> SourceListing:
    """List the given files, and the usable ones below the given directories in byte order of name.

    In a directory, a dataset's README and its other splits are skipped. With `tries_files`, so is
    a file whose beginning `read_pieces` cannot read with this `field`.
    """
    selection = selection or Selection()
    listing = SourceListing([], {})
    for place in map(str, places):
        files, folder = _find(place, selection)
        if folder is None:
            if files and files[0].suffix in _NO_TEXT:
                remedy = f"convert it to one of {' '.join(_ENDINGS)}"
                raise DataError(f"{files[0].name} cannot be read as text", remedy)
            reasons = {}
        else:
            other_splits = _find_other_splits(place, files, folder, selection)
            reasons = other_splits | _find_unwanted(files, endings)
        wanted = [source for source in files if source not in reasons]
        if not wanted:
            remedy = f"files in a directory must end in {' '.join(endings)}; convert the data"
            raise DataError(f"{redact_url(place)!r} contains no supported files", remedy)
        if folder is not None and tries_files:
            reasons |= _find_unusable(wanted, field)
        for source in files:
            if source in reasons:
                name = make_printable(redact_url(source.path.removeprefix(folder or "")))
                listing.left_out[name] = reasons[source]
            else:
                listing.sources.append(source)
    return listing


def name_sources(sources: Sequence[InputFile]) -> list[str]:
    """Name files by their paths below the directory that they share."""
    paths = [f"/{redact_url(source.path)}" for source in sources]
    shared = os.path.commonpath([PurePosixPath(path).parent for path in paths])
    return [make_printable(os.path.relpath(path, shared)) for path in paths]


def read_pieces(
    sources: Sequence[InputFile], start: Cursor, field: str | None, *, with_metadata: bool = False
) -> Iterator[Piece]:
    """Yield all pieces from a cursor on; `field` is the key or column of the text.

    A record without the default field may be a chat or a pair. With a `field` of None, each record
    is a prompt, and keeps all its columns. Otherwise a parquet file's other columns, which can be
    large, are read only `with_metadata`.
    """
    for number in range(start.input, len(sources)):
        source = sources[number]
        position = max(source.begin, start.position if number == start.input else 0)
        if source.is_past_end(position):
            continue
        with _reading(source), source.open() as file:
            cursor = Cursor(number, position)
            if source.suffix == _PARQUET:
                pieces = _parquet_pieces(file, source.name, cursor, field, with_metadata)
            else:
                pieces = _file_pieces(file, source, cursor, field)
            for piece in pieces:
                yield piece
                if piece.after is not None and source.is_past_end(piece.after.position):
                    break


def count_rows(source: InputFile, most: int | None = None) -> int:
    """Count a file's rows, up to `most`. Of a parquet file only the footer is read."""
    if source.suffix != _PARQUET:
        return sum(1 for _ in islice(_read_row_ends(source), most))
    from pyarrow import parquet

    with _reading(source), source.open() as file, parquet_errors(source.name):
        count: int = parquet.ParquetFile(file).metadata.num_rows
    return count if most is None else min(count, most)


def find_row_end(source: InputFile, rows: int) -> int:
    """Return the position, as in a `Cursor`, after a file's first `rows` rows."""
    if source.suffix == _PARQUET or not rows:
        return rows
    return next(islice(_read_row_ends(source), rows - 1, None))


def _read_row_ends(source: InputFile) -> Iterator[int]:
    """Yield the position after each row of a file. As in `datasets`, a row of text is a line."""
    with _reading(source), source.open() as file:
        if source.suffix in _RECORD_READERS:
            yield from (end for end, _ in _read_records(_as_utf8(source, file), source))
        else:
            text = _as_utf8(source, file)
            while line := text.readline(MAX_RECORD_BYTES):
                if line.strip() or source.suffix not in _JSON_LINES:
                    yield text.tell()


def read_first(sources: Sequence[InputFile], field: str | None) -> Piece:
    """Return the first piece, or empty text if there is none. It decides the dataset's content."""
    return next(
        read_pieces(sources, Cursor(0, 0), field), Piece(b"", ends_document=True, after=None)
    )


def split_text(data: bytes) -> Iterator[bytes]:
    """Split a document every 64 KiB or a little later, at a line break or space if possible."""
    start = 0
    while len(data) - start > PIECE_BYTES:
        end = _cut(data, start)
        yield data[start:end]
        start = end
    yield data[start:]


def _find(place: str, selection: Selection) -> _Place:
    if _suffix_of(place) not in _ENDINGS and (name := find_hub_name(place)):
        urls = list_hub_files(name, selection)
        return _Place([source for url in urls for source in _find_remote(url).files], folder=None)
    found = _find_remote(place) if "://" in place else _find_local(place)
    if found.folder is None and not selection.is_whole_dataset:
        remedy = "omit --subset; --split can only be train or a slice of train"
        raise DataError(f"{redact_url(place)!r} is a single file", remedy)
    return found


def _find_local(place: str) -> _Place:
    path = Path(place)
    try:
        is_folder = path.is_dir()
        files = _files_below(path) if is_folder else [path]
        stats = [(file, file.stat()) for file in files]
    except (OSError, ValueError) as error:
        raise storage_error("cannot read", path, error) from error
    here = LocalFileSystem()
    sources = [
        InputFile(str(file), stat.st_size, str(stat.st_mtime_ns), here) for file, stat in stats
    ]
    return _Place(sources, f"{path}/" if is_folder else None)


def _files_below(folder: Path) -> list[Path]:
    paths = [path.relative_to(folder) for path in folder.rglob("*") if path.is_file()]
    shown = (path for path in paths if not _is_hidden(path.parts))
    return [folder / path for path in sorted(shown, key=lambda path: path.as_posix().encode())]


def _is_hidden(parts: Sequence[str]) -> bool:
    """Return True if any component of a path starts with a dot."""
    return any(part.startswith(".") for part in parts)


def _find_remote(place: str) -> _Place:
    """List the files at an fsspec URL."""
    protocol = place.partition("://")[0]
    if protocol in _STORES:
        extra = _STORES[protocol].extra
        require_library(f"{extra}fs", extra, f"reading {protocol}://")
    is_web = protocol in ("http", "https")
    # A silent web server would take five minutes. A large bucket's listing may need as long.
    limit = {"timeout": _WEB_TIMEOUT_S} if is_web else {}
    with _reading_from(place), hub_offline_if_unreachable() if protocol == "hf" else nullcontext():
        # aiohttp ignores HTTPS_PROXY by default.
        options = {} if find_proxy(place) is None else {"client_kwargs": {"trust_env": True}}
        files, path = fsspec.url_to_fs(place, **options)
        listing = files.find(path, detail=True, **limit)
        if not listing and protocol in _STORES:
            files.ls(path)  # `find` may hide a refusal
        elif not listing and is_web:
            with suppress(FileNotFoundError):
                files.ls(path, **limit)  # and also that the server is unreachable
        sizes = {  # the listing of a web server has none
            name: details["size"] if "size" in details else files.size(name)
            for name, details in listing.items()
        }
        # The `ukey` of a URL is its hash, from which a password could be guessed.
        sources = [
            InputFile(name, int(sizes[name] or 0), str(files.ukey(redact_url(name))), files)
            for name in sorted(listing, key=str.encode)
            if not _is_hidden(PurePosixPath(name.removeprefix(path)).parts)
            and not name.endswith("/")  # an object that stands for a directory
        ]
    is_file = path in listing
    return _Place(sources, None if is_file else f"{path.rstrip('/')}/")


def _find_other_splits(
    place: str, files: Sequence[InputFile], folder: str, selection: Selection
) -> dict[InputFile, str]:
    """Return the files of a directory that belong to another split, and why they are skipped."""
    by_name = {source.path.removeprefix(folder): source for source in files}
    root = place if "://" in place else str(Path(place).absolute())
    splits = find_other_splits(root, list(by_name), selection)
    return {
        source: f"part of split {splits[name]}"
        for name, source in by_name.items()
        if name in splits
    }


def _find_unwanted(files: Sequence[InputFile], endings: Sequence[str]) -> dict[InputFile, str]:
    """Return the files of a directory whose names say that they are not training data, and why."""
    other_format = f"not one of {' '.join(endings)}"
    reasons = {source: other_format for source in files if source.suffix not in endings}
    known = [source for source in files if source not in reasons]
    readmes = [source for source in known if source.name.lower() == _DESCRIPTION]
    if len(readmes) < len(known):  # if there are only READMEs, they are the data
        reasons |= dict.fromkeys(readmes, "a dataset card")
    return reasons


def _find_unusable(files: Sequence[InputFile], field: str | None) -> dict[InputFile, str]:
    """Return the files to skip because of their content, and why.

    These are the files whose beginning cannot be read and, in a mix of text and chats, the kind
    with fewer bytes.

    Raises:
        InputError: No file is usable.
    """
    errors: dict[InputFile, DataError] = {}
    texts: list[InputFile] = []
    chats: list[InputFile] = []
    is_large = sum(source.size_bytes for source in files) > LARGE_BYTES
    has_chats_by_suffix: dict[str, bool] = {}
    for source in files:
        # A try costs megabytes. Where that would add up, one file stands for all of its format.
        is_costly = source.suffix == _PARQUET or (is_large and not source.is_local)
        try:
            if not is_costly or source.suffix not in has_chats_by_suffix:
                has_chats_by_suffix[source.suffix] = _begins_with_chat(source, field)
        except DataError as error:
            if not isinstance(error, InputError) and not source.is_local:
                raise  # the network may be at fault
            errors[source] = error
            continue
        (chats if has_chats_by_suffix[source.suffix] else texts).append(source)
    if len(errors) == len(files):
        first, *others = errors.values()
        also = f" (none of the {len(files)} files is usable)" if others else ""
        raise InputError(first.cause + also, first.remedy)
    remedy = "prepare them separately, and use a data mixture"
    if sum(source.size_bytes for source in chats) < sum(source.size_bytes for source in texts):
        reasons = dict.fromkeys(chats, f"chats in a dataset of plain text; {remedy}")
    else:
        reasons = dict.fromkeys(texts, f"plain text in a dataset of chats; {remedy}")
    for source, failure in errors.items():  # the caller shows the file's name before the reason
        reasons[source] = str(failure).removeprefix(source.name).lstrip(": ")
    return reasons


def _begins_with_chat(source: InputFile, field: str | None) -> bool:
    """Return whether a file's first piece is other than plain text: a chat, a pair or a prompt.

    Raises InputError if the piece is unusable.
    """
    first = next(read_pieces([source], Cursor(0, 0), field), None)
    if first is None:
        raise InputError(f"{source.name} is empty", "remove it")
    try:
        first.data.decode()
    except UnicodeDecodeError as error:
        raise _not_utf8(source, error) from error
    return first.content is not Content.TEXT


def _not_utf8(source: InputFile, error: UnicodeDecodeError) -> InputError:
    near = error.object[max(0, error.start - 20) : error.end]
    return InputError(f"{source.name} has invalid bytes at {near!r}", "convert it to UTF-8")


def _as_utf8(source: InputFile, file: BinaryIO) -> BinaryIO:
    """Return a file's text as seekable UTF-8: the file itself, or a conversion in memory."""
    if source.suffix in _EXTRACTORS:
        return io.BytesIO(_extract(source))
    encoding = detect_encoding(file.read(_SNIFFED_BYTES), source.name)
    file.seek(0)
    if encoding == UTF8:
        return file
    _report_guess(source, encoding)
    return io.BytesIO(_read_whole(source, file).decode(encoding).encode())


@cache  # once a file, though it is read several times
def _report_guess(source: InputFile, encoding: str) -> None:
    _log.warning("not UTF-8, so its encoding is guessed", file=source.name, encoding=encoding)


@cache  # extraction is slow, and the text a small part of the file
def _extract(source: InputFile) -> bytes:
    _log.info("extracting text", file=source.name)
    with source.open() as file:
        text = _EXTRACTORS[source.suffix](_read_whole(source, file), source.name)
    return text.encode(errors="replace")


def _read_whole(source: InputFile, file: BinaryIO) -> bytes:
    data = file.read(MAX_RECORD_BYTES)
    if file.read(1):
        raise InputError(f"{source.name} is too large to convert", "save it as UTF-8 text")
    return data


def _suffix_of(name: str) -> str:
    """Return a file's suffix, ignoring a compression suffix and a URL's query."""
    path = PurePosixPath(redact_url(name))
    is_compressed = infer_compression(path.name) is not None
    return (path.with_suffix("") if is_compressed else path).suffix.lower()


@contextmanager
def _reading(source: InputFile) -> Iterator[None]:
    """Translate the errors of a file's content, and those of its file system."""
    url = source.files.unstrip_protocol(source.path)
    with nullcontext() if source.is_local else _reading_from(url):
        try:
            yield
        except UnicodeDecodeError as error:
            raise _not_utf8(source, error) from error
        except (EOFError, zlib.error, lzma.LZMAError, BadGzipFile, BadZipFile) as error:
            raise InputError(f"{source.name} is truncated or damaged", "copy it again") from error
        except (OSError, ValueError) as error:
            if not source.is_local:
                raise
            raise storage_error("cannot read", Path(source.path), error) from error


@contextmanager
def _reading_from(place: str) -> Iterator[None]:
    """Translate errors of fsspec's file systems, which can be of any type, to DataError."""
    try:
        yield
    except PsycheError:
        raise
    except Exception as error:  # noqa: BLE001 - not chained, since it may quote credentials
        reason = describe_failure(error, place).splitlines()[0]
        store = _STORES.get(place.partition("://")[0])
        access = "a gated dataset needs `hf auth login`" if store is None else store.access
        remedy = f"check the address and the network; {access}"
        raise DataError(f"cannot read {redact_url(place)!r}: {reason[:200]}", remedy) from None


def _seek(file: BinaryIO, position: int) -> int:
    """Seek to `position`, or past the byte order mark if it is 0. Return the position reached."""
    if not position and file.read(len(BOM_UTF8)) == BOM_UTF8:
        position = len(BOM_UTF8)
    file.seek(position)
    return position


def _file_pieces(
    file: BinaryIO, source: InputFile, start: Cursor, field: str | None
) -> Iterator[Piece]:
    if source.suffix in _RECORD_READERS:
        return _record_pieces(_as_utf8(source, file), source, start, field)
    if source.suffix in _JSON_LINES:
        return _json_pieces(_as_utf8(source, file), source.name, start, field)
    return _text_pieces(_as_utf8(source, file), start, source.end or sys.maxsize)


def _text_pieces(file: BinaryIO, cursor: Cursor, stop: int) -> Iterator[Piece]:
    """Yield the pieces of a text file up to the position `stop`, as one document."""
    position = _seek(file, cursor.position)
    data = b""
    start = 0  # of the next piece within `data`
    while more := file.read(min(_MAX_PIECE_BYTES, stop - file.tell())):
        data = data[start:] + more
        start = 0
        # Cut only with a whole piece in view, or the cut would depend on where reading began.
        while len(data) - start > _MAX_PIECE_BYTES:
            end = _cut(data, start)
            position += end - start
            yield Piece(data[start:end], ends_document=False, after=Cursor(cursor.input, position))
            start = end
    yield from _document_pieces(data[start:], Cursor(cursor.input + 1, 0))


def _json_pieces(file: BinaryIO, name: str, start: Cursor, field: str | None) -> Iterator[Piece]:
    _seek(file, start.position)
    while line := file.readline(MAX_RECORD_BYTES):
        place = f"{name} before byte {file.tell()}"
        if line.strip():
            try:
                record = json.loads(line)
            except (ValueError, RecursionError) as error:
                remedy = "fix or remove the line; a file with one JSON array must end in .json"
                raise InputError(f"{place}: the line is not valid JSON", remedy) from error
            yield from _to_pieces(record, field, place, Cursor(start.input, file.tell()))


def _record_pieces(
    file: BinaryIO, source: InputFile, start: Cursor, field: str | None
) -> Iterator[Piece]:
    """Yield the pieces of a JSON array or a table, parsing but skipping those before `start`."""
    is_table = source.suffix != ".json"
    key = field.lower() if field and is_table else field  # `read_table` lowers the column names
    for number, (end, record) in enumerate(_read_records(file, source), 1):
        if end > start.position:
            place = f"{source.name} record {number}"
            yield from _to_pieces(record, key, place, Cursor(start.input, end))


def _read_records(file: BinaryIO, source: InputFile) -> Records:
    with io.TextIOWrapper(file, "utf-8-sig", newline="") as text:
        yield from _RECORD_READERS[source.suffix](text, source.name)


def _to_pieces(record: Any, field: str | None, place: str, after: Cursor) -> Iterator[Piece]:
    """Yield a record as one piece of JSON, or as the pieces of its document."""
    metadata = {}
    if field is None:
        value = record
        content = Content.PROMPT
    else:
        value = read_record(record, place, field)
        if not isinstance(value, Example):
            yield from _document_pieces(value.encode(errors="surrogatepass"), after)
            return
        content = Content.PAIR if len(value.replies) > 1 else Content.CHAT
        metadata = read_metadata(record, field)
    data = json.dumps(value, default=str).encode()  # parquet also has dates and decimals
    yield Piece(
        data, ends_document=True, after=after, content=content, place=place, metadata=metadata
    )


def _parquet_pieces(
    file: BinaryIO, name: str, start: Cursor, field: str | None, with_metadata: bool
) -> Iterator[Piece]:
    def choose(schema: Any) -> list[str]:
        if field is None:
            return list(schema.names)
        keys = choose_keys(schema.names, field)
        # Messages are lists of structs of strings, so a string anywhere in the type will do.
        if not keys or not all("string" in str(schema.field(key).type) for key in keys):
            listed = ", ".join(f"{column.name} ({column.type})" for column in schema)
            raise InputError(
                f"{name} has no column {field!r} of text; found {listed}"[:300], NO_FIELD
            )
        wanted = {*keys, *EXTRA_COLUMNS}
        if with_metadata:
            wanted |= {column.name for column in schema if not column.type.num_fields}  # no lists
        return [column for column in schema.names if column in wanted]

    for row, record in read_parquet_rows(file, name, start.position, choose):
        yield from _to_pieces(record, field, f"{name} row {row}", Cursor(start.input, row + 1))


def read_parquet_rows(
    file: BinaryIO, name: str, first: int, choose: Callable[[Any], list[str]]
) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield numbered rows from `first` on, with the columns that `choose` picks from the schema."""
    from pyarrow import parquet

    with (
        parquet_errors(name),
        parquet.ParquetFile(file, buffer_size=_PARQUET_READ_BYTES, pre_buffer=False) as table,
    ):
        columns = choose(table.schema_arrow)
        begin = 0
        for group in range(table.num_row_groups):
            end = begin + table.metadata.row_group(group).num_rows
            if end > first:
                row = begin
                for rows in table.iter_batches(_ROWS_AT_ONCE, [group], columns):
                    skipped = min(len(rows), max(0, first - row))
                    yield from enumerate(rows.slice(skipped).to_pylist(), row + skipped)
                    row += len(rows)
            begin = end


def _document_pieces(data: bytes, after: Cursor) -> Iterator[Piece]:
    """Yield the pieces of an in-memory document; reading can resume only at its end."""
    *earlier, last = split_text(data)
    for part in earlier:
        yield Piece(part, ends_document=False, after=None)
    yield Piece(last, ends_document=True, after=after)


def _cut(data: bytes, start: int) -> int:
    """Return the end of the piece at `start`: after the next line, word or character."""
    end = start + _MAX_PIECE_BYTES
    for end_of in (b"\n", b" "):
        position = data.find(end_of, start + PIECE_BYTES, end)
        if position >= 0:
            return position + 1
    if end >= len(data):
        return len(data)
    while _continues_character(data[end]) and end > start + PIECE_BYTES:
        end -= 1
    return end


def _continues_character(byte: int) -> bool:
    """Return whether a byte of UTF-8 is inside a character: its top bits are 10."""
    return byte & 0xC0 == 0x80
