"""Decoders of input files: legacy text encodings, JSON arrays, CSV, PDF and Word documents."""

import codecs
import csv
import io
import json
import logging
import re
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Any, BinaryIO, TextIO

import charset_normalizer

from psyche_p2p.common.errors import DataError, PsycheError, require_library
from psyche_p2p.common.log import get_logger
from psyche_p2p.common.text import make_printable

MAX_RECORD_BYTES = 1 << 30
UTF8 = "utf_8"
_WESTERN = "cp1252"
_ENCODINGS = (
    *(UTF8, "utf_16", "utf_16_le", "utf_16_be", "utf_32", "koi8_r", "cp866", "cp874"),
    *(f"cp{page}" for page in range(1250, 1257)),
    *("cp932", "euc_jp", "gb18030", "big5", "cp949"),
)
"""The encodings that text editors and spreadsheets write. Rarer ones would only mislead a guess."""
_CHUNK_CHARACTERS = 1 << 20
_BETWEEN_VALUES = re.compile(r"[\s,\[\]]*")
_MAX_DOCX_XML_BYTES = 64 << 20  # a novel has a few MiB
_PAGES_PER_LOG_LINE = 50
_log = get_logger(__name__)

Records = Iterator[tuple[int, Any]]
"""The records of a file, each with the number of characters up to its end."""


class InputError(DataError):
    """An input file whose content is unusable: reading it again cannot succeed."""


def detect_encoding(head: bytes, name: str) -> str:
    """Return the encoding of a file that begins with these bytes."""
    # An incremental decoder holds back a character that the end of `head` has cut.
    text = codecs.getincrementaldecoder(UTF8)(errors="surrogateescape").decode(head)
    valid = text.encode(errors="ignore")
    invalid = len(text) - len(valid.decode())
    multibyte = len(valid.decode()) - len(valid.decode("ascii", errors="ignore"))
    is_wide = b"\0" in head  # UTF-16 or UTF-32
    # Take it for UTF-8 if it has at least four valid multibyte characters per invalid byte.
    if not is_wide and multibyte >= 4 * invalid:
        return UTF8  # perhaps damaged, and then any other guess would garble all the rest
    last_break = head.rfind(b"\n")
    whole_lines = head if is_wide or last_break < 0 else head[: last_break + 1]
    guesses = charset_normalizer.from_bytes(whole_lines, cp_isolation=list(_ENCODINGS))
    best = guesses.best()
    if best is None:
        raise InputError(f"{name} is not text in a common encoding", "convert it to UTF-8")
    tied = (guess for guess in guesses if not best < guess)  # Latin code pages often tie
    is_western = any(_WESTERN in guess.could_be_from_charset for guess in tied)
    return _WESTERN if is_western else best.encoding


def read_json_values(file: TextIO, name: str) -> Records:
    """Stream the elements of a JSON array, or JSON values that follow each other."""
    decoder = json.JSONDecoder()
    text = ""
    at = 0  # the position in `text`
    dropped = 0  # the file's characters before `text`
    while True:
        at = _BETWEEN_VALUES.match(text, at).end()  # type: ignore[union-attr]
        try:
            value, at = decoder.raw_decode(text, at)
        except (ValueError, RecursionError) as error:
            # The value may only be incomplete. Doubling the text keeps the total time of all
            # retries linear in the value's length.
            rest = text[at:]
            has_room = len(rest) < MAX_RECORD_BYTES
            more = file.read(max(_CHUNK_CHARACTERS, len(rest))) if has_room else ""
            if more:
                text = rest + more
                dropped += at
                at = 0
                continue
            if not rest:
                return
            cause = f"{name} is not valid JSON after character {dropped + at}"
            raise InputError(cause, "fix or remove the record there") from error
        yield dropped + at, value


def read_table(file: TextIO, name: str) -> Records:
    """Stream the rows of a CSV or TSV file, keyed by the lowercased names in its header."""
    header = file.readline(MAX_RECORD_BYTES)
    done = 0

    def count(line: str) -> str:
        nonlocal done
        done += len(line)
        return line

    csv.field_size_limit(MAX_RECORD_BYTES)
    candidates = "\t,;" if ".tsv" in name.lower() else ",;\t"  # in a tie, the first wins
    delimiter = max(candidates, key=header.count)
    rows = csv.reader(map(count, chain([header], file)), delimiter=delimiter, strict=True)
    remedy = 'put fields with a separator, quote or line break in "quotes", and double their quotes'
    try:
        columns = [column.strip().lower() for column in next(rows, [])]
        for row in filter(any, rows):
            if len(row) != len(columns):
                sizes = f"{len(row)} fields in a table of {len(columns)} columns"
                raise InputError(f"{name} line {rows.line_num}: {sizes}", remedy)
            yield done, dict(zip(columns, row, strict=True))
    except csv.Error as error:
        raise InputError(f"{name} line {rows.line_num}: {error}", remedy) from error


def extract_pdf(data: bytes, name: str) -> str:
    """Return the text layer of a PDF. pypdf bounds what a stream may decompress to."""
    pypdf = require_library("pypdf", "documents", f"reading {name}")
    logging.getLogger("pypdf").setLevel(logging.CRITICAL)  # it reports every flaw that it repairs
    pages = []
    with _parsing(name, "PDF"):
        reader = pypdf.PdfReader(io.BytesIO(data))
        if reader.is_encrypted and not reader.decrypt(""):
            raise InputError(f"{name} is encrypted", "save a copy without a password")
        for number, page in enumerate(reader.pages, 1):
            pages.append(page.extract_text().strip())
            if number % _PAGES_PER_LOG_LINE == 0:
                _log.info("extracting text", file=name, page=f"{number}/{len(reader.pages)}")
    if not any(pages):
        raise InputError(f"{name} has no text layer", "if it is a scan, add one with ocrmypdf")
    if not all(pages):
        _log.warning("pages without text are skipped", file=name, pages=pages.count(""))
    return "\n\n".join(filter(None, pages))


def extract_docx(data: bytes, name: str) -> str:
    """Return the paragraphs of a Word document, also those in tables."""
    docx = require_library("docx", "documents", f"reading {name}")
    with _parsing(name, "Word document"):
        body = docx.Document(_unpack_xml(io.BytesIO(data), name)).element.body
        text = "\n".join(paragraph.text for paragraph in body.xpath(".//w:p")).strip()
    if not text:
        raise InputError(f"{name} has no text", "if it holds scans, convert them with OCR")
    return text


def _unpack_xml(file: BinaryIO, name: str) -> BinaryIO:
    """Return an uncompressed copy of an archive with only its XML, which must be of bounded size.

    python-docx would decompress every member whole, and a member's declared size can lie.
    """
    copy, room = io.BytesIO(), _MAX_DOCX_XML_BYTES
    with zipfile.ZipFile(file) as archive, zipfile.ZipFile(copy, "w") as unpacked:
        for member_name in dict.fromkeys(archive.namelist()):
            member, content = archive.getinfo(member_name), b""
            if member.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
                raise zipfile.BadZipFile("unusual compression")  # whose output is not bounded
            if member_name.endswith((".xml", ".rels")):
                with archive.open(member) as stream:
                    content = stream.read(room + 1)
            if (room := room - len(content)) < 0:
                cause = f"{name} unpacks to more than {_MAX_DOCX_XML_BYTES >> 20} MiB of XML"
                raise InputError(cause, "if you trust it, save it as plain text")
            unpacked.writestr(member_name, content)
    return copy


@contextmanager
def _parsing(name: str, kind: str) -> Iterator[None]:
    try:
        yield
    except PsycheError:
        raise
    except Exception as error:  # on a damaged file, these parsers raise errors of any type
        reason = make_printable(str(error).partition("\n")[0][:80] or type(error).__name__)
        cause = f"{name} is not a readable {kind} ({reason})"
        raise InputError(cause, "save it again, without a password") from error
