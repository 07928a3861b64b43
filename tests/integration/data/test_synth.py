"""Converting SYNTH rows to conversations, with and without interruptions."""

import json
import struct
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig
from psyche_p2p.data.prepare import documents
from psyche_p2p.data.prepare import preparation as module
from psyche_p2p.data.prepare.conversations import open_conversations
from psyche_p2p.data.prepare.documents import Cursor, find_sources
from psyche_p2p.data.prepare.encoders import load_encoder
from psyche_p2p.data.prepare.harmony import (
    CHANNEL,
    END,
    MESSAGE,
    MODES,
    RETURN,
    START,
    TEXT_TOKENS,
    gpt_oss_dialect,
    load_vocabulary,
)
from psyche_p2p.data.prepare.megatron import write_megatron
from psyche_p2p.data.prepare.metadata import METADATA
from psyche_p2p.data.prepare.preparation import Preparation, prepare
from psyche_p2p.data.prepare.synth import plan_synth, read_synth
from psyche_p2p.data.samples import TokenSamples
from psyche_p2p.data.tokens import open_token_files, read_dataset_info
from psyche_p2p.model.spec.packing import mark_begin, to_ids
from tests.support.data.prepare_worker import FastForwardClock
from tests.support.data.synth_rows import ROWS, write_synth


def plan_of(folder: Path) -> Preparation:
    return plan_synth([folder], file_bytes=1000)


@pytest.fixture
def rows(tmp_path: Path) -> Path:
    (tmp_path / "rows").mkdir()
    write_synth(tmp_path / "rows" / "synth_001.parquet")
    write_synth(tmp_path / "rows" / "synth_002.parquet", ROWS * 3)
    return tmp_path / "rows"


def test_whole_chatsbecome_conversations(rows: Path, tmp_path: Path) -> None:
    manifest = prepare(plan_of(rows), tmp_path / "out")
    conversations = open_conversations(tmp_path / "out")
    assert (len(conversations), conversations.manifest) == (12, manifest)
    texts = [load_vocabulary().decode(to_ids(conversations[at]).tolist()) for at in range(3)]
    assert "What is 2 + 2?" in texts[0]
    assert "Who won?\n\n<source_1>Ada won.</source_1>" in texts[1]
    assert "<|end|><|start|>system" in texts[2]
    for reply in (conversations[at][conversations[at] >= 0] for at in range(12)):
        assert reply[reply >= TEXT_TOKENS].tolist() == [
            *(CHANNEL, MESSAGE, END),
            *(START, CHANNEL, MESSAGE, RETURN),
        ]


def test_prompts_are_masked_in_a_runs_samples(rows: Path, tmp_path: Path) -> None:
    prepare(plan_of(rows), tmp_path / "out")
    manifest, tokens = open_token_files(tmp_path / "out", ("*.bin",), 4, 201_088)
    config = DataConfig(sequence_length=len(tokens) - 1, heldout_fraction=0)
    (sample,) = TokenSamples(manifest, tokens, config).train_samples(BatchInterval(0, 1))
    conversations = open_conversations(tmp_path / "out")
    chats = [conversations[at] for at in range(len(conversations))]
    assert sample.tolist() == [t for row in chats for t in (mark_begin(row[0]), *row[1:])]
    assert 0 < np.count_nonzero(sample >= 0) < len(sample) / 2


def test_samples_start_with_prompts_whose_reasoning_effort_can_be_set(
    rows: Path, tmp_path: Path
) -> None:
    prepare(plan_of(rows), tmp_path / "joined")
    joined = open_conversations(tmp_path / "joined")
    length = max(len(joined[at]) for at in range(len(joined)))
    prepare(replace(plan_of(rows), sample_tokens=length), tmp_path / "out")
    conversations = open_conversations(tmp_path / "out")
    packed = sorted(conversations[at].tolist() for at in range(len(conversations)))
    assert packed == sorted(joined[at].tolist() for at in range(len(joined)))

    manifest, tokens = open_token_files(tmp_path / "out", ("*.bin",), 4, 201_088)
    source = TokenSamples(manifest, tokens, DataConfig(sequence_length=length, heldout_fraction=0))
    batch = BatchInterval(0, source.train_count)
    data_bt = torch.from_numpy(source.train_samples(batch))
    assert batch.size > 3
    assert (data_bt[:, :4] == data_bt[0, :4]).all(), "all begin alike"


def test_row_that_is_longer_than_a_sample_is_skipped(tmp_path: Path) -> None:
    long_row = ("Long?", "word " * 300, "yes", "memorization", "")
    write_synth(tmp_path / "synth_001.parquet", [*ROWS, long_row] * 2)
    prepare(replace(plan_of(tmp_path), sample_tokens=128), tmp_path / "out")
    conversations = open_conversations(tmp_path / "out")
    assert (len(conversations), read_dataset_info(tmp_path / "out").documents) == (6, 6)
    assert max(len(conversations[at]) for at in range(6)) <= 128
    count, first = read_dataset_info(tmp_path / "out").skipped["that exceed the sequence length"]
    assert (count, first) == (2, "synth_001.parquet row 6")


def test_each_conversation_has_the_metadata_of_its_row(tmp_path: Path) -> None:
    lengths = (20, 1, 300, 30, 2, 300, 1, 9)
    rows = [(f"Why {n}?", "so " * size, "yes", "math", "") for n, size in enumerate(lengths)]
    write_synth(tmp_path / "synth_001.parquet", rows)
    prepare(replace(plan_of(tmp_path), sample_tokens=160), tmp_path / "out")
    conversations = open_conversations(tmp_path / "out")
    lines = [json.loads(line) for line in (tmp_path / "out" / METADATA).read_text().splitlines()]
    assert len(lines) == len(conversations) == 6
    numbers = [int(line["synth_id"]) for line in lines]
    assert numbers != sorted(numbers), "packing has moved a short row forward"
    for at, number in enumerate(numbers):
        assert f"Why {number}?" in load_vocabulary().decode(to_ids(conversations[at]).tolist())
    place = "synth_001.parquet row 0"
    assert lines[0] == {"synth_id": "0", "language": "en", "exercise": "math", "read_from": place}


def test_reasoning_effort_follows_the_reasoning_length(tmp_path: Path) -> None:
    lengths = (9, 1, 300, 5, 2, 300, 8, 300, 3, 6, 7, 4)
    rows = [("Why?", "so " * length, "yes", "memorization", "") for length in lengths]
    write_synth(tmp_path / "synth_001.parquet", rows)
    prepare(replace(plan_of(tmp_path), sample_tokens=128), tmp_path / "out")
    conversations = open_conversations(tmp_path / "out")
    efforts = [~conversations[at][gpt_oss_dialect().mode_place] for at in range(len(conversations))]
    low, medium, high = MODES.values()
    assert efforts == [high, low, medium, low, high, low, medium, high, medium]


def test_megatron_gets_tokens_and_spans(rows: Path, tmp_path: Path) -> None:
    prepare(plan_of(rows), tmp_path / "out")
    conversations = open_conversations(tmp_path / "out")
    write_megatron(conversations, tmp_path / "megatron", lambda _: None)
    for name, code, dtype in (("tokens", 4, "<i4"), ("spans", 1, "u1")):
        path = tmp_path / "megatron" / f"conversations_{name}"
        index, data = path.with_suffix(".idx").read_bytes(), np.fromfile(f"{path}.bin", dtype)
        assert index[:9] == b"MMIDIDX\0\0"
        assert struct.unpack_from("<QBQQ", index, 9) == (1, code, 12, 13)
        lengths = np.frombuffer(index, "<i4", 12, 34)
        starts = np.frombuffer(index, "<i8", 12, 34 + 4 * 12) // data.itemsize
        assert np.frombuffer(index, "<i8", 13, 34 + 12 * 12).tolist() == list(range(13))
        for at, (start, length) in enumerate(zip(starts, lengths, strict=True)):
            conversation, row = conversations[at], data[start : start + length]
            ids, spans = (
                np.where(conversation < 0, ~conversation, conversation),
                conversations.spans_of(conversation),
            )
            assert np.array_equal(row, ids if name == "tokens" else spans)


def test_interrupted_preparation_resumes_with_the_same_result(
    rows: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_synth(rows / "synth_003.parquet", [("Why?", "so " * 99, "yes", "memorization", "")] * 9)
    whole = prepare(plan_of(rows), tmp_path / "whole")
    monkeypatch.setattr(module, "_BATCH_BYTES", 100)
    monkeypatch.setattr(documents, "_ROWS_AT_ONCE", 4)
    for _ in range(30):
        left = iter(range(3))

        def stop_soon(_: int, left: object = left) -> None:
            if next(left, None) is None:  # type: ignore[call-overload]
                raise KeyboardInterrupt

        try:
            again = prepare(
                plan_of(rows), tmp_path / "out", on_done=stop_soon, clock=FastForwardClock()
            )
            break
        except KeyboardInterrupt:
            pass
    assert again == whole
    assert read_dataset_info(tmp_path / "out") == read_dataset_info(tmp_path / "whole")
    assert (tmp_path / "out" / METADATA).read_text() == (tmp_path / "whole" / METADATA).read_text()


def test_reading_resumes_after_any_row(rows: Path) -> None:
    sources = find_sources([rows], tries_files=False).sources
    everything = list(read_synth(sources, Cursor(0, 0), ""))
    for at, piece in enumerate(everything):
        assert piece.after is not None
        assert list(read_synth(sources, piece.after, "")) == everything[at + 1 :]


def test_plain_text_tokens_are_refused_as_conversations(rows: Path, tmp_path: Path) -> None:
    prepare(plan_of(rows), tmp_path / "out")
    (tmp_path / "a.txt").write_text("Plain text.")
    encoder = load_encoder(tmp_path / "out" / "tokenizer.json", "<|return|>")
    prepare(
        Preparation(find_sources([tmp_path / "a.txt"]).sources, "text", encoder), tmp_path / "text"
    )
    with pytest.raises(DataError, match="not contain packed conversations; create it from"):
        open_conversations(tmp_path / "text")
    with pytest.raises(DataError, match=r"has no about\.json; create it with"):
        open_conversations(tmp_path)


def test_other_files_are_refused(tmp_path: Path) -> None:
    (tmp_path / "a.parquet").write_bytes(b"PAR1")
    with pytest.raises(DataError, match="cannot be read as parquet"):
        prepare(plan_of(tmp_path / "a.parquet"), tmp_path / "out")
    pyarrow = pytest.importorskip("pyarrow")
    table = pyarrow.table({"text": ["a"]})
    pytest.importorskip("pyarrow.parquet").write_table(table, tmp_path / "b.parquet")
    with pytest.raises(
        DataError, match=r"b\.parquet has no column 'constraints', which SYNTH rows need"
    ):
        prepare(plan_of(tmp_path / "b.parquet"), tmp_path / "out")
