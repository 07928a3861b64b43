"""Stored teacher scores: complete, resumable, and bound to one teacher and one dataset."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from psyche_p2p.annotators import scores as rescoring
from psyche_p2p.annotators.scores import (
    EXAMPLES,
    Scoring,
    open_scores,
    score_conversations,
    write_weighted,
)
from psyche_p2p.annotators.teachers import Logprobs, Reply
from psyche_p2p.common.errors import DataError, Unavailable
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig
from psyche_p2p.data.prepare.conversations import Conversations, open_conversations
from psyche_p2p.data.prepare.harmony import ANSWER, READ, VOCAB_SIZE
from psyche_p2p.data.prepare.preparation import prepare
from psyche_p2p.data.prepare.synth import plan_synth
from psyche_p2p.data.samples import TokenSamples
from psyche_p2p.data.tokens import open_token_files
from psyche_p2p.model.spec.packing import WEIGHT_MASK, read_weights, to_ids
from tests.support.data.synth_rows import ROWS, write_synth


class Teacher:
    """A teacher that becomes unavailable after `calls` calls."""

    def __init__(self, calls: int = 1000) -> None:
        self.left = calls

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        self.left -= 1
        if self.left < 0:
            raise Unavailable("the teacher does not score")
        no_ids, no_logprobs = np.empty((0, top), np.int64), np.empty((0, top), np.float32)
        return [
            Logprobs(-(reply.tokens[reply.start :] % 7).astype(np.float32), no_ids, no_logprobs)
            for reply in replies
        ]


@pytest.fixture(scope="module", params=[0, 512], ids=["joined", "padded"])
def conversations(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Conversations:
    folder = tmp_path_factory.mktemp("synth")
    long_row = ("Long?", "word " * 300, "yes", "memorization", "")
    write_synth(folder / "synth_001.parquet", [*ROWS, long_row] * 3)
    prepare(replace(plan_synth([folder]), sample_tokens=request.param), folder / "out")
    return open_conversations(folder / "out")


def scoring_of(conversations: Conversations) -> Scoring:
    return Scoring("tiny", "high", conversations.manifest.digest.hex(), 10, longest=200)


def test_resumed_scoring_gives_identical_files(
    conversations: Conversations, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rescoring, "_AT_ONCE", 2)
    scoring = scoring_of(conversations)
    whole = score_conversations(conversations, Teacher(), scoring, tmp_path / "whole")
    out = tmp_path / "out"
    for _ in range(4):
        with pytest.raises(Unavailable):
            score_conversations(conversations, Teacher(calls=1), scoring, out)
        with pytest.raises(DataError, match="are not complete"):
            open_scores(out, conversations)
        with (out / "scores.bin").open("ab") as file:
            file.write(b"half of")
    again = score_conversations(conversations, Teacher(), scoring, out)
    assert again.scoring == whole.scoring
    for name in ("scores.bin", "scores.json", "examples.jsonl"):
        assert (out / name).read_bytes() == (tmp_path / "whole" / name).read_bytes()


def test_every_unmasked_token_has_a_score(conversations: Conversations, tmp_path: Path) -> None:
    scores = score_conversations(conversations, Teacher(), scoring_of(conversations), tmp_path)
    answers = []
    for number in range(10):
        tokens, logprobs = conversations[number], scores[number]
        is_learned = conversations.spans_of(tokens) != READ
        if len(tokens) > 200:
            assert np.isnan(logprobs).all()
            continue
        assert np.array_equal(np.isfinite(logprobs), is_learned)
        assert np.array_equal(logprobs[is_learned], -(tokens[is_learned] % 7))
        answers += logprobs[conversations.spans_of(tokens) == ANSWER].tolist()
    assert scores.scoring.means["answer"] == pytest.approx(np.mean(answers), abs=1e-6)
    deciles = -np.quantile(np.abs(answers), np.arange(9, 0, -1) / 10, method="inverted_cdf")
    assert scores.scoring.deciles["answer"] == deciles.tolist()

    examples = [json.loads(line) for line in (tmp_path / EXAMPLES).read_text().splitlines()]
    assert len(examples) == 10
    for number, example in enumerate(examples):
        tokens = conversations[number]
        is_long = example["synth_id"] in ("6", "13", "20")
        mean = None if is_long else pytest.approx(-np.mean(tokens[tokens >= 0] % 7))
        assert example.get("mean_logprob") == mean


def test_scores_of_another_job_are_refused(conversations: Conversations, tmp_path: Path) -> None:
    scoring = scoring_of(conversations)
    score_conversations(conversations, Teacher(), scoring, tmp_path)
    with pytest.raises(DataError, match="--share or --longest; choose another --out"):
        score_conversations(conversations, Teacher(), replace(scoring, mode="low"), tmp_path)
    (tmp_path / "scores.bin").write_bytes(b"1234")
    with pytest.raises(DataError, match="is damaged"):
        open_scores(tmp_path, conversations)
    too_long = replace(scoring, longest=2)
    with pytest.raises(DataError, match="all conversations have more than 2 tokens"):
        score_conversations(conversations, Teacher(), too_long, tmp_path / "long")


def test_corrupted_score_is_detected(conversations: Conversations, tmp_path: Path) -> None:
    score_conversations(conversations, Teacher(), scoring_of(conversations), tmp_path)
    with (tmp_path / "scores.bin").open("r+b") as file:
        file.seek(-1, 2)
        file.write(b"\x3f")
    with pytest.raises(DataError, match="is damaged; remove the directory, and score"):
        score_conversations(conversations, Teacher(), scoring_of(conversations), tmp_path)


def test_job_without_any_score_can_be_changed(conversations: Conversations, tmp_path: Path) -> None:
    scoring, out = scoring_of(conversations), tmp_path / "out"
    with pytest.raises(Unavailable):
        score_conversations(conversations, Teacher(0), replace(scoring, teacher="tony"), out)
    with pytest.raises(DataError, match="raise --longest"):
        score_conversations(conversations, Teacher(), replace(scoring, longest=2), out)
    scores = score_conversations(conversations, Teacher(), scoring, out)
    assert (
        scores.scoring == score_conversations(conversations, Teacher(), scoring, tmp_path).scoring
    )


def test_weighted_samples_have_the_teachers_weights_and_none_is_held_out(tmp_path: Path) -> None:
    rows = [
        (f"Why {n}?", f"Since {n} is " + "so " * n, f"{n}", "memorization", "") for n in range(20)
    ]
    write_synth(tmp_path / "synth_001.parquet", rows)
    prepare(replace(plan_synth([tmp_path]), sample_tokens=100), tmp_path / "out")
    conversations = open_conversations(tmp_path / "out")
    scoring = replace(scoring_of(conversations), conversations=20)
    scores = score_conversations(conversations, Teacher(), scoring, tmp_path / "scores")
    data = DataConfig(sequence_length=100, heldout_fraction=0.25)
    write_weighted(scores, data, tmp_path / "weighted.bin")

    whole = data.model_copy(update={"heldout_fraction": 0.0})
    weighted = TokenSamples(*open_token_files(tmp_path, ["*.bin"], 4, VOCAB_SIZE), whole)
    plain = TokenSamples(conversations.manifest, conversations.tokens, data)
    marked_bt, trained_bt = (
        s.train_samples(BatchInterval(0, 15))[:, :-1] for s in (weighted, plain)
    )
    assert weighted.train_count == plain.train_count == 15
    unmarked_bt = np.where(marked_bt < 0, marked_bt, marked_bt & ~WEIGHT_MASK)
    assert sorted(unmarked_bt.tolist()) == sorted(trained_bt.tolist())
    means = np.array([0, scores.scoring.means["reasoning"], scores.scoring.means["answer"]])
    for marked_t, plain_t in zip(marked_bt, unmarked_bt, strict=True):
        excess_t = -(to_ids(marked_t) % 7) - means[conversations.spans_of(plain_t)]
        expected_t = np.exp(excess_t).clip(0.25, 4) * (plain_t >= 0)
        np.testing.assert_allclose(read_weights(marked_t), expected_t, rtol=0.025)
