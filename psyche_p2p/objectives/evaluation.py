"""Held-out evaluation at every tier.

Shape suffixes: b sample, t token.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import Tier
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.objectives.cross_entropy import CrossEntropy
from psyche_p2p.objectives.gradients import add_terms
from psyche_p2p.objectives.objective import Batch, Objective, Policy


@dataclass(frozen=True, slots=True)
class TierLoss:
    """Mean loss of a tier, in nats per token, over `token_count` predicted tokens.

    For DPO the unit is a pair.
    """

    tier: Tier
    loss: float
    token_count: int
    metrics: dict[str, float] = field(default_factory=dict)

    @property
    def perplexity(self) -> float:
        return math.exp(self.loss) if self.loss < 700 else math.inf  # exp overflows at 710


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
    objective = (objective or CrossEntropy()).for_evaluation()
    parts: dict[Tier, list[dict[str, Tensor]]] = {tier: [] for tier in tiers or held_tiers(model)}
    total = 0
    for tokens_bt in batches:
        batch = Batch(objective, tokens_bt).weighed()
        count = max(1, batch.count())
        total += count
        for tier, found in parts.items():
            with torch.no_grad(), precision.autocast(tokens_bt.device):
                terms = objective.compute(Policy(model, model.view_at(tier)), batch)
            found.append({name: term.cpu().double() * count for name, term in terms.items()})
    if total == 0:
        raise ModelError("there is nothing to evaluate on", "hold out more of the data")
    results = []
    for tier, found in parts.items():
        loss, metrics = objective.report({k: v / total for k, v in add_terms(found).items()})
        results.append(TierLoss(tier, loss, total, metrics))
    return results
