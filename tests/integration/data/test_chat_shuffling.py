"""Chats and pairs are shuffled before they are packed and held out, whatever interrupts that."""

import os
from dataclasses import replace
from itertools import chain, count
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from tokenizers import Tokenizer, models, pre_tokenizers

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig
from psyche_p2p.data.load import describe_tokens
from psyche_p2p.data.prepare import preparation
from psyche_p2p.data.prepare.encoders import Ids, load_encoder
from psyche_p2p.data.prepare.first_fit import count_packed_samples, draw_order
from psyche_p2p.data.prepare.preparation import (
    Preparation,
    plan_preparation,
    plan_prompts,
    prepare,
    read_batches,
)
from psyche_p2p.data.prepare.prompts import decode_prompt
from psyche_p2p.data.prepare.writers import SPOOL
from psyche_p2p.data.samples import TokenSamples
from psyche_p2p.data.tokens import CUT, TOO_LONG, open_token_files, read_dataset_info
from tests.support.data.prepare_worker import FastForwardClock
from tests.support.model.chat_model import write_rows

VOCAB_SIZE = 3000


def plan_rows(folder: Path, rows: list[dict[str, Any]], length: int) -> Preparation:
    """Plan rows whose words are numbers, with a tokenizer that maps each number to itself."""
    tokenizer = Tokenizer(models.WordLevel({str(token): token for token in range(VOCAB_SIZE)}))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    encoder = load_encoder(folder / "tokenizer.json", separator="")
    plan = plan_preparation([write_rows(folder / "rows.jsonl", rows)], encoder)
    return replace(plan, sample_tokens=length)


def make_chat(number: int, answer_tokens: int = 1) -> dict[str, Any]:
    return {"prompt": "1 1 1", "completion": f" {number}" * answer_tokens}


def read_splits(folder: Path, seed: int = 0) -> tuple[Ids, Ids]:
    """Return the training samples and the held-out samples, as a run with this seed has them."""
    dataset = read_dataset_info(folder)
    values = describe_tokens(dataset, dataset.sample_tokens, 0, is_served=False)
    files = open_token_files(folder, ("*.bin",), 4, VOCAB_SIZE)
    samples = TokenSamples(*files, DataConfig(**values, shuffle_seed=seed))
    trained_bt = samples.train_samples(BatchInterval(0, samples.train_count))
    return trained_bt, samples.heldout_samples(0, samples.heldout_count)


def read_answers(folder: Path) -> list[list[int]]:
    """Return the tokens of each sample that count in the loss."""
    return [sample_t[sample_t >= 0].tolist() for sample_t in chain(*read_splits(folder))]


def read_files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_appended_chats_are_spread_and_not_held_out_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the file's order, the last 20 chats would be exactly one of the 101 samples."""
    monkeypatch.setattr(preparation, "_BATCH_BYTES", 5000)  # shuffling each batch is not enough
    plan = plan_rows(tmp_path, [make_chat(number) for number in range(2020)], length=80)
    for seed in range(5):
        out = tmp_path / str(seed)
        prepare(replace(plan, shuffle_seed=seed), out)
        trained_bt, heldout_bt = read_splits(out, seed)
        assert (trained_bt >= 2000).any(axis=1).sum() >= 12
        assert (heldout_bt >= 2000).sum() <= 6
        assert len(set(heldout_bt[heldout_bt >= 0] // 101)) == 20, "from all parts of the file"
        assert sorted(chain(*read_answers(out))) == list(range(2020))


def test_seed_determines_the_files(tmp_path: Path) -> None:
    plan = plan_rows(tmp_path, [make_chat(number) for number in range(50)], length=16)
    other = replace(plan, shuffle_seed=1)
    first = prepare(plan, tmp_path / "first")
    assert prepare(plan, tmp_path / "second") == first
    assert prepare(other, tmp_path / "other") != first
    with pytest.raises(DataError, match="other inputs or settings"):
        prepare(other, tmp_path / "first")


def test_order_is_the_same_with_every_version_of_numpy() -> None:
    assert draw_order(8, seed=0).tolist() == [3, 2, 1, 6, 0, 7, 4, 5]


def test_planned_number_of_samples_is_the_prepared_one(tmp_path: Path) -> None:
    rows = [make_chat(number, answer_tokens=1 + number // 10) for number in range(400)]
    plan = replace(plan_rows(tmp_path, rows, length=32), shuffle_seed=3)
    (batch,) = read_batches(replace(plan, sample_tokens=1024))
    prepare(plan, tmp_path / "out")
    assert count_packed_samples(batch.tokens, 32, seed=3) == len(read_answers(tmp_path / "out"))
    assert read_dataset_info(tmp_path / "out").skipped[CUT][0] == 110


def test_pairs_are_shuffled_whole(tmp_path: Path) -> None:
    rows = [{"prompt": "1", "chosen": f" {n}", "rejected": f" {n + 1000}"} for n in range(100)]
    rows.append({"prompt": "1", "chosen": " 2", "rejected": " 3" * 20})
    prepare(plan_rows(tmp_path, rows, length=18), tmp_path / "out")  # room for 4.5 pairs
    samples = read_answers(tmp_path / "out")
    chosen = [answers[::2] for answers in samples]
    for answers in samples:
        assert answers[1::2] == [number + 1000 for number in answers[::2]]
    assert sorted(chain(*chosen)) == list(range(100))
    assert np.ptp(chosen, axis=1).mean() > 40
    assert read_dataset_info(tmp_path / "out").skipped[TOO_LONG][0] == 1


def test_grpo_prompts_keep_their_rows_and_do_not_depend_on_the_seed(tmp_path: Path) -> None:
    rows = [{"prompt": str(number), "completion": "1", "answer": number} for number in range(50)]
    encoder = plan_rows(tmp_path, rows, length=0).encoder
    plan = replace(plan_prompts([tmp_path / "rows.jsonl"], encoder), sample_tokens=64)
    assert prepare(plan, tmp_path / "a") == prepare(replace(plan, shuffle_seed=1), tmp_path / "b")
    prompts = map(decode_prompt, chain(*read_splits(tmp_path / "a")))
    found = sorted((row.tokens.tolist(), row.answer) for row in prompts if row is not None)
    assert found == [([number], str(number)) for number in range(50)]


def test_reading_stops_once_there_is_enough(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preparation, "_BATCH_BYTES", 1)  # a batch is one chat
    rows = [*(make_chat(number) for number in range(20)), {"unusable": 1}]
    plan = plan_rows(tmp_path, rows, length=16)
    prepare(replace(plan, enough_tokens=80), tmp_path / "out")
    assert sorted(chain(*read_answers(tmp_path / "out"))) == list(range(20))
    assert read_dataset_info(tmp_path / "out").is_truncated
    with pytest.raises(DataError, match="unusable"):
        prepare(plan, tmp_path / "all")
    assert not (tmp_path / "all").exists()


def prepare_until_crash(plan: Preparation, out: Path, syncs: int) -> bool:
    """Crash at the fsync that follows `syncs` others. Return False if the work ends before it."""
    calls = count()

    def sync(_descriptor: int) -> None:
        if next(calls) == syncs:
            raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", sync)
        try:
            prepare(plan, out, clock=FastForwardClock())
        except KeyboardInterrupt:
            return True
    return False


@pytest.mark.parametrize(("enough_tokens", "keeps_metadata"), [(None, True), (300, False)])
def test_crash_after_any_write_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, enough_tokens: int | None, keeps_metadata: bool
) -> None:
    monkeypatch.setattr(preparation, "_BATCH_BYTES", 1000)
    rows = [make_chat(number, answer_tokens=1 + number % 7) for number in range(80)]
    plan = replace(
        plan_rows(tmp_path, rows, length=9),
        file_bytes=1200,
        enough_tokens=enough_tokens,
        keeps_metadata=keeps_metadata,
    )
    assert len(prepare(plan, tmp_path / "whole").entries) > 1
    expected = read_files(tmp_path / "whole")
    assert SPOOL not in expected
    syncs = 0
    while prepare_until_crash(plan, out := tmp_path / str(syncs), syncs):
        prepare(plan, out)
        assert read_files(out) == expected, f"after {syncs} fsyncs"
        syncs += 1
    assert syncs > 15


def test_damaged_spool_is_refused(tmp_path: Path) -> None:
    plan = plan_rows(tmp_path, [make_chat(number) for number in range(50)], length=16)
    out = tmp_path / "out"
    assert prepare_until_crash(plan, out, syncs=3)
    data = (out / SPOOL).read_bytes()
    for damaged in (data[:-20], data[:-1] + b"\x01", b""):
        (out / SPOOL).write_bytes(damaged)
        with pytest.raises(DataError, match=r"spool' is damaged; start over"):
            prepare(plan, out)
    assert prepare(plan, out, again=True) == prepare(plan, tmp_path / "whole")
