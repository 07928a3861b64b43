"""The loss of distillation between tiers: its weights, its gradient and its statistics.

The loss is CE + w * KL(q || p), with teacher q and student p (G. Hinton et al., arXiv 1503.02531).
The KL is taken over the teacher's top-k tokens and one tail bucket. Its gradient in the student's
logits is p - q', where q' equals q on the top-k tokens and spreads the tail in proportion to p. So
one softmax serves both terms. The tail's mass is summed over its tokens, never computed as
1 - sum(top-k).

Shape suffixes: b sample, t position, n both, k top-k token, v vocabulary.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass

import torch
from torch import Tensor

from psyche_p2p.annotators.targets import TeacherTargets
from psyche_p2p.config import DistillationConfig
from psyche_p2p.coordinator.state.schedule import compute_distillation_beta
from psyche_p2p.model.nn.loss import split_tokens, sum_type
from psyche_p2p.objectives.cross_entropy import WEIGHTS, CrossEntropy, weigh_evenly
from psyche_p2p.objectives.objective import LOSS, Batch, Columns, Policy, Terms

EVEN = "even"
"""The name of the batch column that gives all predicted positions equal weight. The statistics use
it even where the loss weighs reasoning and answer differently.
"""
_MIN_PROBABILITY = 1e-30  # keeps the logarithm finite where float32 underflows
_TARGETS = ("indices", "logits", "logsumexp")


@dataclass(frozen=True, slots=True)
class DistillationPlan:
    """The weight of one batch's KL: the scheduled beta, adjusted by the teacher's top-k mass."""

    beta_requested: float
    beta: float
    kd_scale: float
    q_topk_mass: float


@dataclass(frozen=True, slots=True)
class DistillationStats:
    """The loss terms of a student's batch, each a mean over its positions."""

    ce: float
    """Cross-entropy."""
    kd_raw: float
    """The KL divergence from the teacher."""
    kd_scale: float
    """The factor that compensates for a low top-k mass of the teacher."""
    kd: float
    """`kd_raw * kd_scale`."""
    beta_requested: float
    """The scheduled weight of the distillation loss."""
    beta: float
    """The applied weight: 0 if the teacher's top-k mass was too low."""
    q_topk_mass: float
    """The teacher's probability of its top-k tokens."""
    p_topk_mass: float
    """The student's probability of the teacher's top-k tokens."""

    def as_metrics(self) -> dict[str, float]:
        terms = {f"distillation/term={name}": value for name, value in asdict(self).items()}
        return {"teacher_divergence": self.kd_raw, **terms}


def plan_distillation(
    config: DistillationConfig, beta_requested: float, mass: float
) -> DistillationPlan:
    """Compute a batch's loss weights from the teacher's top-k probability mass.

    Beta is set to 0 if the mass is below `min_teacher_topk_mass`, whatever the schedule asks for.
    """
    beta = beta_requested if mass >= config.min_teacher_topk_mass else 0.0
    scale = 1 / min(max(mass, config.kd_q_topk_mass_floor), 1.0)
    return DistillationPlan(beta_requested, beta, scale, mass)


def plan_round(config: DistillationConfig, round_index: int, mass: float) -> DistillationPlan:
    """Compute a batch's loss weights by the run's schedule."""
    return plan_distillation(config, compute_distillation_beta(config, round_index), mass)


@dataclass(frozen=True, kw_only=True)
class Distillation(CrossEntropy):
    """The objective of a batch that a teacher has annotated; see `with_targets`."""

    plan: DistillationPlan

    def weigh(self, batch: Batch) -> Columns:
        return {EVEN: weigh_evenly(batch.tokens_bt[:, 1:] >= 0), **super().weigh(batch)}

    def compute(self, policy: Policy, batch: Batch) -> Terms:
        labels_bt = split_tokens(batch.tokens_bt)[1]
        kd_weight = self.plan.beta * self.plan.kd_scale
        loss = DistilledLoss(labels_bt, get_targets(batch), kd_weight, batch.columns)
        value = policy.reduce(batch.tokens_bt, loss)
        sums = loss.sums  # filled by that call
        return {
            LOSS: value,
            "ce": sums.cross_entropy,
            "kd_raw": sums.divergence,
            "p_topk_mass": sums.student_top_mass,
        }

    def report(self, means: Mapping[str, float]) -> tuple[float, dict[str, float]]:
        """Show the cross-entropy alone, which other trainers' losses can be compared with."""
        stats = self.summarize(means)
        return stats.ce, stats.as_metrics()

    def summarize(self, means: Mapping[str, float]) -> DistillationStats:
        return DistillationStats(
            ce=means["ce"],
            kd_raw=means["kd_raw"],
            kd_scale=self.plan.kd_scale,
            kd=means["kd_raw"] * self.plan.kd_scale,
            beta_requested=self.plan.beta_requested,
            beta=self.plan.beta,
            q_topk_mass=self.plan.q_topk_mass,
            p_topk_mass=means["p_topk_mass"],
        )


def with_targets(batch: Batch, plan: DistillationPlan, targets: TeacherTargets) -> Batch:
    """Annotate a batch of cross-entropy with a teacher's targets."""
    plain = batch.objective
    assert isinstance(plain, CrossEntropy), "no other objective may have a teacher"
    objective = Distillation(plain.answer_token_id, plain.answer_weight, plan=plan)
    parts = targets.indices_btk, targets.logits_btk, targets.logsumexp_bt
    return Batch(objective, batch.tokens_bt, dict(zip(_TARGETS, parts, strict=True)))


def get_targets(batch: Batch) -> TeacherTargets:
    return TeacherTargets(*(batch.columns[name] for name in _TARGETS))


@dataclass(slots=True)
class LossSums:
    """Statistics accumulated by a loss, each a mean over its positions."""

    cross_entropy: Tensor
    divergence: Tensor
    student_top_mass: Tensor


class DistilledLoss:
    """A single-use `LogitsLoss` of cross-entropy and forward KL, which fills `sums` as it runs."""

    def __init__(
        self, labels_bt: Tensor, targets: TeacherTargets, kd_weight: float, shares: Columns
    ) -> None:
        """`shares` are the columns of `Distillation.weigh`."""
        self.shares_n = shares[WEIGHTS].flatten()
        self._even_shares_n = shares[EVEN].flatten()
        self.sums = LossSums(*torch.zeros(3, device=labels_bt.device))
        self._kd_weight = kd_weight
        # A masked label has no share in the loss, so any valid id can stand for it.
        self._labels_n1 = labels_bt.flatten().clamp(min=0).unsqueeze(1)
        self._indices_nk = targets.indices_btk.flatten(0, 1)
        self._logits_nk = targets.logits_btk.flatten(0, 1)
        self._logsumexp_n = targets.logsumexp_bt.flatten()

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        labels_n1 = self._labels_n1[part]
        indices_nk = self._indices_nk[part]
        logprobs_nv = logits_nv.log_softmax(dim=1, dtype=sum_type(logits_nv))
        ce_n = -logprobs_nv.gather(1, labels_n1).squeeze(1)
        log_p_nk = logprobs_nv.gather(1, indices_nk)
        # One buffer of the logits' size becomes the tail's probabilities, and then the gradient.
        rest_nv = logprobs_nv.exp_().scatter_(1, indices_nk, 0.0)
        p_rest_n = rest_nv.sum(dim=1)
        p_nk = log_p_nk.exp()
        q_nk, q_rest_n = self._teacher(part, vocab_size=logits_nv.shape[1])
        divergence_n = _divergence(q_nk, q_rest_n, log_p_nk, p_rest_n)

        self._accumulate(part, ce_n, divergence_n, p_nk)
        weight = self._kd_weight
        losses_n = ce_n + weight * divergence_n
        if not wants_gradient:
            return losses_n, None
        # The gradient is p - onehot(label) + weight * (p - q'). In the tail, p - q' = p * excess.
        excess_n1 = 1 - (q_rest_n / p_rest_n.clamp(min=_MIN_PROBABILITY)).unsqueeze(1)
        grad_nv = rest_nv.mul_(1 + weight * excess_n1)
        grad_nv.scatter_(1, indices_nk, p_nk + weight * (p_nk - q_nk))
        return losses_n, grad_nv.scatter_add_(1, labels_n1, grad_nv.new_full(labels_n1.shape, -1.0))

    def _accumulate(self, part: slice, ce_n: Tensor, divergence_n: Tensor, p_nk: Tensor) -> None:
        share_n = self._even_shares_n[part].to(ce_n)
        self.sums.cross_entropy += ce_n @ share_n
        self.sums.divergence += divergence_n @ share_n
        self.sums.student_top_mass += p_nk.sum(dim=1) @ share_n

    def _teacher(self, part: slice, vocab_size: int) -> tuple[Tensor, Tensor]:
        """Return the teacher's top-k probabilities and its tail mass, normalized to sum to 1."""
        q_nk = (self._logits_nk[part] - self._logsumexp_n[part].unsqueeze(1)).exp()
        mass_n = q_nk.sum(dim=1)
        rest_n = (1 - mass_n).clamp(min=0)
        if q_nk.shape[1] == vocab_size:
            rest_n = torch.zeros_like(rest_n)  # no tail: the remainder is rounding error
        whole_n = mass_n + rest_n
        return q_nk / whole_n.unsqueeze(1), rest_n / whole_n


def _divergence(q_nk: Tensor, q_rest_n: Tensor, log_p_nk: Tensor, p_rest_n: Tensor) -> Tensor:
    """Compute KL(q || p) at every position; xlogy maps a probability of zero to zero."""
    log_p_rest_n = p_rest_n.clamp(min=_MIN_PROBABILITY).log()
    top_n = (torch.xlogy(q_nk, q_nk) - q_nk * log_p_nk).sum(dim=1)
    rest_n = torch.xlogy(q_rest_n, q_rest_n) - q_rest_n * log_p_rest_n
    return (top_n + rest_n).clamp(min=0)  # negative only through rounding
