"""A teacher that is a transformers model in this process."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from psyche_p2p.annotators.teachers import Logprobs, Reply
from psyche_p2p.common.errors import ModelError
from psyche_p2p.model.spec.memory import POSITIONS_AT_ONCE

_TOKENS_AT_ONCE = 4096
"""Enough to saturate a GPU. Their activations take the room that the student's have just left."""
_PROBE_LOGIT = 100.0  # beyond any soft cap in use
_PROBE_TOLERANCE = 0.01  # relative; expert kernels on GPUs are not deterministic


@torch.no_grad()
def require_plain_logits(model: Any, remedy: str) -> None:
    """Raise ModelError unless a model's logits are exactly lm_head(last hidden state).

    Scores and losses apply the head themselves, in chunks, and so skip any scaling or soft-capping
    around it (Granite, Cohere, Gemma 2). One forward pass checks what enters the head, and that
    large logits planted in its output come back unchanged. The model must be in eval mode.
    """
    tokens_bt = torch.tensor([[0, 1]], device=model.device)
    calls: list[tuple[torch.Tensor, torch.Tensor]] = []
    hidden_btd = model.base_model(input_ids=tokens_bt, use_cache=False).last_hidden_state

    def plant(_head: Any, inputs: tuple[torch.Tensor], logits_btv: torch.Tensor) -> torch.Tensor:
        probe_v = torch.linspace(-_PROBE_LOGIT, _PROBE_LOGIT, logits_btv.shape[-1])
        calls.append((inputs[0], probe_v.to(logits_btv).expand_as(logits_btv)))
        return calls[-1][1].clone()

    def is_close(actual: torch.Tensor, expected: torch.Tensor) -> bool:
        error = (actual.float() - expected.float()).norm()
        return bool(error <= _PROBE_TOLERANCE * expected.float().norm())

    with model.get_output_embeddings().register_forward_hook(plant):
        logits_btv = model(input_ids=tokens_bt, use_cache=False).logits
    if not any(is_close(fed, hidden_btd) and is_close(logits_btv, probe) for fed, probe in calls):
        cause = f"{type(model).__name__} scales or soft-caps its logits, which is not supported"
        raise ModelError(cause, remedy)


class ModelTeacher:
    """A local transformers causal LM, which must pass `require_plain_logits`."""

    def __init__(self, model: Any) -> None:
        self._model = model.eval()

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        """Score the replies in micro-batches of a bounded number of tokens."""
        at_once = max(1, _TOKENS_AT_ONCE // max(len(reply.tokens) for reply in replies))
        parts = (replies[at : at + at_once] for at in range(0, len(replies), at_once))
        return [logprobs for part in parts for logprobs in self._score_batch(part, top)]

    @torch.no_grad()
    def _score_batch(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        rows = [torch.from_numpy(reply.tokens) for reply in replies]
        tokens_bt = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True).to(self._model.device)
        out = self._model.base_model(input_ids=tokens_bt, use_cache=False)
        # A token is predicted by the hidden state before it.
        return [
            self._score_reply(hidden_td[reply.start - 1 : len(reply.tokens) - 1], reply, top)
            for hidden_td, reply in zip(out.last_hidden_state, replies, strict=True)
        ]

    def _score_reply(self, hidden_td: torch.Tensor, reply: Reply, top: int) -> Logprobs:
        labels_t1 = torch.from_numpy(reply.tokens[reply.start :, None]).to(hidden_td.device)
        parts = []
        for part in range(0, len(hidden_td), POSITIONS_AT_ONCE):
            positions = slice(part, part + POSITIONS_AT_ONCE)
            logits_tv = self._model.get_output_embeddings()(hidden_td[positions])
            log_p_tv = logits_tv.float().log_softmax(dim=1)
            best = log_p_tv.topk(top, dim=1)
            parts.append(
                (log_p_tv.gather(1, labels_t1[positions])[:, 0], best.indices, best.values)
            )
        logs, ids, values = (torch.cat(part).cpu().numpy() for part in zip(*parts, strict=True))
        return Logprobs(logs, ids, values)
