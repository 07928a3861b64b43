"""Stored teacher scores: complete, resumable, and bound to one teacher and one dataset."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from psyche_p2p.annotators.teachers import Logprobs, Reply
from psyche_p2p.data.prepare.conversations import Conversations, open_conversations
from psyche_p2p.data.prepare.harmony import ANSWER, READ
from psyche_p2p.data.prepare.shards import prepare
from psyche_p2p.data.prepare.synth import plan_synth
from psyche_p2p.errors import DataError, Unavailable
from psyche_p2p.offline_distill import rescoring
from psyche_p2p.offline_distill.rescoring import Scoring, open_scores, score_conversations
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
    for name in ("scores.bin", "scores.json"):
        assert (out / name).read_bytes() == (tmp_path / "whole" / name).read_bytes()


def test_every_unmasked_token_has_a_score(conversations: Conversations, tmp_path: Path) -> None:
    scores = score_conversations(conversations, Teacher(), scoring_of(conversations), tmp_path)
    answers = []
    for number in range(10):
        tokens, logprobs = conversations[number], scores[number]
        is_learned = conversations.dialect.spans_of(tokens) != READ
        if len(tokens) > 200:
            assert np.isnan(logprobs).all()
            continue
        assert np.array_equal(np.isfinite(logprobs), is_learned)
        assert np.array_equal(logprobs[is_learned], -(tokens[is_learned] % 7))
        answers += logprobs[conversations.dialect.spans_of(tokens) == ANSWER].tolist()
    assert scores.scoring.answer_mean == pytest.approx(np.mean(answers), abs=1e-6)


def test_scores_of_another_job_are_refused(conversations: Conversations, tmp_path: Path) -> None:
    scoring = scoring_of(conversations)
    score_conversations(conversations, Teacher(), scoring, tmp_path)
    with pytest.raises(DataError, match="by another teacher or mode; choose another --out"):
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
