"""Batched generation of a student's rollouts with a KV cache."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from inspect import signature
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from psyche_p2p.annotators.teachers import Reply
from psyche_p2p.data.prepare.encoders import Ids

_NO_POSITION_LIMIT = 1 << 30
Sampler = Callable[[Tensor, int], Tensor]
"""A sampler: maps logprobs [b, v] and the step to each rollout's next token [b, 1]."""


class Rollout(NamedTuple):
    """A sampled reply with the student's logprob of each of its tokens."""

    reply: Reply
    logprobs_t: npt.NDArray[np.float32]

    @property
    def tokens(self) -> Ids:
        """The generated tokens, without the prompt."""
        return self.reply.tokens[self.reply.start :]


@torch.no_grad()
def generate_rollouts(
    student: Any,
    prompts: Sequence[Ids],
    stop: int,
    max_new_tokens: int,
    choose: Sampler | None = None,
) -> list[Rollout]:
    """Generate a rollout for each prompt, until `stop`; greedily unless `choose` is given.

    No top-k or temperature is applied: on-policy gradients are only right for samples of the
    student's own distribution.
    """
    feed_bt, mask_bt = _pad_left(prompts, student.device)
    positions_bt = (mask_bt.cumsum(1) - 1).clamp(min=0)
    last_position = getattr(student.config, "max_position_embeddings", _NO_POSITION_LIMIT) - 1
    is_done_b = torch.zeros(len(prompts), dtype=torch.bool, device=student.device)
    drawn: list[Tensor] = []
    logprobs: list[Tensor] = []
    cache_name, cache = _cache_argument(student), None
    while len(drawn) < max_new_tokens and not is_done_b.all():
        out = student(
            input_ids=feed_bt,
            attention_mask=mask_bt,
            position_ids=positions_bt,
            use_cache=True,
            logits_to_keep=1,
            **{cache_name: cache},
        )
        cache = getattr(out, cache_name)
        log_p_bv = out.logits[:, -1].float().log_softmax(dim=1)
        greedy_bt = log_p_bv.argmax(dim=1, keepdim=True)
        feed_bt = greedy_bt if choose is None else choose(log_p_bv, len(drawn))
        drawn.append(feed_bt.masked_fill(is_done_b[:, None], stop))
        logprobs.append(log_p_bv.gather(1, feed_bt))
        is_done_b |= feed_bt[:, 0] == stop
        mask_bt = torch.cat([mask_bt, torch.ones_like(feed_bt)], dim=1)
        positions_bt = (positions_bt[:, -1:] + 1).clamp(
            max=last_position
        )  # some have longer prompts
    tokens_bt, logprobs_bt = (torch.cat(parts, dim=1).cpu().numpy() for parts in (drawn, logprobs))
    return [
        _join(prompt, tokens_t, logprobs_t, stop)
        for prompt, tokens_t, logprobs_t in zip(prompts, tokens_bt, logprobs_bt, strict=True)
    ]


def _cache_argument(student: Any) -> str:
    """Return the name of the student's KV cache argument, which differs in `transformers`."""
    return "cache" if "cache" in signature(student.forward).parameters else "past_key_values"


def _pad_left(prompts: Sequence[Ids], device: torch.device) -> tuple[Tensor, Tensor]:
    """Left-pad the prompts; return the tokens and the attention mask."""
    width = max(map(len, prompts))
    tokens_bt = np.zeros((len(prompts), width), np.int64)
    mask_bt = np.zeros_like(tokens_bt)
    for tokens_t, mask_t, prompt in zip(tokens_bt, mask_bt, prompts, strict=True):
        tokens_t[width - len(prompt) :] = prompt
        mask_t[width - len(prompt) :] = 1
    return torch.from_numpy(tokens_bt).to(device), torch.from_numpy(mask_bt).to(device)


def multinomial_sampler(generator: torch.Generator) -> Sampler:
    """Return a sampler of the student's unmodified distribution."""
    return lambda log_p_bv, _: torch.multinomial(log_p_bv.exp(), 1, generator=generator)


def _join(prompt: Ids, tokens_t: Ids, logprobs_t: npt.NDArray[np.float32], stop: int) -> Rollout:
    stops = np.flatnonzero(tokens_t == stop)
    size = int(stops[0]) + 1 if len(stops) else len(tokens_t)
    return Rollout(Reply(np.concatenate((prompt, tokens_t[:size])), len(prompt)), logprobs_t[:size])
