"""A teacher that is a transformers model in this process."""

from collections.abc import Sequence
from typing import Any

import torch

from psyche_p2p.annotators.teachers import Logprobs, Reply
from psyche_p2p.model.hf.build import find_decoder
from psyche_p2p.model.hf.probes import probe_head
from psyche_p2p.model.nn.loss import Finish
from psyche_p2p.model.spec.memory import POSITIONS_AT_ONCE

_TOKENS_AT_ONCE = 4096
"""Enough to saturate a GPU. Their activations take the room that the student's have just left."""


class ModelTeacher:
    """A local transformers causal LM. Raises ModelError if it fails `probe_head`."""

    def __init__(self, model: Any) -> None:
        self._model = model.eval()
        self._decoder = find_decoder(model)
        head = probe_head(model)
        self._finish = Finish(None, head.scale, head.softcap or 0.0)  # the head adds its own bias

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        """Score the replies in micro-batches of a bounded number of tokens."""
        at_once = max(1, _TOKENS_AT_ONCE // max(len(reply.tokens) for reply in replies))
        parts = (replies[at : at + at_once] for at in range(0, len(replies), at_once))
        return [logprobs for part in parts for logprobs in self._score_batch(part, top)]

    @torch.no_grad()
    def _score_batch(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        rows = [torch.from_numpy(reply.tokens) for reply in replies]
        tokens_bt = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True).to(self._model.device)
        out = self._decoder(input_ids=tokens_bt, use_cache=False)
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
            log_p_tv = self._finish.apply(logits_tv.float()).log_softmax(dim=1)
            best = log_p_tv.topk(top, dim=1)
            parts.append(
                (log_p_tv.gather(1, labels_t1[positions])[:, 0], best.indices, best.values)
            )
        logs, ids, values = (torch.cat(part).cpu().numpy() for part in zip(*parts, strict=True))
        return Logprobs(logs, ids, values)
