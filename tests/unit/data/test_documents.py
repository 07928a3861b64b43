"""Reading documents: pieces depend only on the input, and reading resumes at any cursor."""

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.errors import DataError, StorageError
from psyche_p2p.data.prepare import documents
from psyche_p2p.data.prepare.documents import Cursor, Piece, find_sources, read_pieces, split_text


def pieces_of(*paths: Path, start: Cursor = Cursor(0, 0), field: str = "text") -> list[Piece]:  # noqa: B008
    return list(read_pieces(find_sources(paths).sources, start, field))


def texts_of(pieces: list[Piece]) -> list[str]:
    """Reassemble the documents from their pieces."""
    texts = [b""]
    for piece in pieces:
        texts[-1] += piece.data
        if piece.ends_document:
            texts.append(b"")
    assert texts.pop() == b""
    return [data.decode() for data in texts]


@pytest.fixture
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "PIECE_BYTES", 40)
    monkeypatch.setattr(documents, "_MAX_PIECE_BYTES", 100)


lines = st.text(st.sampled_from("ab ü€\n"), max_size=400)


@given(lines)
def test_pieces_concatenate_to_the_text_and_split_no_character(text: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(documents, "PIECE_BYTES", 8)
        patch.setattr(documents, "_MAX_PIECE_BYTES", 24)
        parts = list(split_text(text.encode()))
    assert "".join(part.decode() for part in parts) == text
    assert all(len(part) <= 24 for part in parts)


@pytest.mark.slow
@pytest.mark.usefixtures("small_pieces")
def test_reading_resumes_after_any_piece(tmp_path: Path) -> None:
    texts = ["ä" * 333, "words and lines\n" * 50, "", "x " * 90]
    (tmp_path / "a.txt").write_text(texts[0])
    (tmp_path / "b.txt").write_text(texts[1])
    (tmp_path / "c.jsonl").write_text(
        "".join(json.dumps({"text": text}) + "\n\n" for text in texts)
    )
    (tmp_path / "c2.json").write_text(json.dumps([{"text": text} for text in texts], indent=1))
    (tmp_path / "c3.csv").write_text("n,text\n" + "".join(f'1,"{text}"\n' for text in texts))
    (tmp_path / "c4.txt").write_text(texts[0], encoding="utf-16")
    (tmp_path / "c5.txt").write_text(texts[0], encoding="utf-8-sig")
    parquet = pytest.importorskip("pyarrow.parquet")
    pyarrow = pytest.importorskip("pyarrow")
    table = pyarrow.table({"text": texts * 3})
    parquet.write_table(table, tmp_path / "d.parquet", row_group_size=5)
    whole = pieces_of(tmp_path)
    assert texts_of(whole) == [texts[0], texts[1], *texts * 3, texts[0], texts[0], *texts * 3]
    places = 0
    for number, piece in enumerate(whole):
        if piece.after is not None:
            assert pieces_of(tmp_path, start=piece.after) == whole[number + 1 :]
            places += 1
    assert places > 30


@pytest.mark.slow
def test_dataset_readme_and_evaluation_splits_are_skipped(
    tmp_path: Path,
) -> None:
    names = ["README.md", "data/train-0.jsonl", "data/test-0.jsonl", "data/extra.txt", "cover.png"]
    for name in [*names, ".DS_Store", ".git/description.txt"]:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text('{"text": "a"}')
    for place in (tmp_path, f"file://{tmp_path}"):
        listing = find_sources([place])
        assert [source.name for source in listing.sources] == ["extra.txt", "train-0.jsonl"]
        assert sorted(listing.left_out) == ["README.md", "cover.png", "data/test-0.jsonl"]
    (tmp_path / "data" / "train-0.jsonl").unlink()
    assert "test-0.jsonl" in [source.name for source in find_sources([tmp_path]).sources]
    only = tmp_path / "notes"
    only.mkdir()
    (only / "readme.md").write_text("some notes")
    assert [source.name for source in find_sources([only]).sources] == ["readme.md"]


def test_file_suffix_selects_the_format(tmp_path: Path) -> None:
    (tmp_path / "c4.json").write_text('{"text": "a web page"}\n')
    assert texts_of(pieces_of(tmp_path / "c4.json")) == ["a web page"]
    (tmp_path / "table.xlsx").write_text("a,b\n")
    with pytest.raises(DataError, match=r"table.xlsx cannot be read as text; convert it"):
        find_sources([tmp_path / "table.xlsx"])


def test_files_are_read_in_argument_order_then_by_name(tmp_path: Path) -> None:
    for name in ("b.txt", "a/z.txt", "a.txt", "B.txt", "notes.rst"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    assert texts_of(pieces_of(tmp_path)) == ["B.txt", "a.txt", "a/z.txt", "b.txt"]
    given_order = pieces_of(tmp_path / "b.txt", tmp_path / "notes.rst")
    assert texts_of(given_order) == ["b.txt", "notes.rst"]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('{"text": "a"', "a.jsonl before byte 24: the line is not valid JSON"),
        ('{"body": "ab"}', "the record has no 'text'; found 'body'; name the column `text`"),
        ('{"text": 7}', "'text' is not text"),
        ('["text"]', "'text' is not text"),
        ("[" * 100_000, "the line is not valid JSON"),
    ],
)
def test_bad_line_is_named(tmp_path: Path, line: str, message: str) -> None:
    (tmp_path / "a.jsonl").write_text('{"text":"a"}\n' + line[:100_000])
    with pytest.raises(DataError, match=r"a\.jsonl before byte") as caught:
        pieces_of(tmp_path / "a.jsonl")
    assert message.split(": ", 1)[-1] in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.slow
def test_missing_column_error_lists_the_columns(tmp_path: Path) -> None:
    parquet = pytest.importorskip("pyarrow.parquet")
    pyarrow = pytest.importorskip("pyarrow")
    parquet.write_table(pyarrow.table({"body": ["a"], "n": [1]}), tmp_path / "a.parquet")
    with pytest.raises(
        DataError, match=r"no column 'text' of text; found body \(string\), n \(int"
    ):
        pieces_of(tmp_path / "a.parquet")
    assert texts_of(pieces_of(tmp_path / "a.parquet", field="body")) == ["a"]
    with pytest.raises(DataError, match="no column 'n' of text"):
        pieces_of(tmp_path / "a.parquet", field="n")


def test_nothing_to_read_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(
        DataError, match=r"contains no supported files; files in a directory must end in \.txt"
    ):
        find_sources([tmp_path])
    with pytest.raises(StorageError, match="No such file"):
        find_sources([tmp_path / "a.txt"])
