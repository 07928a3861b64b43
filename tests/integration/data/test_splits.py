"""Datasets by their hub name, split and subset. The hub is a stand-in that speaks its protocol."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.prepare.documents import find_sources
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
    with pytest.raises(DataError, match="no split 'train', but test_sft, train_gen, train_sft; ch"):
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
        done = prepare("org/chats", "--split", "train_sft")
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["documents"] == SPLITS["train_sft"]
        assert "'org/other' is no local path, and as a dataset" in prepare("org/other").stderr
        (dataset / "chats.py").write_text(f"open({str(dataset / 'ran')!r}, 'w')")
        assert "no loading script is ever run" in prepare("org/chats").stderr
    assert not (dataset / "ran").exists()
