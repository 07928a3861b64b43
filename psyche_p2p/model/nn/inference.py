"""Held-out evaluation at every tier.

Shape suffixes: b sample, t token.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from psyche_p2p.errors import ModelError
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.custom import CustomModel
from psyche_p2p.model.nn.gradients import Precision, compute_loss
from psyche_p2p.model.nn.loss import count_predicted
from psyche_p2p.model.nn.transformer import Transformer


@dataclass(frozen=True, slots=True)
class TierLoss:
    """Mean loss of a tier, in nats per token, over `token_count` predicted tokens."""

    tier: Tier
    loss: float
    token_count: int

    @property
    def perplexity(self) -> float:
        return math.exp(self.loss) if self.loss < 700 else math.inf


def held_tiers(model: Transformer) -> list[Tier]:
    """Return the tiers that a model can run: its own and all smaller ones."""
    return [Tier(tier) for tier in range(model.held_tier, model.config.max_tier + 1)]


def evaluate(
    model: Transformer,
    batches: Iterable[Tensor],
    precision: Precision = Precision.FLOAT32,
    tiers: Sequence[Tier] = (),
) -> list[TierLoss]:
    """Return the loss at these tiers or at all, in one pass over batches of shape [b, t + 1]."""
    tiers = tiers or held_tiers(model)
    sums, count = dict.fromkeys(tiers, 0.0), 0
    with torch.no_grad(), _without_dropout(model):
        for tokens_bt in batches:
            predicted = count_predicted(tokens_bt)
            for tier in tiers:
                with precision.autocast(tokens_bt.device):
                    loss = compute_loss(model, tokens_bt, model.view_at(tier))
                sums[tier] += loss.item() * predicted
            count += predicted
    if count == 0:
        raise ModelError("there is nothing to evaluate on", "hold out more of the data")
    return [TierLoss(tier, sums[tier] / count, count) for tier in tiers]


@contextmanager
def _without_dropout(model: Transformer) -> Iterator[None]:
    """Put a custom model in eval mode; the built-in models have no dropout."""
    if not isinstance(model, CustomModel):
        yield
        return
    model.module.eval()
    try:
        yield
    finally:
        model.module.train()
