"""Held-out evaluation at every tier.

Shape suffixes: b sample, t token.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import Tier
from psyche_p2p.model.nn.lora import LoRALinear
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.objectives.cross_entropy import CrossEntropy
from psyche_p2p.objectives.gradients import add_terms
from psyche_p2p.objectives.objective import SHARE, Batch, Objective, Policy


@dataclass(frozen=True, slots=True)
class TierLoss:
    """Mean loss of a tier, in nats per token, over `token_count` predicted tokens.

    For DPO the unit is a pair.
    """

    tier: Tier
    loss: float
    token_count: int
    metrics: dict[str, float] = field(default_factory=dict)
    shares: dict[str, float] = field(default_factory=dict)
    """The fraction of the tokens that each metric is a mean over; 1 if it is not listed."""

    @property
    def perplexity(self) -> float:
        return math.exp(self.loss) if self.loss < 700 else math.inf  # exp overflows at 710


def average_metrics(results: Sequence[TierLoss]) -> dict[str, float]:
    """Return the mean of each metric over all the tokens that it covers in these results."""
    sums = defaultdict[str, float](float)
    counts = defaultdict[str, float](float)
    for result in results:
        for key, mean in result.metrics.items():
            count = result.token_count * result.shares.get(key, 1.0)
            sums[key] += mean * count
            counts[key] += count
    return {key: sums[key] / counts[key] for key in sums}


def held_tiers(model: Transformer) -> list[Tier]:
    """Return the tiers that a model can run: its own, and the higher (smaller) ones."""
    return [Tier(tier) for tier in range(model.held_tier, model.config.max_tier + 1)]


def evaluate(
    model: Transformer,
    batches: Iterable[Tensor],
    precision: Precision = Precision.FLOAT32,
    tiers: Sequence[Tier] = (),
    objective: Objective | None = None,
) -> list[TierLoss]:
    """Return the loss at these tiers or at all, in one pass over batches of shape [b, t + 1]."""
    policies = {tier: Policy(model, model.view_at(tier)) for tier in tiers or held_tiers(model)}
    return _evaluate(policies, batches, precision, objective or CrossEntropy())


def evaluate_each(
    model: Transformer,
    samples_bt: Tensor,
    precision: Precision,
    tiers: Sequence[Tier],
    objective: Objective,
) -> list[list[TierLoss]]:
    """Return each sample's own loss at each tier, from passes over all of them together.

    A pass for each sample would read an offloaded model once for each.
    """
    passes = {
        tier: _SharedPass(model, model.view_at(tier), samples_bt=samples_bt)
        for tier in tiers or held_tiers(model)
    }
    results = []
    for row in range(len(samples_bt)):
        policies = {tier: replace(shared, row=row) for tier, shared in passes.items()}
        results.append(_evaluate(policies, [samples_bt[row : row + 1]], precision, objective))
    return results


@dataclass(frozen=True, slots=True, kw_only=True)
class _SharedPass(Policy):
    """The policy for one row of `samples_bt`, which takes it from a pass over all rows."""

    samples_bt: Tensor
    row: int = 0
    hidden_btd: dict[bool, Tensor] = field(default_factory=dict)
    """The hidden states with the adapters active and without. All rows share this dictionary."""

    def _run(self, tokens_bt: Tensor) -> tuple[Tensor, Tensor]:
        adapters = (layer for layer in self.model.modules() if isinstance(layer, LoRALinear))
        is_adapted = any(layer.is_active for layer in adapters)
        if is_adapted not in self.hidden_btd:
            inputs_bt, _ = split_tokens(self.samples_bt)
            self.hidden_btd[is_adapted] = self.model.hidden(inputs_bt, self.view)
        return self.hidden_btd[is_adapted][self.row], split_tokens(tokens_bt)[1].flatten()


def _evaluate(
    policies: Mapping[Tier, Policy],
    batches: Iterable[Tensor],
    precision: Precision,
    objective: Objective,
) -> list[TierLoss]:
    objective = objective.for_evaluation()
    parts: dict[Tier, list[dict[str, Tensor]]] = {tier: [] for tier in policies}
    total = 0
    for tokens_bt in batches:
        batch = Batch(objective, tokens_bt).weighed()
        count = max(1, batch.count())
        total += count
        for tier, found in parts.items():
            with torch.no_grad(), precision.autocast(tokens_bt.device):
                terms = objective.compute(policies[tier], batch)
            found.append({name: term.cpu().double() * count for name, term in terms.items()})
    if total == 0:
        raise ModelError("there is nothing to evaluate on", "hold out more of the data")
    results = []
    for tier, found in parts.items():
        loss, metrics = objective.report({k: v / total for k, v in add_terms(found).items()})
        results.append(TierLoss(tier, loss, total, *_divide_by_shares(metrics)))
    return results


def _divide_by_shares(metrics: Mapping[str, float]) -> tuple[dict[str, float], dict[str, float]]:
    """Return the metrics as means over their own tokens, and their shares; see `SHARE`."""
    means = {}
    shares = {}
    for key, value in metrics.items():
        share = metrics.get(SHARE + key, 1.0)
        if share and not key.startswith(SHARE):
            means[key] = value / share
            shares[key] = share
    return means, shares
