"""Small conversations, and the digests of Megatron's own indexed datasets of them.

pip download --no-deps megatron-core && unzip megatron_core-*.whl -d megatron-core
PYTHONPATH=.:megatron-core python -m tests.support.data.megatron_files     # a digest for each file
"""

import hashlib
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from psyche_p2p.data.prepare.conversations import Conversations, open_conversations
from psyche_p2p.data.prepare.preparation import prepare
from psyche_p2p.data.prepare.synth import plan_synth
from tests.support.data.synth_rows import write_synth


def make_conversations(folder: Path) -> Conversations:
    write_synth(folder / "synth_001.parquet")
    prepare(plan_synth([folder]), folder / "tokens")
    return open_conversations(folder / "tokens")


def make_scores(conversations: Conversations) -> list[npt.NDArray[np.float32]]:
    """Return fake teacher logprobs, with NaN for prompt tokens."""
    rows = (conversations[number] for number in range(len(conversations)))
    return [np.where(row < 0, np.nan, -(row % 7) / 3).astype(np.float32) for row in rows]


def digests_of(folder: Path) -> dict[str, str]:
    """SHA-256 of every file."""
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in folder.iterdir()}


def _build(megatron: Any, path: Path, dtype: type[np.number], rows: list[npt.NDArray[Any]]) -> None:
    builder = megatron.IndexedDatasetBuilder(f"{path}.bin", dtype)
    for row in rows:
        builder.add_item(torch.from_numpy(row))
        builder.end_document()
    builder.finalize(f"{path}.idx")


def _print_digests(folder: Path) -> None:
    megatron = import_module("megatron.core.datasets.indexed_dataset")
    conversations = make_conversations(folder)
    rows = [conversations[number] for number in range(len(conversations))]
    tokens = [np.where(row < 0, ~row, row) for row in rows]
    spans = [conversations.spans_of(row) for row in rows]
    out = folder / "megatron"
    out.mkdir()
    _build(megatron, out / "conversations_tokens", np.int32, tokens)
    _build(megatron, out / "conversations_spans", np.uint8, spans)
    _build(megatron, out / "conversations_scores", np.float32, make_scores(conversations))
    for name, digest in sorted(digests_of(out).items()):
        print(f'    "{name}": "{digest}",')  # noqa: T201


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        _print_digests(Path(temporary))
