"""Next-token cross-entropy, for pre-training and supervised fine-tuning.

If the run names an answer token, the loss is a weighted sum of two means, one over the replies'
reasoning and one over their answers, so that long reasoning does not drown out a short answer.
Within a mean, each token counts by the weight that is stored with it (`model/spec/packing.py`).

Shape suffixes: b sample, t position.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from psyche_p2p.config import RunConfig
from psyche_p2p.model.spec.packing import read_weights, to_ids
from psyche_p2p.objectives.objective import LOSS, SHARE, Batch, Columns, Objective, Policy, Terms

WEIGHTS = "weights"


@dataclass(frozen=True)
class CrossEntropy(Objective):
    """The fields are those of the run's `[data]` section."""

    answer_token_id: int = 0
    """The token with which a reply's answer begins; 0 if the run has none."""
    answer_weight: float = 0.5

    def weigh(self, batch: Batch) -> Columns:
        trust_bt = read_weights(batch.tokens_bt)
        if not self.answer_token_id:
            return {WEIGHTS: weigh_evenly(trust_bt[:, 1:])}
        spans_bt = find_spans(batch.tokens_bt, self.answer_token_id)
        shares = (1 - self.answer_weight, self.answer_weight)
        return {WEIGHTS: span_shares(spans_bt, shares, trust_bt)[:, 1:]}

    def compute(self, policy: Policy, batch: Batch) -> Terms:
        return {LOSS: policy.cross_entropy(batch.tokens_bt, batch.columns[WEIGHTS])}

    def for_evaluation(self) -> Objective:
        return LossBySpan(self.answer_token_id) if self.answer_token_id else CrossEntropy()


@dataclass(frozen=True)
class LossBySpan(Objective):
    """One mean over all tokens, which also reports the reasoning and the answers apart."""

    answer_token_id: int

    def weigh(self, batch: Batch) -> Columns:
        return CrossEntropy().weigh(batch)

    def compute(self, policy: Policy, batch: Batch) -> Terms:
        weights_bt = batch.columns[WEIGHTS]
        losses_bt = -policy.logprobs(batch.tokens_bt) * weights_bt
        spans_bt = find_spans(batch.tokens_bt, self.answer_token_id)[:, 1:]
        terms = {LOSS: losses_bt.sum()}
        for span, name in enumerate(("reasoning", "answer"), start=1):
            key = f"span_loss/span={name}"
            terms[key] = losses_bt[spans_bt == span].sum()
            terms[SHARE + key] = weights_bt[spans_bt == span].sum()
        return terms


def make(config: RunConfig) -> CrossEntropy:
    return CrossEntropy(config.data.answer_token_id, config.data.answer_weight)


def as_text(tokens_bt: Tensor) -> Batch:
    """Return samples as a batch whose loss is the mean over their predicted tokens."""
    return Batch(CrossEntropy(), tokens_bt)


def weigh_evenly(is_counted_bt: Tensor) -> Tensor:
    """Return proportional weights that sum to 1, or zeros if nothing counts."""
    return is_counted_bt / is_counted_bt.sum().clamp(min=1)


def find_spans(tokens_bt: Tensor, answer_token: int) -> Tensor:
    """Return each token's span: 0 if it is not predicted, 1 for reasoning, 2 for an answer.

    An answer runs from an `answer_token` to the next masked token.
    """
    places_t = torch.arange(tokens_bt.shape[1], device=tokens_bt.device)

    def find_latest(found_bt: Tensor) -> Tensor:
        """Return the latest place up to each position at which something was found, or -1."""
        return torch.where(found_bt, places_t, -1).cummax(dim=1).values

    is_answer_bt = find_latest(to_ids(tokens_bt) == answer_token) > find_latest(tokens_bt < 0)
    is_predicted_bt = (tokens_bt >= 0) & (places_t > 0)
    return torch.where(is_predicted_bt, 1 + is_answer_bt, 0)


def span_shares(
    spans_bt: Tensor, weights: Sequence[float], trust_bt: Tensor | None = None
) -> Tensor:
    """Compute each token's loss weight: span k + 1 sums to `weights[k]`, span 0 is masked.

    Within a span tokens are weighted equally, or in proportion to `trust_bt`.
    """
    counts_bt = torch.ones_like(spans_bt, dtype=torch.float32) if trust_bt is None else trust_bt
    shares_bt = torch.zeros_like(counts_bt)
    for span, weight in enumerate(weights, start=1):
        part_bt = counts_bt * (spans_bt == span)
        shares_bt += weight * part_bt / part_bt.sum().clamp(min=torch.finfo(torch.float32).tiny)
    return shares_bt
