"""Per-token losses and weights for batches of conversations.

Prompt tokens are masked. The reasoning and answer spans are averaged separately, so that long
reasoning does not drown out a short answer. Token weights are normalized over the whole batch, so
the losses of its micro-batches add up to the same total however it is split.

Shape suffixes: b conversation, t position, n token, k teacher's top-k, v vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from psyche_p2p.model.nn.loss import count_predicted, linear_loss, split_tokens
from psyche_p2p.model.nn.transformer import Transformer

MIN_TAIL_MASS = 5e-4
"""The floor on the teacher's tail mass, which bounds the gradient of a student that disagrees."""
_MAX_IMPORTANCE_RATIO = 2.0

Formula = Callable[..., Tensor]
"""Maps the student's logprobs [n, v] and `DistillBatch.columns` to per-token losses."""


@dataclass(frozen=True, slots=True)
class DistillBatch:
    """A right-padded batch and its `BatchLoss`; `shares_bt` and `columns` align with the tokens."""

    tokens_bt: Tensor
    shares_bt: Tensor
    formula: Formula
    columns: tuple[Tensor, ...]

    def __call__(self, model: Transformer, tokens_bt: Tensor, samples: slice) -> Tensor:
        # `accumulate_gradients` multiplies by these samples' share of the predicted tokens
        scale = count_predicted(self.tokens_bt) / count_predicted(tokens_bt)
        return self.compute_share(model, samples) * scale

    def compute_share(self, model: Transformer, samples: slice) -> Tensor:
        """Return these samples' part of the loss; only weighted tokens pass the LM head."""
        hidden_btd = model.hidden(split_tokens(self.tokens_bt[samples])[0])
        shares_bt = self.shares_bt[samples, 1:]
        counts_bt = shares_bt > 0
        columns = [column[samples, 1:][counts_bt] for column in self.columns]
        loss = _TokenLoss(shares_bt[counts_bt], self.formula, columns)
        return linear_loss(hidden_btd[counts_bt], model.output_weight, loss, model.softcap)

    def to(self, device: torch.device) -> DistillBatch:
        columns = tuple(column.to(device) for column in self.columns)
        return DistillBatch(
            self.tokens_bt.to(device), self.shares_bt.to(device), self.formula, columns
        )


def find_spans(tokens_bt: Tensor, answer_token: int) -> Tensor:
    """Return each token's span: 0 if masked, 2 from `answer_token` to the next mask, else 1."""
    places_t = torch.arange(tokens_bt.shape[1], device=tokens_bt.device)
    answered_bt, masked_bt = (
        torch.where(found_bt, places_t, -1).cummax(dim=1).values
        for found_bt in (tokens_bt == answer_token, tokens_bt < 0)
    )
    return (1 + (answered_bt > masked_bt)) * ((tokens_bt >= 0) & (places_t > 0))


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


def teacher_weights(
    teacher_logprobs_bt: Tensor,
    centres_bt: Tensor,
    temperature: float,
    min_weight: float,
    max_weight: float,
) -> Tensor:
    """Weight tokens by clamp(exp((teacher logprob - centre) / temperature)), which is about 1."""
    return ((teacher_logprobs_bt - centres_bt) / temperature).exp().clamp(min_weight, max_weight)


def cross_entropy(log_p_nv: Tensor, labels_n: Tensor) -> Tensor:
    """Return the negative log-likelihood of each label."""
    return -_pick(log_p_nv, labels_n)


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
    logprobs_n = _pick(log_p_nv, labels_n)
    now_n = logprobs_n.detach()
    ratio_n = (now_n - drawn_logprobs_n).exp().clamp(max=_MAX_IMPORTANCE_RATIO)
    return -ratio_n * (teacher_logprobs_n - now_n) * logprobs_n


class _TokenLoss:
    """A `LogitsLoss` for any per-token formula.

    No token's loss depends on another's logits, so the gradient of the sum holds each token's own.
    """

    def __init__(self, shares_n: Tensor, formula: Formula, columns: Sequence[Tensor]) -> None:
        self.shares_n = shares_n
        self._formula = formula
        self._columns = columns

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        logits_nv = logits_nv.detach().float().requires_grad_(wants_gradient)
        with torch.set_grad_enabled(wants_gradient):
            columns = (column[part] for column in self._columns)
            losses_n = self._formula(logits_nv.log_softmax(dim=1), *columns)
        if not wants_gradient:
            return losses_n, None
        (grad_nv,) = torch.autograd.grad(losses_n, logits_nv, torch.ones_like(losses_n))
        return losses_n.detach(), grad_nv


def _pick(log_p_nv: Tensor, labels_n: Tensor) -> Tensor:
    return log_p_nv.gather(1, labels_n.unsqueeze(1)).squeeze(1)
