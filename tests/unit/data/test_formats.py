"""Data as people have it: JSON arrays, tables, legacy encodings, PDF and Word, and broken files."""

import gzip
import json
import sys
import tracemalloc
import zipfile
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from psyche_p2p.cli.data import prepare_data
from psyche_p2p.common.errors import DataError, ResourceError
from psyche_p2p.data.prepare import formats, preparation
from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.records import Content, Example
from tests.support.data.office_files import write_docx, write_pdf, write_zip_bomb
from tests.support.data.tokenizers_here import TEXT
from tests.unit.data.test_documents import pieces_of, texts_of

CHAT = [{"role": "user", "content": "Add.\n\n1, 2"}, {"role": "assistant", "content": "3"}]
SYSTEM = {"role": "system", "content": "Be brief."}
TURNS = [{"from": "human", "value": "Add.\n\n1, 2"}, {"from": "gpt", "value": "3"}]


def prepare(source: Path, out: Path) -> Result:
    return CliRunner().invoke(prepare_data, [str(source), "--bytes", "--out", str(out)])


@pytest.mark.parametrize(
    ("name", "content", "chat"),
    [
        ("alpaca.json", [{"instruction": "Add.", "input": "1, 2", "output": "3"}] * 2, CHAT),
        ("sharegpt.json", [{"id": "a", "conversations": TURNS}] * 2, CHAT),
        ("system.json", [{"system": "Be brief.", "conversations": TURNS}] * 2, [SYSTEM, *CHAT]),
        ("qa.csv", "question,answer\r\n" + '"Add.\n\n1, 2",3\r\n' * 2 + ",\r\n", CHAT),
        ("EXCEL.CSV", "\ufeffQuestion; Answer\n" + '"Add.\n\n1, 2";3\n' * 2, CHAT),
        ("a.tsv", "instruction\tcontext\tresponse\n" + "Add.\t1, 2\t3\n" * 2, CHAT),
        ("a.csv", "messages\n" + ('"' + json.dumps(CHAT).replace('"', '""') + '"\n') * 2, CHAT),
    ],
)
def test_records_become_chats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, content: Any, chat: list[Any]
) -> None:
    monkeypatch.setattr(formats, "_CHUNK_CHARACTERS", 7)
    text = content if isinstance(content, str) else json.dumps(content, indent=2)
    (tmp_path / name).write_bytes(text.encode())
    examples = [
        Example(*json.loads(piece.data))
        for piece in pieces_of(tmp_path)
        if piece.content is not Content.TEXT
    ]
    assert [[*example.prompt, *example.replies[0]] for example in examples] == [chat] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        (
            "cp1252",
            TEXT.replace("\n", " ")
            + "It\u2019s a \u201cnaïve\u201d café, and the résumé costs £5 \u2013 or so.",
        ),
        ("cp1252", "Der Bär läuft über die Straße, während die Vögel fröhlich singen."),
        ("cp1252", "L'été dernier, nous sommes allés à la mer où il a fait très chaud."),
        ("cp1252", "El niño comió mañana en la montaña, ¿verdad? Sí, señor."),
        ("cp1250", "Wczoraj poszłam do sklepu, żeby kupić świeże jabłka i mąkę na ciasto."),
        ("cp1251", "Вчера мы долго гуляли по городу и говорили о новых книгах."),  # noqa: RUF001
        ("cp932", "昨日は友達と一緒に図書館へ行って、新しい本を読みました。"),
        ("gb18030", "昨天我们一起去图书馆看了很多新的书。今天的天气也很好。"),
        ("utf-16", "Plain words, and 日本語."),
        ("utf-16-le", "Plain words without a byte order mark."),
    ],
)
def test_legacy_encoding_is_detected(tmp_path: Path, encoding: str, text: str) -> None:
    (tmp_path / "a.txt").write_bytes((f"{text}\n" * 3).encode(encoding))
    (tmp_path / "b.tsv").write_bytes(("text\n" + f"{text}\n" * 3).encode(encoding))
    assert texts_of(pieces_of(tmp_path)) == [f"{text}\n" * 3, text, text, text]


@pytest.mark.slow
def test_text_is_extracted_from_pdf_and_word(tmp_path: Path) -> None:
    write_pdf(tmp_path / "a.pdf", "First page.", "", "Third page.")
    write_pdf(tmp_path / "b.pdf", "Anyone may read this.", password="")
    write_docx(tmp_path / "c.docx", "A café.", "A cell.")
    assert texts_of(pieces_of(tmp_path)) == [
        "First page.\n\nThird page.",
        "Anyone may read this.",
        "A café.\nA cell.",
    ]


def test_missing_extra_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_pdf(tmp_path / "a.pdf", "words")
    for module in ("pypdf", "s3fs", "gcsfs"):
        monkeypatch.setitem(sys.modules, module, None)
    for place, extra in ((tmp_path, "documents"), ("s3://a/b", "s3"), ("gs://a/b", "gcs")):
        with pytest.raises(ResourceError, match=rf"pip install '\.\[{extra}\]'"):
            find_sources([place])


def write_broken_files(folder: Path) -> dict[str, str]:
    """Write unusable files, and return what must be said about each."""
    folder.mkdir()
    write_pdf(folder / "locked.pdf", "secret", password="word")
    write_pdf(folder / "scan.pdf", "", "")
    write_zip_bomb(folder / "bomb.docx", 65)
    write_zip_bomb(folder / "bzip.docx", 1, zipfile.ZIP_BZIP2)
    contents = {
        "cut.pdf": (write_pdf(folder / "cut.pdf", "a").read_bytes()[:200], "not a readable PDF"),
        "old.docx": (b"\xd0\xcf\x11\xe0" * 99, "not a readable Word document"),
        "columns.csv": (
            b"name,price\na,1\n",
            "no 'text'; found 'name', 'price'; name the column `text`",
        ),
        "ragged.csv": (b"id,text\n1,a,b\n", "line 2: 3 fields in a table of 2 columns"),
        "quote.csv": (b'text\n"never closed\n', "unexpected end of data"),
        "cut.json": (b'[{"text": "a', "not valid JSON after character 1; fix or remove"),
        "deep.json": (b'{"a":' * 100_000, "not valid JSON"),
        "array.jsonl": (b'[\n{"text": "a"}]', "one JSON array must end in .json"),
        "binary.txt": (bytes(range(256)) * 9, "not text in a common encoding"),
        "cut.txt.gz": (gzip.compress(b"words" * 99)[:-9], "truncated or damaged"),
    }
    for name, (content, _) in contents.items():
        (folder / name).write_bytes(content)
    return {name: said for name, (_, said) in contents.items()} | {
        "locked.pdf": "is encrypted; save a copy without a password",
        "scan.pdf": "has no text layer; if it is a scan",
        "bomb.docx": "unpacks to more than 64 MiB of XML",
        "bzip.docx": "unusual compression",
    }


@pytest.mark.slow
def test_broken_file_is_one_line_alone_and_is_named_in_a_directory(tmp_path: Path) -> None:
    folder, out = tmp_path / "mixed", tmp_path / "out"
    expected = write_broken_files(folder)
    for name, said in (*expected.items(), ("", "none of the 14 files is usable")):
        error = prepare(folder / name, out).exception
        assert isinstance(error, DataError), name
        assert said in str(error)
        assert error.remedy
        assert str(error).isprintable()
        assert not out.exists()
    (folder / "book.txt").write_text("Some good words. " * 9)
    others = {
        "qa.csv": ("question,answer\na,b\n", "chats in a dataset of plain text"),
        "empty.csv": ("", "is empty"),
        "bad.parquet": ("PAR1", "cannot be read as parquet"),
        **{f"{number}.png": ("", "not one of .txt") for number in range(7)},
    }
    for name, (content, said) in others.items():
        (folder / name).write_text(content)
        expected[name] = said
    result = prepare(folder, out)
    assert "from 1 documents" in result.stdout
    lines = [line for line in result.stderr.splitlines() if line.startswith("skipped ")]
    for name, said in expected.items():
        assert sum(f" {name}" in line and said in line for line in lines) == 1, name


@pytest.mark.slow
def test_zip_bomb_that_lies_about_its_size_is_not_unpacked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(formats, "_MAX_DOCX_XML_BYTES", 2 << 20)
    data = write_zip_bomb(tmp_path / "a.docx", 64).read_bytes()
    lying = data.replace((64 << 20).to_bytes(4, "little"), (64).to_bytes(4, "little"))
    tracemalloc.start()
    try:
        with pytest.raises(DataError, match="not a readable Word document"):
            formats.extract_docx(lying, "a.docx")
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


def test_bad_record_after_a_checkpoint_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preparation, "_BATCH_BYTES", 10)
    monkeypatch.setattr(preparation, "_SAVE_EVERY_S", 0)
    (tmp_path / "a.csv").write_text("text\n" + "some words\n" * 9 + "a,b\n")
    assert "a.csv line 11: 2 fields" in str(prepare(tmp_path / "a.csv", tmp_path / "out").exception)
    assert not (tmp_path / "out").exists()
