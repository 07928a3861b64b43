"""On-policy distillation: KL(student || teacher) on the student's rollouts (arXiv 2306.13649).

Shape suffixes: b sample, t position, n token, k teacher's top-k, v vocabulary.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from psyche_p2p.objectives.cross_entropy import WEIGHTS, CrossEntropy
from psyche_p2p.objectives.objective import LOSS, Batch, Policy, Terms

MIN_TAIL_MASS = 5e-4
"""The floor on the teacher's tail mass, which bounds the gradient of a student that disagrees."""
_MAX_IMPORTANCE_RATIO = 2.0


@dataclass(frozen=True)
class ReverseKL(CrossEntropy):
    """Its batch has the columns `top_ids` and `top_logprobs`, or else `teacher` and `drawn`."""

    def compute(self, policy: Policy, batch: Batch) -> Terms:
        tokens_bt, columns = batch.tokens_bt, batch.columns
        if "top_ids" in columns:
            top = columns["top_ids"], columns["top_logprobs"]
            return {LOSS: policy.token_loss(tokens_bt, columns[WEIGHTS], reverse_divergence, *top)}
        own = tokens_bt[:, 1:], columns["teacher"], columns["drawn"]
        return {LOSS: policy.token_loss(tokens_bt, columns[WEIGHTS], sampled_divergence, *own)}


def reverse_divergence(log_p_nv: Tensor, top_ids_nk: Tensor, top_logprobs_nk: Tensor) -> Tensor:
    """Compute KL(student || teacher) over the teacher's top-k tokens and one tail bucket.

    The student's tail is summed over its tokens: as 1 - sum(top-k) it would lose its gradient where
    the student is confident.
    """
    own_nk = log_p_nv.gather(1, top_ids_nk)
    own_rest_n = log_p_nv.scatter(1, top_ids_nk, -torch.inf).logsumexp(dim=1)
    rest_n = (1 - top_logprobs_nk.exp().sum(dim=1)).clamp(min=MIN_TAIL_MASS).log()
    top_n = (own_nk.exp() * (own_nk - top_logprobs_nk)).sum(dim=1)
    return top_n + own_rest_n.exp() * (own_rest_n - rest_n)


def sampled_divergence(
    log_p_nv: Tensor, labels_n: Tensor, teacher_logprobs_n: Tensor, drawn_logprobs_n: Tensor
) -> Tensor:
    """Compute a REINFORCE loss whose expected gradient is that of KL(student || teacher).

    It needs the teacher's logprobs of the sampled tokens only, and has high variance. A clipped
    importance ratio corrects for the student's change since sampling (`drawn_logprobs_n`).
    """
    logprobs_n = log_p_nv.gather(1, labels_n.unsqueeze(1)).squeeze(1)
    now_n = logprobs_n.detach()
    ratio_n = (now_n - drawn_logprobs_n).exp().clamp(max=_MAX_IMPORTANCE_RATIO)
    return -ratio_n * (teacher_logprobs_n - now_n) * logprobs_n
