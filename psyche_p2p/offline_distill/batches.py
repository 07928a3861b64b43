"""Batches to learn from: the data, a teacher's opinion of it, and the student's own words."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count, islice

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from psyche_p2p.data.prepare.conversations import Conversations
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import MEASURED, Mode
from psyche_p2p.data.samples import Permutation
from psyche_p2p.distill.rollouts import Drawn
from psyche_p2p.distill.teachers import Opinion
from psyche_p2p.distill.token_losses import (
    Lesson,
    cross_entropy,
    reverse_divergence,
    sampled_divergence,
    span_shares,
    trust_in,
)
from psyche_p2p.errors import DataError
from psyche_p2p.offline_distill.config import StagedPlan
from psyche_p2p.offline_distill.rescoring import Scores

Numbers = npt.NDArray[np.int64]


class Lessons:
    """Makes batches of conversations, none of them longer than the plan allows.

    A prompt of the data says how long to think by how long its reasoning is: the shortest third of
    those that the plan allows is `low`. So the student knows what the word means before it is asked
    to answer by it.
    """

    def __init__(self, plan: StagedPlan, data: Conversations, scores: Scores | None) -> None:
        fitting = np.flatnonzero(np.diff(data.starts) <= plan.longest_conversation)
        if len(fitting) <= plan.heldout_conversations:
            cause = f"{len(fitting)} conversations of at most {plan.longest_conversation} tokens"
            raise DataError(f"{cause} are too few", "prepare more, or change the plan")
        self._plan = plan
        self._data = data
        self.dialect = data.dialect
        self._scores = scores
        self._heldout, learned = np.split(fitting[::-1], [plan.heldout_conversations])
        self._thirds = self.dialect.find_thirds(data[at] for at in learned[:MEASURED])
        self._plain = _endless(learned, plan.seed)
        self._questions = _endless(learned, plan.seed + 1)
        if scores is not None:
            is_scored = learned < scores.about.conversations
            is_scored &= np.diff(data.starts)[learned] <= scores.about.longest
            if not is_scored.any():
                raise DataError("the scores are about held-out conversations", "score more data")
            self._rescored = _endless(learned[is_scored], plan.seed + 2)

    def plain(self) -> Lesson:
        """Conversations of the data."""
        return self._lesson_of(self._take(self._plain))

    def rescored(self) -> Lesson:
        """Conversations of the data, each token as much as the teacher trusts it."""
        assert self._scores is not None
        numbers, rescored = self._take(self._rescored), self._plan.rescored
        about = self._scores.about
        logs_bt = _pad([torch.from_numpy(np.nan_to_num(self._scores[at])) for at in numbers])
        means = torch.tensor([0.0, about.reasoning_mean or 0.0, about.answer_mean or 0.0])
        spans_bt = _pad([torch.from_numpy(self._spans(at)) for at in numbers])
        trust_bt = trust_in(
            logs_bt, means[spans_bt.long()], rescored.softness, rescored.least, rescored.most
        )
        return self._lesson_of(numbers, trust_bt)

    def heldout(self) -> Lesson:
        """Conversations that are never learned from."""
        return self._lesson_of(self._heldout)

    def prompts(self, modes: Sequence[Mode]) -> list[Ids]:
        """A question of the data for each of these modes."""
        numbers = islice(self._questions, len(modes))
        return [
            self.dialect.prompt_of(self._data[at], mode)
            for at, mode in zip(numbers, modes, strict=True)
        ]

    def own(self, drawn: Sequence[Drawn], opinions: Sequence[Opinion]) -> Lesson:
        """The student's replies, and what the teacher thinks of them."""
        starts = [one.reply.start for one in drawn]
        tokens_bt = _pad([torch.from_numpy(one.reply.tokens) for one in drawn])
        spans_bt = _place([self.spans_of(one) for one in drawn], starts)
        shares_bt = span_shares(spans_bt, self._weights)
        if self._plan.on_policy.objective == "sampled":
            teacher_bt = _place([one.logs_t for one in opinions], starts)
            drawn_bt = _place([one.logs_t for one in drawn], starts)
            columns = (tokens_bt, teacher_bt, drawn_bt)
            return Lesson(tokens_bt, shares_bt, sampled_divergence, columns)
        ids_btk = _place([one.top_ids_tk for one in opinions], starts)
        logs_btk = _place([one.top_logs_tk for one in opinions], starts)
        return Lesson(tokens_bt, shares_bt, reverse_divergence, (ids_btk, logs_btk))

    def spans_of(self, drawn: Drawn) -> npt.NDArray[np.uint8]:
        """To which span each token of a reply belongs."""
        return self.dialect.spans_of(drawn.tokens)

    @property
    def _weights(self) -> tuple[float, float]:
        return self._plan.weights.reasoning, self._plan.weights.answer

    def _take(self, numbers: Iterator[int]) -> Numbers:
        return np.fromiter(islice(numbers, self._plan.batch_conversations), np.int64)

    def _lesson_of(self, numbers: Numbers, trust_bt: Tensor | None = None) -> Lesson:
        tokens_bt = _pad([torch.from_numpy(self._tokens(at)) for at in numbers])
        spans_bt = _pad([torch.from_numpy(self._spans(at)) for at in numbers])
        shares_bt = span_shares(spans_bt, self._weights, trust_bt)
        return Lesson(tokens_bt, shares_bt, cross_entropy, (tokens_bt,))

    def _tokens(self, number: int) -> Ids:
        conversation = self.dialect.with_own_mode(self._data[number], self._thirds)
        return np.where(conversation < 0, ~conversation, conversation)

    def _spans(self, number: int) -> npt.NDArray[np.uint8]:
        return self.dialect.spans_of(self._data[number])


def plain_text(samples: Sequence[Ids]) -> Lesson:
    """Text that is no conversation, every token of which counts alike."""
    tokens_bt = _pad([torch.from_numpy(one) for one in samples])
    shares_bt = _pad([torch.ones(len(one)) for one in samples])
    shares_bt[:, 0] = 0  # nothing is there to predict it from
    return Lesson(tokens_bt, shares_bt / shares_bt.sum(), cross_entropy, (tokens_bt,))


def _endless(numbers: Numbers, seed: int) -> Iterator[int]:
    """Each once, in an order of its own in every pass."""
    for turn in count():
        order = Permutation(len(numbers), seed, f"lessons {turn}")
        yield from (int(numbers[order[at]]) for at in range(len(numbers)))


def _pad(rows: Sequence[Tensor]) -> Tensor:
    return torch.nn.utils.rnn.pad_sequence(list(rows), batch_first=True)


def _place(rows: Sequence[npt.NDArray[np.generic]], starts: Sequence[int]) -> Tensor:
    """What is known of replies, where they are in their conversations."""
    return _pad(
        [
            torch.from_numpy(np.concatenate((np.zeros((start, *row.shape[1:]), row.dtype), row)))
            for row, start in zip(rows, starts, strict=True)
        ]
    )
