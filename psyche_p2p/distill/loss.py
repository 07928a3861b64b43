"""The student's distillation loss in a run: its weights, its gradient and its statistics.

The loss is a * CE + b * T^2 * KL(q || p), with teacher q and student p at temperature T. The KL is
taken over the teacher's top-k tokens and one tail bucket; T^2 keeps the scale of its gradient (G.
Hinton et al., arXiv 1503.02531). That gradient in the student's logits is T * (p - q'), where q'
equals q on the top-k tokens and spreads the tail in proportion to p. So at T = 1 one softmax serves
both terms. The tail's mass is summed over its tokens, never computed as 1 - sum(top-k).

On-policy rounds use only the reverse KL(p || q), at T = 1, which penalizes the tokens that the
student overproduces.

Shape suffixes: b sample, t position, n both, k top-k token, v vocabulary.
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
    is_on_policy_round,
)
from psyche_p2p.distill.stats import DistillationStats, mean_statistics
from psyche_p2p.distill.targets import TeacherTargets
from psyche_p2p.distill.token_losses import reverse_divergence
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.feed_forward import SuffixGate
from psyche_p2p.model.nn.loss import IGNORED, linear_loss, mean_shares, split_tokens, sum_type
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.tiers import tier_width

_MIN_PROBABILITY = 1e-30  # keeps the logarithm finite where float32 underflows


def compute_gate(
    config: DistillationConfig, model: ModelConfig, round_index: int
) -> SuffixGate | None:
    """Return a round's suffix gate, or None if it is disabled or fully open."""
    openness = compute_gate_openness(config, round_index)
    if openness == 1:
        return None
    return SuffixGate(tier_width(model, Tier(config.suffix_gate.prefix_tier)), openness)


@dataclass(frozen=True, slots=True)
class LossWeights:
    """The weights of cross-entropy and distillation in a student's loss."""

    cross_entropy: float
    distillation: float
    temperature: float


@dataclass(frozen=True, slots=True)
class DistillationPlan:
    """The loss weights of one batch: the scheduled beta, adjusted by the teacher's top-k mass."""

    weights: LossWeights
    beta_requested: float
    beta: float
    kd_scale: float
    q_topk_mass: float
    is_on_policy: bool = False


def plan_distillation(
    config: DistillationConfig, beta_requested: float, mass: float
) -> DistillationPlan:
    """Compute a batch's loss weights from the teacher's top-k probability mass.

    Beta is set to 0 if the mass is below `min_teacher_topk_mass`, whatever the schedule asks for.
    """
    beta = beta_requested if mass >= config.min_teacher_topk_mass else 0.0
    scale = 1 / min(max(mass, config.kd_q_topk_mass_floor), 1.0)
    plain = 1 - beta if config.combine == "mix" else 1.0
    weights = LossWeights(plain, beta * scale, config.temperature)
    return DistillationPlan(weights, beta_requested, beta, scale, mass)


def plan_round(config: DistillationConfig, round_index: int, mass: float) -> DistillationPlan:
    """Compute a round's loss weights: reverse KL if it is on-policy, else CE and KD."""
    if is_on_policy_round(config, round_index):
        weights = LossWeights(cross_entropy=0.0, distillation=1.0, temperature=1.0)
        return DistillationPlan(weights, 1.0, 1.0, 1.0, mass, is_on_policy=True)
    return plan_distillation(config, compute_distillation_beta(config, round_index), mass)


class StudentLoss:
    """A `BatchLoss` for `accumulate_gradients` that distills from the given teacher targets."""

    def __init__(self, plan: DistillationPlan, targets: TeacherTargets) -> None:
        self.plan = plan
        self.targets = targets
        self.token_weights_bt: Tensor | None = None
        """Factors on the labels' losses, for span normalization; the statistics ignore them."""
        self._covered_share: float | None = None
        self._seen: list[tuple[DistillationStats, int]] = []
        self._parts: list[StudentLoss] = []

    def register_batch(self, tokens_bt: Tensor) -> None:
        """Register the whole batch, so that the loss is its mean however it is split."""
        predicted_bt = tokens_bt[:, 1:] >= 0
        covered_bt = predicted_bt[:, predicted_bt.shape[1] - self.targets.shape[1] :]
        self._covered_share = float(covered_bt.sum() / predicted_bt.sum().clamp(min=1))

    def samples(self, part: slice) -> StudentLoss:
        """Return the loss of a slice of the batch; its statistics are included in this one's."""
        loss = StudentLoss(self.plan, self.targets.samples(part))
        self._parts.append(loss)
        return loss

    def __call__(self, model: Transformer, tokens_bt: Tensor, samples: slice) -> Tensor:
        if samples.start == 0:
            self._seen.clear()  # the batch restarts after an out-of-memory error
        inputs_bt, labels_bt = split_tokens(tokens_bt)
        targets = self.targets.samples(samples)
        kind = OnPolicyLoss if self.plan.is_on_policy else DistilledLoss
        loss = kind(labels_bt, targets, self.plan.weights, self._covered_share)
        hidden_btd = model.hidden(inputs_bt)
        if self.token_weights_bt is not None:
            loss.shares_n = loss.shares_n * self.token_weights_bt[samples].flatten()
        value = linear_loss(hidden_btd.flatten(0, 1), model.output_weight, loss, model.softcap)
        self.record(self._stats_of(loss), len(tokens_bt))
        return value

    def record(self, stats: DistillationStats, samples: int) -> None:
        """Record the statistics of `samples` samples, computed here or on another device."""
        self._seen.append((stats, samples))

    def statistics(self) -> DistillationStats:
        """Return the mean statistics over all recorded samples."""
        return mean_statistics(self.list_records())

    def list_records(self) -> list[tuple[DistillationStats, int]]:
        """Return what `record` was given, here and in all slices."""
        return self._seen + [seen for part in self._parts for seen in part.list_records()]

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
    """Statistics accumulated by a loss, each a mean over its positions."""

    cross_entropy: Tensor
    divergence: Tensor
    student_top_mass: Tensor


class DistilledLoss:
    """A single-use `LogitsLoss` of cross-entropy and forward KL, which fills `sums` as it runs."""

    def __init__(
        self,
        labels_bt: Tensor,
        targets: TeacherTargets,
        weights: LossWeights,
        covered_share: float | None = None,
    ) -> None:
        """The targets cover the last positions of `labels_bt`.

        For a micro-batch, `covered_share` is the fraction of the whole batch's labels that have
        targets.
        """
        padding = labels_bt.shape[1] - targets.shape[1]
        covered_bt = labels_bt.clone()
        covered_bt[:, :padding] = IGNORED
        self.shares_n = self._even_shares_n = mean_shares(labels_bt.flatten())
        self.covered_shares_n = mean_shares(covered_bt.flatten())
        local_share = (covered_bt != IGNORED).sum() / (labels_bt != IGNORED).sum().clamp(min=1)
        self._emphasis = local_share / covered_share if covered_share else 1.0
        self.sums = LossSums(*torch.zeros(3, device=labels_bt.device))
        self._weights = weights
        self._labels_n1 = labels_bt.flatten().clamp(min=0).unsqueeze(1)
        self._indices_nk = F.pad(targets.indices_btk, (0, 0, padding, 0)).flatten(0, 1)
        self._logits_nk = F.pad(targets.logits_btk, (0, 0, padding, 0)).flatten(0, 1)
        self._logsumexp_n = F.pad(targets.logsumexp_bt, (padding, 0)).flatten()

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        labels_n1, indices_nk = self._labels_n1[part], self._indices_nk[part]
        ce_weight, temperature = self._weights.cross_entropy, self._weights.temperature
        logprobs_nv = logits_nv.log_softmax(dim=1, dtype=sum_type(logits_nv))
        ce_n = -logprobs_nv.gather(1, labels_n1).squeeze(1)

        is_plain = temperature == 1
        soft_nv = logprobs_nv if is_plain else (logprobs_nv / temperature).log_softmax(dim=1)
        log_p_nk = soft_nv.gather(1, indices_nk)
        rest_nv = soft_nv.exp_().scatter_(1, indices_nk, 0.0)
        p_rest_n, p_nk = rest_nv.sum(dim=1), log_p_nk.exp()
        q_nk, q_rest_n = self._teacher(part, vocab_size=logits_nv.shape[1])
        divergence_n = temperature**2 * _divergence(q_nk, q_rest_n, log_p_nk, p_rest_n)

        share_n = self._accumulate(part, ce_n, divergence_n, p_nk)
        losses_n = ce_weight * ce_n + share_n * divergence_n
        if not wants_gradient:
            return losses_n, None
        pull_n1 = (temperature * share_n).unsqueeze(1)
        excess_n1 = 1 - (q_rest_n / p_rest_n.clamp(min=_MIN_PROBABILITY)).unsqueeze(1)
        rest_n1, top_nk = pull_n1 * excess_n1, pull_n1 * (p_nk - q_nk)
        if is_plain:
            rest_n1, top_nk = rest_n1 + ce_weight, top_nk + ce_weight * p_nk
        grad_nv = rest_nv.mul_(rest_n1).scatter_(1, indices_nk, top_nk)
        if not is_plain:
            grad_nv.add_(logprobs_nv.exp_(), alpha=ce_weight)
        one_hot_n1 = grad_nv.new_full(labels_n1.shape, -ce_weight)
        return losses_n, grad_nv.scatter_add_(1, labels_n1, one_hot_n1)

    def _accumulate(self, part: slice, ce_n: Tensor, divergence_n: Tensor, p_nk: Tensor) -> Tensor:
        """Add to `sums`, and return each position's KL weight relative to its share of the mean."""
        share_n = self._even_shares_n[part].to(ce_n)
        covered_n = self.covered_shares_n[part].to(ce_n)
        self.sums.cross_entropy += ce_n @ share_n
        self.sums.divergence += divergence_n @ covered_n
        self.sums.student_top_mass += p_nk.sum(dim=1) @ covered_n
        weight = self._weights.distillation * self._emphasis
        return weight * covered_n / share_n.clamp(min=_MIN_PROBABILITY)

    def _teacher(self, part: slice, vocab_size: int) -> tuple[Tensor, Tensor]:
        """Return the teacher's top-k probabilities and its tail mass, normalized to sum to 1."""
        q_nk = (self._logits_nk[part] - self._logsumexp_n[part].unsqueeze(1)).exp()
        mass_n = q_nk.sum(dim=1)
        rest_n = (1 - mass_n).clamp(min=0)
        if q_nk.shape[1] == vocab_size:
            rest_n = torch.zeros_like(rest_n)  # no tail: the remainder is rounding error
        whole_n = mass_n + rest_n
        return q_nk / whole_n.unsqueeze(1), rest_n / whole_n


class OnPolicyLoss(DistilledLoss):
    """The reverse KL(student || teacher) alone, for on-policy rollouts."""

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        labels_n1, indices_nk = self._labels_n1[part], self._indices_nk[part]
        top_logprobs_nk = self._logits_nk[part] - self._logsumexp_n[part].unsqueeze(1)
        logits_nv = logits_nv.detach().float().requires_grad_(wants_gradient)
        with torch.set_grad_enabled(wants_gradient):
            logprobs_nv = logits_nv.log_softmax(dim=1)
            losses_n = reverse_divergence(logprobs_nv, indices_nk, top_logprobs_nk)
        detached_n, detached_nv = losses_n.detach(), logprobs_nv.detach()
        ce_n = -detached_nv.gather(1, labels_n1).squeeze(1)
        self._accumulate(part, ce_n, detached_n, detached_nv.gather(1, indices_nk).exp())
        if not wants_gradient:
            return detached_n, None
        return detached_n, torch.autograd.grad(losses_n, logits_nv, torch.ones_like(losses_n))[0]


def _divergence(q_nk: Tensor, q_rest_n: Tensor, log_p_nk: Tensor, p_rest_n: Tensor) -> Tensor:
    """Compute KL(q || p) at every position; xlogy maps a probability of zero to zero."""
    log_p_rest_n = p_rest_n.clamp(min=_MIN_PROBABILITY).log()
    top_n = (torch.xlogy(q_nk, q_nk) - q_nk * log_p_nk).sum(dim=1)
    rest_n = torch.xlogy(q_rest_n, q_rest_n) - q_rest_n * log_p_rest_n
    return (top_n + rest_n).clamp(min=0)  # negative only through rounding
