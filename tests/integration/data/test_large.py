"""Datasets above 100 MB: a budget decides which files are read, and how much is downloaded."""

import io
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from fsspec.implementations.memory import MemoryFileSystem
from pyarrow import parquet

from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.prepare.encoders import ByteEncoder
from psyche_p2p.data.prepare.preparation import plan_preparation
from psyche_p2p.runs.creation.datasets import limit_to_budget, tokenize_dataset
from psyche_p2p.runs.progress import SILENT
from tests.support.data.web_server import Request, WebServer
from tests.support.paths import ROOT

CONFIG = load_run_config(ROOT / "configs" / "nano.toml")
MB = 1_000_000


class CountingStore:
    """Files at `memory://large`, and the number of bytes that are read of them."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.read_bytes = 0

    def add(self, name: str, content: bytes) -> None:
        self.files[f"/large/{name}"] = content

    def find(self, *_: Any, **__: Any) -> dict[str, dict[str, int]]:
        return {path: {"size": len(content)} for path, content in self.files.items()}

    def open(self, path: str, **_: Any) -> io.BytesIO:
        store = self

        class CountingFile(io.BytesIO):
            def read(self, size: int | None = -1) -> bytes:
                data = super().read(size)
                store.read_bytes += len(data)
                return data

        return CountingFile(self.files[path])


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> CountingStore:
    made = CountingStore()
    monkeypatch.setattr(MemoryFileSystem, "find", made.find)
    monkeypatch.setattr(MemoryFileSystem, "_open", made.open)
    monkeypatch.setattr(MemoryFileSystem, "ukey", lambda *_: "")
    return made


def tokenize(folder: Path, budget_tokens: int, seed: int = 0) -> bytes:
    config = with_changes(CONFIG, {"data.shuffle_seed": seed})
    plan = limit_to_budget(
        plan_preparation(["memory://large"], ByteEncoder()), budget_tokens, config
    )
    assert tokenize_dataset(plan, folder, 0, 0, 0, SILENT).is_truncated
    return np.fromfile(folder / "shard-00000.bin", "<u2").astype(np.uint8).tobytes()


def test_files_are_taken_in_a_seeded_order_and_the_others_are_not_downloaded(
    store: CountingStore, tmp_path: Path
) -> None:
    for letter in "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ":
        store.add(f"{letter}.txt", f"{letter}\n".encode() * MB)
    first = tokenize(tmp_path / "first", 2 * MB)
    assert 4 * MB <= len(first) < 7 * MB
    assert store.read_bytes < 25 * MB
    assert tokenize(tmp_path / "again", 2 * MB) == first
    assert set(tokenize(tmp_path / "other", 2 * MB, seed=1)) != set(first)


def test_parquet_file_of_one_row_group_is_not_downloaded_whole(
    store: CountingStore, tmp_path: Path
) -> None:
    file = io.BytesIO()
    table = pa.table({"text": [f"{row:1000}" for row in range(101_000)]})
    parquet.write_table(table, file, compression="none")
    store.add("rows.parquet", file.getvalue())
    assert tokenize(tmp_path, MB).split()[:3] == [b"0\0", b"1\0", b"2\0"]
    assert store.read_bytes < 60 * MB


def test_file_on_a_web_server_is_downloaded_only_as_far_as_it_is_read(tmp_path: Path) -> None:
    def answer(request: Request) -> None:
        # Without a range the client asks only for the headers, and hangs up.
        sent.append(len(request.part) if request.span else 0)
        request.answer(request.part, Content_Type="text/plain")

    sent: list[int] = []
    (tmp_path / "large.jsonl").write_bytes((b'{"text": "%1000d"}\n' % 7) * 100_000)
    with closing(WebServer(tmp_path, answer)) as server:
        plan = plan_preparation([f"{server.address}large.jsonl"], ByteEncoder())
        made = tokenize_dataset(
            limit_to_budget(plan, MB, CONFIG), tmp_path / "out", 0, 0, 0, SILENT
        )
    (tmp_path / "large.jsonl").unlink()
    assert made.is_truncated
    assert 2 * MB <= sum(sent) < 30 * MB
