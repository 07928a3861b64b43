"""Training batches of the three stages: plain data, teacher-weighted data, and rollouts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count, islice

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from psyche_p2p.annotators.rollouts import Rollout
from psyche_p2p.annotators.teachers import Logprobs
from psyche_p2p.data.prepare.conversations import Conversations
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import MEASURED, Mode
from psyche_p2p.data.samples import Permutation
from psyche_p2p.errors import DataError
from psyche_p2p.objectives.cross_entropy import WEIGHTS, CrossEntropy, span_shares
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.objectives.reverse_kl import ReverseKL
from psyche_p2p.offline_distill.config import StagedPlan
from psyche_p2p.offline_distill.rescoring import Scores

Numbers = npt.NDArray[np.int64]


class BatchSource:
    """A source of conversation batches, within the plan's length limit.

    Each prompt of the data is labelled with a reasoning effort by the tercile of its reasoning
    length, the shortest being `low`. So the student learns the labels before rollouts are
    conditioned on them.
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
        self._heldout, training = np.split(fitting[::-1], [plan.heldout_conversations])
        self._thirds = self.dialect.find_thirds(data[at] for at in training[:MEASURED])
        self._plain = _endless(training, plan.seed)
        self._prompts = _endless(training, plan.seed + 1)
        self._rescored: Iterator[int] = iter(())
        if scores is not None:
            is_scored = training < scores.scoring.conversations
            is_scored &= np.diff(data.starts)[training] <= scores.scoring.longest
            if not is_scored.any():
                raise DataError("the scores are about held-out conversations", "score more data")
            self._rescored = _endless(training[is_scored], plan.seed + 2)

    def plain(self) -> Batch:
        """Return the next batch of the data, for plain cross-entropy."""
        return self._batch_of(self._take(self._plain))

    def rescored(self) -> Batch:
        """Return the next batch of the data, with tokens weighted by the teacher's logprobs."""
        assert self._scores is not None
        numbers, rescored = self._take(self._rescored), self._plan.rescored
        about = self._scores.scoring
        logprobs_bt = _pad([torch.from_numpy(np.nan_to_num(self._scores[at])) for at in numbers])
        means = torch.tensor([0.0, about.reasoning_mean or 0.0, about.answer_mean or 0.0])
        spans_bt = _pad([torch.from_numpy(self._spans(at)) for at in numbers])
        trust_bt = teacher_weights(
            logprobs_bt,
            means[spans_bt.long()],
            rescored.temperature,
            rescored.min_weight,
            rescored.max_weight,
        )
        return self._batch_of(numbers, trust_bt)

    def heldout(self) -> Batch:
        """Return the held-out conversations."""
        return self._batch_of(self._heldout)

    def prompts(self, modes: Sequence[Mode]) -> list[Ids]:
        """Return a prompt of the data for each of these reasoning efforts."""
        numbers = islice(self._prompts, len(modes))
        return [
            self.dialect.prompt_of(self._data[at], mode)
            for at, mode in zip(numbers, modes, strict=True)
        ]

    def on_policy(self, rollouts: Sequence[Rollout], scores: Sequence[Logprobs]) -> Batch:
        """Build an on-policy batch from rollouts and the teacher's logprobs of them."""
        starts = [rollout.reply.start for rollout in rollouts]
        tokens_bt = _pad([torch.from_numpy(rollout.reply.tokens) for rollout in rollouts])
        spans_bt = _place([self.spans_of(rollout) for rollout in rollouts], starts)
        columns = {WEIGHTS: span_shares(spans_bt, self._weights)}
        if self._plan.on_policy.objective == "sampled":
            columns["teacher"] = _place([score.logprobs_t for score in scores], starts)
            columns["drawn"] = _place([rollout.logprobs_t for rollout in rollouts], starts)
        else:
            columns["top_ids"] = _place([score.top_ids_tk for score in scores], starts)
            columns["top_logprobs"] = _place([score.top_logprobs_tk for score in scores], starts)
        return Batch(ReverseKL(), tokens_bt, {name: c[:, 1:] for name, c in columns.items()})

    def spans_of(self, rollout: Rollout) -> npt.NDArray[np.uint8]:
        """Return the span of each token of a rollout."""
        return self.dialect.spans_of(rollout.tokens)

    @property
    def _weights(self) -> tuple[float, float]:
        return self._plan.weights.reasoning, self._plan.weights.answer

    def _take(self, numbers: Iterator[int]) -> Numbers:
        return np.fromiter(islice(numbers, self._plan.batch_conversations), np.int64)

    def _batch_of(self, numbers: Numbers, trust_bt: Tensor | None = None) -> Batch:
        tokens_bt = _pad([torch.from_numpy(self._tokens(at)) for at in numbers])
        spans_bt = _pad([torch.from_numpy(self._spans(at)) for at in numbers])
        shares_bt = span_shares(spans_bt, self._weights, trust_bt)
        return Batch(CrossEntropy(), tokens_bt, {WEIGHTS: shares_bt[:, 1:]})

    def _tokens(self, number: int) -> Ids:
        conversation = self.dialect.with_own_mode(self._data[number], self._thirds)
        return np.where(conversation < 0, ~conversation, conversation)

    def _spans(self, number: int) -> npt.NDArray[np.uint8]:
        return self.dialect.spans_of(self._data[number])


def plain_text(samples: Sequence[Ids]) -> Batch:
    """Build a batch of plain text, with all tokens weighted equally."""
    tokens_bt = _pad([torch.from_numpy(sample) for sample in samples])
    shares_bt = _pad([torch.ones(len(sample) - 1) for sample in samples])
    return Batch(CrossEntropy(), tokens_bt, {WEIGHTS: shares_bt / shares_bt.sum()})


def teacher_weights(
    teacher_logprobs_bt: Tensor,
    centres_bt: Tensor,
    temperature: float,
    min_weight: float,
    max_weight: float,
) -> Tensor:
    """Weight tokens by clamp(exp((teacher logprob - centre) / temperature)), which is about 1."""
    return ((teacher_logprobs_bt - centres_bt) / temperature).exp().clamp(min_weight, max_weight)


def _endless(numbers: Numbers, seed: int) -> Iterator[int]:
    """Yield the numbers forever, reshuffled for every pass."""
    for turn in count():
        order = Permutation(len(numbers), seed, f"lessons {turn}")
        yield from (int(numbers[order[at]]) for at in range(len(numbers)))


def _pad(rows: Sequence[Tensor]) -> Tensor:
    return torch.nn.utils.rnn.pad_sequence(list(rows), batch_first=True)


def _place(rows: Sequence[npt.NDArray[np.generic]], starts: Sequence[int]) -> Tensor:
    """Shift per-token arrays of replies to their positions in the conversations, and pad them."""
    return _pad(
        [
            torch.from_numpy(np.concatenate((np.zeros((start, *row.shape[1:]), row.dtype), row)))
            for row, start in zip(rows, starts, strict=True)
        ]
    )
