"""What a batch of conversations teaches: how much each token counts, and the loss that it has.

Of a conversation's tokens the prompt's count nothing, and the reasoning and the answer each have a
mean of their own, so that a long reasoning does not drown a short answer. Shares are made for the
whole batch at once: however it is cut into portions, their losses add up to the same.

Shape suffixes: b conversation, t position, n token, k teacher's likeliest, v vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.model.nn.loss import linear_loss

LEAST_REST = 5e-4
"""What a teacher's less likely tokens have together at least. From fewer, a student that thinks
otherwise would be pushed without limit."""
_MOST_RATIO = 2.0

Formula = Callable[..., Tensor]
"""The losses of some tokens, from the student's log-probabilities [n, v] and `Lesson.columns`."""


@dataclass(frozen=True, slots=True)
class Lesson:
    """A batch, padded at its end; `shares_bt` and `columns` are about predicting `tokens_bt`."""

    tokens_bt: Tensor
    shares_bt: Tensor
    formula: Formula
    columns: tuple[Tensor, ...]

    def portions(self, samples: int) -> Sequence[Lesson]:
        """The batch in parts of so many conversations."""
        tensors = (self.tokens_bt, self.shares_bt, *self.columns)
        parts = zip(*(torch.split(tensor, samples) for tensor in tensors), strict=True)
        return [Lesson(one[0], one[1], self.formula, one[2:]) for one in parts]

    def to(self, device: torch.device) -> Lesson:
        columns = tuple(column.to(device) for column in self.columns)
        return Lesson(self.tokens_bt.to(device), self.shares_bt.to(device), self.formula, columns)


def learn(student: Any, lesson: Lesson, samples: int) -> float:
    """Add the lesson's gradient to a library model's; returns the loss of the whole lesson."""
    total = 0.0
    for part in lesson.portions(samples):
        loss = compute_loss(student, part)
        loss.backward()  # type: ignore[no-untyped-call]
        total += loss.item()
    return total


def compute_loss(student: Any, lesson: Lesson) -> Tensor:
    """The loss of a lesson. The output layer sees only tokens that count."""
    out = student.base_model(input_ids=lesson.tokens_bt[:, :-1], use_cache=False)
    shares_bt = lesson.shares_bt[:, 1:]
    counts_bt = shares_bt > 0
    columns = [column[:, 1:][counts_bt] for column in lesson.columns]
    weight_vd = student.get_output_embeddings().weight
    loss = _TokenLoss(shares_bt[counts_bt], lesson.formula, columns)
    return linear_loss(out.last_hidden_state[counts_bt], weight_vd, loss)


def span_shares(
    spans_bt: Tensor, weights: Sequence[float], trust_bt: Tensor | None = None
) -> Tensor:
    """Every token's share in the loss; span k + 1 has `weights[k]` of it, span 0 nothing.

    Within a span tokens count alike, or as much as they are trusted.
    """
    counts_bt = torch.ones_like(spans_bt, dtype=torch.float32) if trust_bt is None else trust_bt
    shares_bt = torch.zeros_like(counts_bt)
    for span, weight in enumerate(weights, start=1):
        part_bt = counts_bt * (spans_bt == span)
        shares_bt += weight * part_bt / part_bt.sum().clamp(min=torch.finfo(torch.float32).tiny)
    return shares_bt


def trust_in(
    teacher_logs_bt: Tensor, centres_bt: Tensor, softness: float, least: float, most: float
) -> Tensor:
    """How much tokens are trusted that a teacher finds so likely, within bounds; about 1."""
    return ((teacher_logs_bt - centres_bt) / softness).exp().clamp(least, most)


def cross_entropy(log_p_nv: Tensor, words_n: Tensor) -> Tensor:
    """How unlikely the student finds these tokens."""
    return -_pick(log_p_nv, words_n)


def reverse_divergence(log_p_nv: Tensor, top_ids_nk: Tensor, top_logs_nk: Tensor) -> Tensor:
    """KL(student || teacher) over the teacher's likeliest tokens and all others as one.

    The others' probability is summed over them: as a difference from 1 it would lose its gradient
    where the student is sure.
    """
    own_nk = log_p_nv.gather(1, top_ids_nk)
    own_rest_n = log_p_nv.scatter(1, top_ids_nk, -torch.inf).logsumexp(dim=1)
    rest_n = (1 - top_logs_nk.exp().sum(dim=1)).clamp(min=LEAST_REST).log()
    top_n = (own_nk.exp() * (own_nk - top_logs_nk)).sum(dim=1)
    return top_n + own_rest_n.exp() * (own_rest_n - rest_n)


def sampled_divergence(
    log_p_nv: Tensor, words_n: Tensor, teacher_logs_n: Tensor, drawn_logs_n: Tensor
) -> Tensor:
    """A loss whose gradient is, on average, that of KL(student || teacher).

    It needs the teacher's opinion of the drawn tokens alone, and is noisy. Where the student has
    moved since it drew them (`drawn_logs_n`), they are weighted by how much likelier they are now.
    """
    logs_n = _pick(log_p_nv, words_n)
    now_n = logs_n.detach()
    ratio_n = (now_n - drawn_logs_n).exp().clamp(max=_MOST_RATIO)
    return -ratio_n * (teacher_logs_n - now_n) * logs_n


class _TokenLoss:
    """A `LogitsLoss` of any formula. No token's loss depends on another's logits, so the gradient
    of their sum holds each one's own."""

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


def _pick(log_p_nv: Tensor, words_n: Tensor) -> Tensor:
    return log_p_nv.gather(1, words_n.unsqueeze(1)).squeeze(1)
