"""A student's own answers: drawn as likely as it finds them, with a cache of what it has read."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from inspect import signature
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.distill.teachers import Reply

_MANY = 1 << 30
Choose = Callable[[Tensor, int], Tensor]
"""The next token of each reply, given log-probabilities [b, v] and how many tokens it has."""


class Drawn(NamedTuple):
    """A reply that was drawn, and how likely the student found each of its tokens."""

    reply: Reply
    logs_t: npt.NDArray[np.float32]

    @property
    def tokens(self) -> Ids:
        """The reply alone."""
        return self.reply.tokens[self.reply.start :]


@torch.no_grad()
def draw_replies(
    student: Any,
    prompts: Sequence[Ids],
    stop: int,
    longest: int,
    choose: Choose | None = None,
) -> list[Drawn]:
    """A reply to each prompt, until the token `stop`; the likeliest tokens unless they are chosen.

    Nothing bends the student's probabilities, as top-k or a temperature would: what it learns from
    these replies is only right for what it would say itself.
    """
    feed_bt, mask_bt = _pad_left(prompts, student.device)
    places_bt = (mask_bt.cumsum(1) - 1).clamp(min=0)
    last_place = getattr(student.config, "max_position_embeddings", _MANY) - 1
    is_done_b = torch.zeros(len(prompts), dtype=torch.bool, device=student.device)
    drawn: list[Tensor] = []
    logs: list[Tensor] = []
    cache_name, cache = _name_cache(student), None
    while len(drawn) < longest and not is_done_b.all():
        out = student(
            input_ids=feed_bt,
            attention_mask=mask_bt,
            position_ids=places_bt,
            use_cache=True,
            logits_to_keep=1,
            **{cache_name: cache},
        )
        cache = getattr(out, cache_name)
        log_p_bv = out.logits[:, -1].float().log_softmax(dim=1)
        likeliest_bt = log_p_bv.argmax(dim=1, keepdim=True)
        feed_bt = likeliest_bt if choose is None else choose(log_p_bv, len(drawn))
        drawn.append(feed_bt.masked_fill(is_done_b[:, None], stop))
        logs.append(log_p_bv.gather(1, feed_bt))
        is_done_b |= feed_bt[:, 0] == stop
        mask_bt = torch.cat([mask_bt, torch.ones_like(feed_bt)], dim=1)
        places_bt = (places_bt[:, -1:] + 1).clamp(max=last_place)  # some have longer prompts
    tokens_bt, logs_bt = (torch.cat(parts, dim=1).cpu().numpy() for parts in (drawn, logs))
    return [
        _join(prompt, tokens_t, logs_t, stop)
        for prompt, tokens_t, logs_t in zip(prompts, tokens_bt, logs_bt, strict=True)
    ]


def _name_cache(student: Any) -> str:
    """What a student calls its memory of earlier tokens: `transformers` has another name for it."""
    return "cache" if "cache" in signature(student.forward).parameters else "past_key_values"


def _pad_left(prompts: Sequence[Ids], device: torch.device) -> tuple[Tensor, Tensor]:
    """Tokens, and where there are any: all prompts end in the last column."""
    width = max(map(len, prompts))
    tokens_bt = np.zeros((len(prompts), width), np.int64)
    mask_bt = np.zeros_like(tokens_bt)
    for tokens_t, mask_t, prompt in zip(tokens_bt, mask_bt, prompts, strict=True):
        tokens_t[width - len(prompt) :] = prompt
        mask_t[width - len(prompt) :] = 1
    return torch.from_numpy(tokens_bt).to(device), torch.from_numpy(mask_bt).to(device)


def draw_by(generator: torch.Generator) -> Choose:
    """Tokens as likely as the student finds them."""
    return lambda log_p_bv, _: torch.multinomial(log_p_bv.exp(), 1, generator=generator)


def _join(prompt: Ids, tokens_t: Ids, logs_t: npt.NDArray[np.float32], stop: int) -> Drawn:
    stops = np.flatnonzero(tokens_t == stop)
    size = int(stops[0]) + 1 if len(stops) else len(tokens_t)
    return Drawn(Reply(np.concatenate((prompt, tokens_t[:size])), len(prompt)), logs_t[:size])
