"""Inference: held-out evaluation at every tier, and text generation.

Shape suffixes: b sample, t token, d hidden, v vocabulary.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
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
    on_batch: Callable[[], object] = lambda: None,
) -> list[TierLoss]:
    """Return the loss at every tier, in one pass over batches of shape [b, t + 1]."""
    tiers = held_tiers(model)
    sums, count = dict.fromkeys(tiers, 0.0), 0
    with torch.no_grad(), _without_dropout(model):
        for tokens_bt in batches:
            predicted = count_predicted(tokens_bt)
            for tier in tiers:
                with precision.autocast(tokens_bt.device):
                    loss = compute_loss(model, tokens_bt, model.view_at(tier))
                sums[tier] += loss.item() * predicted
            count += predicted
            on_batch()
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


@dataclass(frozen=True, slots=True)
class Sampling:
    """Sampling settings. Temperature 0 is greedy decoding; top_k 0 and top_p 1 are off.

    Top-p is nucleus sampling (arXiv 1904.09751).
    """

    temperature: float = 0.8
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0

    def __post_init__(self) -> None:
        if not (0 <= self.temperature <= 100 and self.top_k >= 0 and 0 < self.top_p <= 1):
            raise ModelError(
                f"cannot sample with temperature {self.temperature}, top-k {self.top_k}, "
                f"top-p {self.top_p}",
                "use a temperature from 0 to 100, top-k from 0, top-p above 0 and at most 1",
            )


def generate(model: Transformer, prompt: Sequence[int], sampling: Sampling) -> Iterator[int]:
    """Yield sampled tokens indefinitely; the context is the last `max_seq_len` tokens."""
    require_tokens(model, prompt)
    generator = torch.Generator().manual_seed(sampling.seed)
    tokens = list(prompt)
    while True:
        context_bt = torch.tensor([tokens[-model.config.max_seq_len :]])
        with torch.no_grad():
            hidden_btd = model.hidden(context_bt)
            logits_v = hidden_btd[0, -1] @ model.output_weight.T
        tokens.append(choose_token(logits_v, sampling, generator))
        yield tokens[-1]


def require_tokens(model: Transformer, prompt: Sequence[int]) -> None:
    """Raise a ModelError if the prompt is empty or has a token outside the vocabulary."""
    if not prompt:
        raise ModelError("the prompt is empty", "give at least one token to continue")
    for token in prompt:
        if not 0 <= token < model.config.vocab_size:
            raise ModelError(
                f"token {token} is not below this model's vocabulary of {model.config.vocab_size}",
                "use a prompt that fits the model's tokens",
            )


def choose_token(logits_v: Tensor, sampling: Sampling, generator: torch.Generator) -> int:
    """Sample one token from logits, after temperature, top-k and top-p."""
    if sampling.temperature == 0:
        return int(logits_v.argmax())
    kept_v = keep_top_p(keep_top_k(logits_v / sampling.temperature, sampling.top_k), sampling.top_p)
    return int(torch.multinomial(kept_v.softmax(dim=0), 1, generator=generator))


def keep_top_k(logits_v: Tensor, top_k: int) -> Tensor:
    """Mask all but the k largest logits with -inf; ties with the k-th are kept."""
    if top_k == 0 or top_k >= len(logits_v):
        return logits_v
    smallest = logits_v.topk(top_k).values[-1]
    return logits_v.masked_fill(logits_v < smallest, -torch.inf)


def keep_top_p(logits_v: Tensor, top_p: float) -> Tensor:
    """Mask all but the smallest set of top logits whose probability reaches `top_p`."""
    if top_p >= 1:
        return logits_v
    sorted_v, order_v = logits_v.sort(descending=True)
    before_v = sorted_v.softmax(dim=0).cumsum(dim=0).roll(1)
    before_v[0] = 0.0
    return logits_v.masked_fill((before_v >= top_p)[order_v.argsort()], -torch.inf)
