"""Chats are packed with little padding, and give the same files however the work is divided."""

from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from lab.text import make_chats
from tokenizers import Tokenizer, models, pre_tokenizers

from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig
from psyche_p2p.data.load import describe_tokens
from psyche_p2p.data.prepare import encoders, preparation
from psyche_p2p.data.prepare.encoders import Ids, load_encoder
from psyche_p2p.data.prepare.preparation import Preparation, plan_preparation, prepare, read_batches
from psyche_p2p.data.samples import PADDING, TokenSamples
from psyche_p2p.data.tokens import open_token_files, read_dataset_info
from psyche_p2p.model.spec.packing import find_begins
from tests.support.data.prepare_worker import FastForwardClock
from tests.support.model.chat_model import write_rows
from tests.unit.data.test_encoders import PLAIN, write_chat_model

LENGTH = 1024
VOCAB_SIZE = 2000
SYSTEM = "Be helpful. " * 10
"""A default system message, such as SmolLM2's template writes."""


def plan_chats(folder: Path, count: int) -> Preparation:
    """Plan chats with a token for each word or sign, which gives about a real tokenizer's count."""
    chats = make_chats(count)
    words = Counter(word for chat in chats for turn in chat for word in turn["content"].split())
    names = ["<padding>", "<unknown>", *(word for word, _ in words.most_common(VOCAB_SIZE - 2))]
    vocabulary = {name: number for number, name in enumerate(names)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="<unknown>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    path = write_chat_model(folder / "model", SYSTEM + PLAIN)
    tokenizer.save(str(path))
    rows = write_rows(folder / "chats.jsonl", ({"messages": chat} for chat in chats))
    plan = plan_preparation([rows], load_encoder(path, separator=""))
    return replace(plan, sample_tokens=LENGTH)


def split_chats(samples_bt: Ids) -> list[list[int]]:
    """Return the chats of samples, without padding."""
    chats = []
    for sample_t in samples_bt:
        assert sample_t[-1] < 0, "a sample predicts nothing of the next"
        tokens_t = sample_t[:-1][sample_t[:-1] != PADDING]
        before, *parts = np.split(tokens_t, np.flatnonzero(find_begins(tokens_t)))
        assert len(before) == 0
        chats += [part.tolist() for part in parts]
    return chats


def test_each_chat_is_in_one_sample_with_its_mask_and_little_is_padding(tmp_path: Path) -> None:
    """That a marked chat has its own loss in any sample is shown in objectives/test_packing.py."""
    plan = plan_chats(tmp_path, 1000)
    prepare(plan, tmp_path / "out")
    dataset = read_dataset_info(tmp_path / "out")
    config = DataConfig(**describe_tokens(dataset, LENGTH, 0, is_served=False))
    samples = TokenSamples(*open_token_files(tmp_path / "out", ("*.bin",), 4, VOCAB_SIZE), config)
    trained = split_chats(samples.train_samples(BatchInterval(0, samples.train_count)))
    heldout = split_chats(samples.heldout_samples(0, samples.heldout_count))

    unpacked = read_batches(replace(plan, sample_tokens=0))
    joined_t = np.concatenate([chat_t for batch in unpacked for chat_t in batch.tokens])
    chats = np.split(joined_t, np.flatnonzero(find_begins(joined_t))[1:])
    alone = [chat_t[:LENGTH].tolist() for chat_t in chats]
    assert 370 < np.mean([len(chat) for chat in alone]) < 430
    assert heldout
    assert sorted(trained + heldout) == sorted(chat for chat in alone if max(chat) >= 0)
    assert dataset.tokens == (samples.train_count + samples.heldout_count) * LENGTH + 1
    assert dataset.documents == len(trained + heldout)
    assert sum(map(len, trained + heldout)) >= 0.96 * dataset.tokens


def test_limit_counts_the_tokens_that_are_kept_of_cut_chats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preparation, "_BATCH_BYTES", 1)  # a batch is one chat
    plan = replace(plan_chats(tmp_path, 100), sample_tokens=128, enough_tokens=2000)
    prepare(plan, tmp_path / "out")
    assert read_dataset_info(tmp_path / "out").is_truncated
    written_t = np.fromfile(tmp_path / "out" / "shard-00000.bin", "<u4")
    padding = written_t[-1]
    assert 2000 <= np.count_nonzero(written_t != padding) < 2000 + 128


def test_files_do_not_depend_on_cores_batches_or_interruptions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = plan_chats(tmp_path, 200)
    monkeypatch.setattr(encoders, "_THREADS", 1)
    whole = prepare(plan, tmp_path / "whole")
    monkeypatch.setattr(encoders, "_THREADS", 8)
    monkeypatch.setattr(encoders, "_CHATS_AT_ONCE", 3)
    monkeypatch.setattr(preparation, "_BATCH_BYTES", 20_000)
    for share in (0.2, 0.7):

        def interrupt(done: int, share: float = share) -> None:
            if done > share * plan.size_bytes:
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            prepare(plan, tmp_path / "out", on_done=interrupt, clock=FastForwardClock())
    done: list[int] = []
    assert prepare(plan, tmp_path / "out", on_done=done.append) == whole
    assert done[0] > plan.size_bytes / 2, "it resumed"
    assert read_dataset_info(tmp_path / "out") == read_dataset_info(tmp_path / "whole")
