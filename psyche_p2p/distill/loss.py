"""A student's batch: how much its teacher counts, the loss, and what to report of it.

The loss is cross-entropy and the divergence KL(q || p) from what the teacher says, which is taken
over the teacher's k largest tokens and one bucket for all others, both at the run's temperature,
and multiplied by the temperature squared, which keeps its gradient's size (G. Hinton et al., arXiv
1503.02531). Its gradient in the student's logits is T * (p - q'), where q' is q on the teacher's
tokens and spreads the bucket over all others as the student does. So one softmax serves
cross-entropy and distillation alike at temperature 1, and the bucket's mass is summed over its own
tokens, never taken as a difference from 1.

Where students learn from their own model's answers, the loss is KL(p || q) alone, at temperature 1:
what they say too often costs most there.

Shape suffixes: b sample, t position, n both, k teacher's token, v vocabulary.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor

from psyche_p2p.config import DistillationConfig, ModelConfig
from psyche_p2p.coordinator.state.schedule import (
    compute_distillation_beta,
    compute_gate_openness,
    has_answers,
)
from psyche_p2p.distill.stats import DistillationStats, mean_statistics
from psyche_p2p.distill.targets import TeacherTargets
from psyche_p2p.distill.token_losses import reverse_divergence
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.feed_forward import FfnView, SuffixGate
from psyche_p2p.model.nn.loss import IGNORED, linear_loss, mean_shares, split_tokens, sum_type
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.tiers import tier_width

_NO_PROBABILITY = 1e-30  # keeps a logarithm finite where a float32 holds nothing


def compute_gate(
    config: DistillationConfig, model: ModelConfig, round_index: int
) -> SuffixGate | None:
    """The suffix gate of a round; None where the run has none, or where it is fully open."""
    openness = compute_gate_openness(config, round_index)
    if openness == 1:
        return None
    return SuffixGate(tier_width(model, Tier(config.suffix_gate.prefix_tier)), openness)


@dataclass(frozen=True, slots=True)
class LossWeights:
    """What cross-entropy and distillation count for in a student's loss."""

    cross_entropy: float
    distillation: float
    temperature: float


@dataclass(frozen=True, slots=True)
class DistillationPlan:
    """What the teacher's confidence makes of the schedule's beta, for one whole batch."""

    weights: LossWeights
    beta_requested: float
    beta: float
    kd_scale: float
    q_topk_mass: float
    are_answers: bool = False


def plan_distillation(
    config: DistillationConfig, beta_requested: float, mass: float
) -> DistillationPlan:
    """The weights of a batch's loss, from the probability that the teacher's kept logits claim.

    Distillation is off, though the schedule asks for it, where the teacher is not confident enough.
    """
    beta = beta_requested if mass >= config.min_teacher_topk_mass else 0.0
    scale = 1 / min(max(mass, config.kd_q_topk_mass_floor), 1.0)
    plain = 1 - beta if config.combine == "mix" else 1.0
    weights = LossWeights(plain, beta * scale, config.temperature)
    return DistillationPlan(weights, beta_requested, beta, scale, mass)


def plan_round(config: DistillationConfig, round_index: int, mass: float) -> DistillationPlan:
    """The same for a round of a run: what it is depends on whether it has answers or data."""
    if has_answers(config, round_index):
        weights = LossWeights(cross_entropy=0.0, distillation=1.0, temperature=1.0)
        return DistillationPlan(weights, 1.0, 1.0, 1.0, mass, are_answers=True)
    return plan_distillation(config, compute_distillation_beta(config, round_index), mass)


class StudentLoss:
    """A `BatchLoss` for `accumulate_gradients`, for the samples that these targets are for."""

    def __init__(self, plan: DistillationPlan, targets: TeacherTargets) -> None:
        self.plan = plan
        self.targets = targets
        self._taught_share: float | None = None
        self._seen: list[tuple[DistillationStats, int]] = []
        self._parts: list[StudentLoss] = []

    def see_batch(self, tokens_bt: Tensor) -> None:
        """These samples are the whole batch that the loss is a mean over, however it is cut."""
        predicted_bt = tokens_bt[:, 1:] >= 0
        taught_bt = predicted_bt[:, predicted_bt.shape[1] - self.targets.shape[1] :]
        self._taught_share = float(taught_bt.sum() / predicted_bt.sum().clamp(min=1))

    def samples(self, part: slice) -> StudentLoss:
        """The loss of some of the samples; what it sees counts here too."""
        loss = StudentLoss(self.plan, self.targets.samples(part))
        loss._taught_share = self._taught_share
        self._parts.append(loss)
        return loss

    def __call__(
        self, model: Transformer, tokens_bt: Tensor, view: FfnView | None, samples: slice
    ) -> Tensor:
        if samples.start == 0:
            self._seen.clear()  # memory did not suffice, and all is computed again
        inputs_bt, words_bt = split_tokens(tokens_bt)
        targets = self.targets.samples(samples)
        kind = AnswersLoss if self.plan.are_answers else DistilledLoss
        loss = kind(words_bt, targets, self.plan.weights, self._taught_share)
        hidden_btd = model.hidden(inputs_bt, view)
        value = linear_loss(hidden_btd.flatten(0, 1), model.output_weight, loss)
        self.note(self._stats_of(loss), len(tokens_bt))
        return value

    def note(self, stats: DistillationStats, samples: int) -> None:
        """Count what was seen of so many samples, here or on another device."""
        self._seen.append((stats, samples))

    def statistics(self) -> DistillationStats:
        """The means over all samples seen."""
        return mean_statistics(self._all_seen())

    def _all_seen(self) -> list[tuple[DistillationStats, int]]:
        return self._seen + [one for part in self._parts for one in part._all_seen()]

    def _stats_of(self, loss: DistilledLoss) -> DistillationStats:
        plan, divergence = self.plan, float(loss.sums.divergence)
        return DistillationStats(
            ce=float(loss.sums.cross_entropy),
            kd_raw=divergence,
            kd_scale=plan.kd_scale,
            kd=divergence * plan.kd_scale,
            beta_requested=plan.beta_requested,
            beta=plan.beta,
            q_topk_mass=plan.q_topk_mass,
            p_topk_mass=float(loss.sums.student_top_mass),
        )


@dataclass(slots=True)
class LossSums:
    """What a loss saw on its way, each a mean over its positions."""

    cross_entropy: Tensor
    divergence: Tensor
    student_top_mass: Tensor


class DistilledLoss:
    """A `LogitsLoss` for `linear_loss`, to be used once. Its sums are there afterwards."""

    def __init__(
        self,
        words_bt: Tensor,
        targets: TeacherTargets,
        weights: LossWeights,
        taught_share: float | None = None,
    ) -> None:
        """`words_bt` are the tokens to predict; the teacher's positions are the last of these.

        `taught_share` says how many of the whole batch's predictions those are, if this is a part.
        """
        padding = words_bt.shape[1] - targets.shape[1]
        taught_bt = words_bt.clone()
        taught_bt[:, :padding] = IGNORED
        self.shares_n = mean_shares(words_bt.flatten())
        self.taught_shares_n = mean_shares(taught_bt.flatten())
        found_share = (taught_bt != IGNORED).sum() / (words_bt != IGNORED).sum().clamp(min=1)
        self._emphasis = found_share / taught_share if taught_share else 1.0
        self.sums = LossSums(*torch.zeros(3, device=words_bt.device))
        self._weights = weights
        self._words_n1 = words_bt.flatten().clamp(min=0).unsqueeze(1)
        self._indices_nk = F.pad(targets.indices_btk, (0, 0, padding, 0)).flatten(0, 1)
        self._logits_nk = F.pad(targets.logits_btk, (0, 0, padding, 0)).flatten(0, 1)
        self._logsumexp_n = F.pad(targets.logsumexp_bt, (padding, 0)).flatten()

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        words_n1, indices_nk = self._words_n1[part], self._indices_nk[part]
        ce_weight, temperature = self._weights.cross_entropy, self._weights.temperature
        logs_nv = logits_nv.log_softmax(dim=1, dtype=sum_type(logits_nv))
        ce_n = -logs_nv.gather(1, words_n1).squeeze(1)

        is_plain = temperature == 1
        soft_nv = logs_nv if is_plain else (logs_nv / temperature).log_softmax(dim=1)
        log_p_nk = soft_nv.gather(1, indices_nk)
        rest_nv = soft_nv.exp_().scatter_(1, indices_nk, 0.0)
        p_rest_n, p_nk = rest_nv.sum(dim=1), log_p_nk.exp()
        q_nk, q_rest_n = self._teacher(part, vocab_size=logits_nv.shape[1])
        divergence_n = temperature**2 * _divergence(q_nk, q_rest_n, log_p_nk, p_rest_n)

        share_n = self._note(part, ce_n, divergence_n, p_nk)
        losses_n = ce_weight * ce_n + share_n * divergence_n
        if not wants_gradient:
            return losses_n, None
        pull_n1 = (temperature * share_n).unsqueeze(1)
        excess_n1 = 1 - (q_rest_n / p_rest_n.clamp(min=_NO_PROBABILITY)).unsqueeze(1)
        rest_n1, top_nk = pull_n1 * excess_n1, pull_n1 * (p_nk - q_nk)
        if is_plain:
            rest_n1, top_nk = rest_n1 + ce_weight, top_nk + ce_weight * p_nk
        grad_nv = rest_nv.mul_(rest_n1).scatter_(1, indices_nk, top_nk)
        if not is_plain:
            grad_nv.add_(logs_nv.exp_(), alpha=ce_weight)
        one_hot_n1 = grad_nv.new_full(words_n1.shape, -ce_weight)
        return losses_n, grad_nv.scatter_add_(1, words_n1, one_hot_n1)

    def _note(self, part: slice, ce_n: Tensor, divergence_n: Tensor, p_nk: Tensor) -> Tensor:
        """Add to the sums; what the divergence of each position counts for beside its share."""
        share_n, taught_n = self.shares_n[part].to(ce_n), self.taught_shares_n[part].to(ce_n)
        self.sums.cross_entropy += ce_n @ share_n
        self.sums.divergence += divergence_n @ taught_n
        self.sums.student_top_mass += p_nk.sum(dim=1) @ taught_n
        weight = self._weights.distillation * self._emphasis
        return weight * taught_n / share_n.clamp(min=_NO_PROBABILITY)

    def _teacher(self, part: slice, vocab_size: int) -> tuple[Tensor, Tensor]:
        """The teacher's probabilities of its tokens, and of all others; together 1."""
        q_nk = (self._logits_nk[part] - self._logsumexp_n[part].unsqueeze(1)).exp()
        mass_n = q_nk.sum(dim=1)
        rest_n = (1 - mass_n).clamp(min=0)
        if q_nk.shape[1] == vocab_size:
            rest_n = torch.zeros_like(rest_n)  # there are no others; what is left is rounding
        whole_n = mass_n + rest_n
        return q_nk / whole_n.unsqueeze(1), rest_n / whole_n


class AnswersLoss(DistilledLoss):
    """KL(student || teacher) alone, for what the students' own model said."""

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        words_n1, indices_nk = self._words_n1[part], self._indices_nk[part]
        top_logs_nk = self._logits_nk[part] - self._logsumexp_n[part].unsqueeze(1)
        logits_nv = logits_nv.detach().float().requires_grad_(wants_gradient)
        with torch.set_grad_enabled(wants_gradient):
            logs_nv = logits_nv.log_softmax(dim=1)
            losses_n = reverse_divergence(logs_nv, indices_nk, top_logs_nk)
        found_n, known_nv = losses_n.detach(), logs_nv.detach()
        ce_n = -known_nv.gather(1, words_n1).squeeze(1)
        self._note(part, ce_n, found_n, known_nv.gather(1, indices_nk).exp())
        if not wants_gradient:
            return found_n, None
        return found_n, torch.autograd.grad(losses_n, logits_nv, torch.ones_like(losses_n))[0]


def _divergence(q_nk: Tensor, q_rest_n: Tensor, log_p_nk: Tensor, p_rest_n: Tensor) -> Tensor:
    """KL(q || p) of every position; xlogy makes nothing of a probability of zero."""
    log_p_rest_n = p_rest_n.clamp(min=_NO_PROBABILITY).log()
    top_n = (torch.xlogy(q_nk, q_nk) - q_nk * log_p_nk).sum(dim=1)
    rest_n = torch.xlogy(q_rest_n, q_rest_n) - q_rest_n * log_p_rest_n
    return (top_n + rest_n).clamp(min=0)  # which it is, but for rounding
