"""Group relative policy optimization (arXiv 2402.03300), as Dr. GRPO (arXiv 2503.20783).

    advantage = a rollout's reward - the mean reward of its group
    gradient  = -sum(advantage * grad log p(token)) / (rollouts * max_completion_length)

The rollouts are sampled at the weights that are differentiated, so the importance ratio is 1. The
divisor is a constant, so the mean of the trainers' gradients equals the gradient that one machine
would compute.

Shape suffixes: b sample, t position, g rollout of a group, n token, v vocabulary.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from psyche_p2p.annotators.sampler import Ids
from psyche_p2p.config import RunConfig
from psyche_p2p.data.samples import PADDING
from psyche_p2p.model.spec.packing import mark_begin
from psyche_p2p.objectives.objective import LOSS, Batch, Columns, Objective, Policy, Terms

_WEIGHTS = "weights"
Document = tuple[Ids, Ids, npt.NDArray[np.generic]]
"""A prompt, a rollout, and a value for each of the rollout's tokens."""


@dataclass(frozen=True)
class GRPO(Objective):
    """The objective of a batch from `weigh_rollouts`, which holds the rollouts of `groups`."""

    temperature: float
    groups: int | None = None
    """The number of prompts whose rollouts the batch holds; None for a batch of bare prompts."""

    def count(self, tokens_bt: Tensor) -> int:
        return len(tokens_bt) if self.groups is None else self.groups

    def weigh(self, batch: Batch) -> Columns:
        return batch.columns

    def compute(self, policy: Policy, batch: Batch) -> Terms:
        def surrogate(log_p_nv: Tensor, labels_n: Tensor) -> Tensor:
            if self.temperature != 1:
                log_p_nv = (log_p_nv / self.temperature).log_softmax(dim=1)
            log_p_n = log_p_nv.gather(1, labels_n[:, None])[:, 0]
            # The importance ratio: its value is 1, and its gradient is that of log p.
            return -(log_p_n - log_p_n.detach()).exp()

        tokens_bt = batch.tokens_bt
        weights_bt = batch.columns[_WEIGHTS]
        return {LOSS: policy.token_loss(tokens_bt, weights_bt, surrogate, tokens_bt[:, 1:])}


def make(config: RunConfig) -> GRPO:
    return GRPO(config.objective.temperature)


def weigh_rollouts(
    config: RunConfig,
    prompts: Sequence[Ids],
    rollouts: Sequence[Ids],
    rewards_bg: npt.NDArray[np.float32],
) -> Batch:
    """Return a batch of the rollouts with a nonzero advantage, each weighted by it.

    A group with a NaN reward is left out.
    """
    size = rewards_bg.shape[1]
    exact_bg = rewards_bg.astype(np.float64)
    advantages = np.nan_to_num(exact_bg - exact_bg.mean(axis=1, keepdims=True)).ravel()
    weights = advantages / (len(rollouts) * config.objective.max_completion_length)
    documents: list[Document] = [
        (prompts[at // size], rollouts[at], np.full(len(rollouts[at]), weights[at], np.float32))
        for at in np.flatnonzero(weights).tolist()
    ]
    tokens_bt, weights_bt = pack_documents(
        documents or [make_idle_document(np.float32)], count_positions(config)
    )
    return Batch(
        GRPO(config.objective.temperature, len(prompts)), tokens_bt, {_WEIGHTS: weights_bt}
    )


def make_idle_document(dtype: npt.DTypeLike) -> Document:
    """Return a document of weight 0, which gives a round without others a gradient of zeros."""
    # The embedding of token 0 can be a padding row of zeros, at which a norm has no gradient.
    return np.ones(1, np.int64), np.zeros(1, np.int64), np.zeros(1, dtype)


def count_positions(config: RunConfig) -> int:
    """Return the most tokens of a prompt and its rollout."""
    return min(config.data.sequence_length, config.model.max_seq_len)


def pack_documents(documents: Sequence[Document], length: int) -> tuple[Tensor, Tensor]:
    """Return documents packed into samples of at most `length` tokens, and each label's value."""
    places = []  # each document's row, and where its prompt begins, its rollout begins, and it ends
    row = 0
    end = 0
    for prompt, rollout, _ in documents:
        size = len(prompt) + len(rollout)
        if end + size > length:
            row += 1
            end = 0
        end += size
        places.append((row, end - size, end - len(rollout), end))
    tokens_bt = np.full((row + 1, max(end for *_, end in places)), PADDING, np.int64)
    values_bt = np.zeros(tokens_bt.shape, documents[0][2].dtype)
    for (prompt, rollout, values), (row, begin, middle, end) in zip(documents, places, strict=True):
        # The prompt is masked (`packing.py`), so that only the rollout is predicted.
        tokens_bt[row, begin:end] = np.r_[mark_begin(prompt[0]), ~prompt[1:], rollout]
        values_bt[row, middle:end] = values
    return torch.from_numpy(tokens_bt), torch.from_numpy(values_bt[:, 1:])
