"""On-policy distillation (GKD, arXiv 2306.13649): the reverse KL on the student's own rollouts.

    loss = (1 - a) * mean of KL(student || teacher) over the tokens of the rollouts
           +    a  * mean of the cross-entropy over the tokens of the anchors

An *anchor* is a sample that is trained on its reply in the dataset, and `a` is the anchors' share
of the batch. If the run has an answer token, each mean weighs reasoning and answer as
`cross_entropy.py` does.

Shape suffixes: b sample, t position, n token, k scored token, s statistic, v vocabulary.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.annotators.teachers import Ids, Reply
from psyche_p2p.codec import TopLogits
from psyche_p2p.config import RunConfig
from psyche_p2p.objectives.cross_entropy import WEIGHTS, find_spans, span_shares, weigh_evenly
from psyche_p2p.objectives.grpo import Document, count_positions, make_idle_document, pack_documents
from psyche_p2p.objectives.objective import LOSS, Batch, Columns, Objective, Policy, Terms

DIVERGENCE = "teacher_divergence"
"""The term with the plain mean of the KL over the tokens of the rollouts."""
_IS_ANCHOR = "is_anchor"
_IDS = "teacher_ids"
_LOGPROBS = "teacher_logprobs"
_MIN_TAIL_MASS = 5e-4
"""The floor on the teacher's tail mass, which bounds the gradient of a student that disagrees."""


@dataclass(frozen=True)
class OnPolicyDistillation(Objective):
    """The objective of a batch from `weigh_scored`."""

    top_k: int
    prompts: int | None = None
    """The number of assigned samples that the batch was made from; None for bare prompts."""
    statistics: tuple[str, ...] = ()
    """The columns with the weights of means that are only reported."""

    def count(self, tokens_bt: Tensor) -> int:
        return len(tokens_bt) if self.prompts is None else self.prompts

    def weigh(self, batch: Batch) -> Columns:
        return batch.columns

    def compute(self, policy: Policy, batch: Batch) -> Terms:
        divergence = reverse_divergence if self.top_k else sampled_divergence
        columns = batch.columns
        tokens_bt = batch.tokens_bt
        shares_bts = torch.stack([columns[name] for name in self.statistics], dim=2)
        means_s = shares_bts.new_zeros(len(self.statistics))

        def formula(
            log_p_nv: Tensor,
            labels_n: Tensor,
            is_anchor_n: Tensor,
            ids_nk: Tensor,
            log_q_nk: Tensor,
            shares_ns: Tensor,
        ) -> Tensor:
            cross_entropy_n = -log_p_nv.gather(1, labels_n[:, None])[:, 0]
            divergence_n = divergence(log_p_nv, ids_nk, log_q_nk)
            losses_n = torch.where(is_anchor_n, cross_entropy_n, divergence_n)
            means_s.add_((losses_n.detach()[:, None] * shares_ns).sum(dim=0))
            return losses_n

        annotations = (columns[_IS_ANCHOR], columns[_IDS], columns[_LOGPROBS], shares_bts)
        loss = policy.token_loss(
            tokens_bt, columns[WEIGHTS], formula, tokens_bt[:, 1:], *annotations
        )
        return {LOSS: loss, **dict(zip(self.statistics, means_s, strict=True))}


def make(config: RunConfig) -> OnPolicyDistillation:
    return OnPolicyDistillation(config.objective.teacher_top_k)


def reverse_divergence(log_p_nv: Tensor, top_ids_nk: Tensor, top_logprobs_nk: Tensor) -> Tensor:
    """Compute KL(student || teacher) over the teacher's top-k tokens and one tail bucket.

    The student's tail is summed over its tokens: as 1 - sum(top-k) it would lose its gradient where
    the student is confident.
    """
    own_nk = log_p_nv.gather(1, top_ids_nk)
    own_rest_n = log_p_nv.scatter(1, top_ids_nk, -torch.inf).logsumexp(dim=1)
    rest_n = (1 - top_logprobs_nk.exp().sum(dim=1)).clamp(min=_MIN_TAIL_MASS).log()
    top_n = (own_nk.exp() * (own_nk - top_logprobs_nk)).sum(dim=1)
    return top_n + own_rest_n.exp() * (own_rest_n - rest_n)


def sampled_divergence(log_p_nv: Tensor, sampled_n1: Tensor, teacher_logprobs_n1: Tensor) -> Tensor:
    """Estimate KL(student || teacher) from the sampled tokens, and its gradient by REINFORCE."""
    own_n1 = log_p_nv.gather(1, sampled_n1)
    log_ratio_n1 = (own_n1 - teacher_logprobs_n1).detach()
    one_n1 = 1 + own_n1 - own_n1.detach()  # its value is 1, and its gradient that of log p
    return (log_ratio_n1 * one_n1).squeeze(1)


def weigh_scored(
    config: RunConfig,
    rollouts: Sequence[Reply],
    scores: TopLogits,
    anchors: Sequence[tuple[Ids, Ids]] = (),
    skipped: int = 0,
) -> Batch:
    """Return a batch of scored rollouts, and of anchors, which are pairs of a prompt and a reply.

    `skipped` is the number of further samples that were assigned, but are unusable.
    """
    # Each token is packed with the number of its row of scores, counted from 1. Anchors have 0.
    documents: list[Document] = []
    end = 1
    for scored in rollouts:
        prompt, rollout = np.split(scored.tokens, [scored.start])
        documents.append((prompt, rollout, np.arange(end, end + len(rollout))))
        end += len(rollout)
    documents += [(prompt, reply, np.zeros(len(reply), np.int64)) for prompt, reply in anchors]
    tokens_bt, rows_bt = pack_documents(
        documents or [make_idle_document(np.int64)], count_positions(config)
    )

    count = len(documents) + skipped
    is_rollout_bt = rows_bt > 0
    is_anchor_bt = (tokens_bt[:, 1:] >= 0) & ~is_rollout_bt & bool(anchors)
    spans_bt = (tokens_bt[:, 1:] >= 0).long()
    span_weights: tuple[float, ...] = (1.0,)
    measured = {DIVERGENCE: is_rollout_bt}
    if answer_token := config.data.answer_token_id:
        spans_bt = find_spans(tokens_bt, answer_token)[:, 1:]
        span_weights = (1 - config.data.answer_weight, config.data.answer_weight)
        for span, name in enumerate(("reasoning", "answer"), start=1):
            if (is_in_span_bt := is_rollout_bt & (spans_bt == span)).any():
                measured[f"{DIVERGENCE}/span={name}"] = is_in_span_bt
    if anchors:
        measured["anchor_loss"] = is_anchor_bt
    rollout_weights_bt = span_shares(spans_bt * is_rollout_bt, span_weights)
    anchor_weights_bt = span_shares(spans_bt * is_anchor_bt, span_weights)

    width = scores.indices.shape[1]
    ids_nk = np.vstack([np.arange(width), scores.indices])  # row 0 is only a valid placeholder
    logprobs_nk = np.vstack([np.zeros(width, np.float32), scores.logprobs])
    columns = {
        WEIGHTS: (len(rollouts) * rollout_weights_bt + len(anchors) * anchor_weights_bt) / count,
        _IS_ANCHOR: is_anchor_bt,
        _IDS: torch.from_numpy(ids_nk)[rows_bt],
        _LOGPROBS: torch.from_numpy(logprobs_nk)[rows_bt],
        **{name: weigh_evenly(is_counted_bt) for name, is_counted_bt in measured.items()},
    }
    objective = OnPolicyDistillation(config.objective.teacher_top_k, count, tuple(measured))
    return Batch(objective, tokens_bt, columns)
