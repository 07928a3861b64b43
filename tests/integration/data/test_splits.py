"""Datasets by their hub name, split and subset. The hub is a stand-in that speaks its protocol."""

import json
import os
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pyarrow as pa
import pytest
from datasets import ReadInstruction
from pyarrow import parquet

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.prepare.documents import Cursor, find_sources, read_pieces
from psyche_p2p.data.prepare.encoders import ByteEncoder
from psyche_p2p.data.prepare.preparation import plan_preparation
from psyche_p2p.data.prepare.splits import Selection
from tests.support.data.dataset_hub import serve_dataset

SPLITS = {"train_sft": 5, "train_gen": 3, "test_sft": 2}
README = """---
configs:
- config_name: first
  data_files: data/train_gen-*
- config_name: second
  data_files:
  - {split: train, path: data/train_sft-*}
  - {split: test, path: data/test_sft-*}
---
"""


@pytest.fixture
def dataset(tmp_path: Path) -> Path:
    """The layout of UltraChat."""
    (folder := tmp_path / "chats" / "data").mkdir(parents=True)
    for split, rows in SPLITS.items():
        table = pa.table({"text": [split] * rows})
        parquet.write_table(table, folder / f"{split}-00000-of-00001-1f.parquet")
    return folder.parent


def list_files(folder: Path, split: str = "", subset: str = "") -> list[str]:
    sources = find_sources([folder], selection=Selection(split, subset)).sources
    return [source.name.partition("-")[0] for source in sources]


def test_directory_with_several_training_splits_needs_a_name(dataset: Path) -> None:
    with pytest.raises(
        DataError, match="no split 'train'; found test_sft, train_gen, train_sft; ch"
    ):
        list_files(dataset)
    assert list_files(dataset, "train_sft") == ["train_sft"]
    with pytest.raises(DataError, match="has no subsets"):
        list_files(dataset, "train_sft", "first")


def test_directory_with_a_readme_has_its_subsets(
    dataset: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", dataset.parent / "cache")
    (dataset / "README.md").write_text(README)
    assert list_files(dataset, subset="first") == ["train_gen"]
    assert list_files(dataset, "test", "second") == ["test_sft"]
    with pytest.raises(DataError, match=r"\['first', 'second'\].*--subset"):
        list_files(dataset)


def test_dataset_loads_from_the_hub_by_name_and_its_script_never_runs(dataset: Path) -> None:
    def prepare(name: str, *options: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "psyche_p2p.cli", "data", "prepare", name, *options]
        variables = {"HF_ENDPOINT": hub, "HF_HOME": str(dataset.parent / "cache")}
        return subprocess.run(
            [*command, "--bytes", "--json", "--out", "tokens"],
            cwd=dataset.parent,
            env=os.environ | variables | {"HF_HUB_OFFLINE": "0"},
            capture_output=True,
            text=True,
            check=False,
        )

    with serve_dataset(dataset) as hub:
        done = prepare("org/chats", "--split", "train_sft[:-40%]")
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["documents"] == SPLITS["train_sft"] - 2
        assert "'org/other' is not a local path, and cannot be" in prepare("org/other").stderr
        (dataset / "chats.py").write_text(f"open({str(dataset / 'ran')!r}, 'w')")
        assert "no loading script is ever run" in prepare("org/chats").stderr
    assert not (dataset / "ran").exists()


def write_rows(folder: Path, suffix: str) -> None:
    """Write the rows r0 to r24 into three files of unequal length."""
    folder.mkdir()
    for name, numbers in (("a", range(10)), ("b", range(10, 13)), ("c", range(13, 25))):
        texts = [f"r{number}" for number in numbers]
        records = [{"text": text} for text in texts]
        path = folder / f"{name}{suffix}"
        if suffix == ".parquet":
            parquet.write_table(pa.table({"text": texts}), path, row_group_size=4)
        elif suffix == ".json":
            path.write_text(json.dumps(records))
        elif suffix == ".jsonl":
            path.write_text("\n\n".join(map(json.dumps, records)))
        else:
            path.write_text("\n".join(["text", *texts] if suffix == ".csv" else texts))


def read_rows(place: Path, split: str, *, is_resumed: bool = False) -> list[str]:
    """Read a slice; if `is_resumed`, starting anew after every piece."""
    sources = plan_preparation([place], ByteEncoder(), selection=Selection(split)).sources
    pieces = list(read_pieces(sources, Cursor(0, 0), "text"))
    if is_resumed:
        later = (read_pieces(sources, piece.after or Cursor(0, 0), "text") for piece in pieces)
        pieces[1:] = [piece for rest in later for piece in islice(rest, 1)]
    return [row for piece in pieces for row in piece.data.decode().split()]


@pytest.mark.ci_cases(".parquet")
@pytest.mark.parametrize("suffix", [".parquet", ".jsonl", ".json", ".csv", ".txt"])
def test_slice_selects_the_rows_that_datasets_does(tmp_path: Path, suffix: str) -> None:
    write_rows(tmp_path / "rows", suffix)
    slices = ":10% :30% 10%:90% 10:50% -20%: :-50% :10 :11 10:13 3:1_5 10: 12: -3: :-13 :99 :"
    for split in (f"train[{bounds}]" for bounds in slices.split()):
        (theirs,) = ReadInstruction.from_spec(split).to_absolute({"train": 25})
        expected = [f"r{number}" for number in range(theirs.from_, theirs.to)]
        assert read_rows(tmp_path / "rows", split) == expected, split
        assert read_rows(tmp_path / "rows", split, is_resumed=True) == expected, split
    assert read_rows(tmp_path / "rows" / f"a{suffix}", "train[20%:40%]") == ["r2", "r3"]


@pytest.mark.parametrize("suffix", [".parquet", ".jsonl", ".json"])
def test_slice_has_the_size_of_its_rows(tmp_path: Path, suffix: str) -> None:
    """The size decides the length of a chat dataset's samples, and whether a budget limits it."""
    records = [{"text": f"{number:100}"} for number in range(1000)]
    path = tmp_path / f"rows{suffix}"
    if suffix == ".parquet":
        parquet.write_table(pa.Table.from_pylist(records), path)
    elif suffix == ".json":
        path.write_text(json.dumps(records))
    else:
        path.write_text("\n".join(map(json.dumps, records)))
    for bounds in (":100", "400:500", "900:", "-100:", ":10%"):
        plan = plan_preparation([path], ByteEncoder(), selection=Selection(f"train[{bounds}]"))
        assert plan.size_bytes == pytest.approx(path.stat().st_size / 10, rel=0.01), bounds


@pytest.mark.parametrize(
    ("split", "message"),
    [
        (
            "train[5]",
            r"neither a split nor a slice of one; give a single split, such as train\[:10%\]",
        ),
        ("train[:5]+train[9:]", "give a single split"),
        ("train[:101%]", "beyond 100%"),
        ("train[10:]", "has no rows"),
        ("test[:5]", "is a single file"),
    ],
)
def test_bad_slice_is_refused(tmp_path: Path, split: str, message: str) -> None:
    write_rows(tmp_path / "rows", ".jsonl")
    with pytest.raises(DataError, match=message):
        read_rows(tmp_path / "rows" / "a.jsonl", split)
