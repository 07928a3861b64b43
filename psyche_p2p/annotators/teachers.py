"""Teachers that score tokens: a local transformers model, or a vLLM or SGLang server.

Requests carry token ids, never text, so that a server cannot retokenize the prompt. Responses are
validated token by token: a missing or invented score would silently corrupt training, so any
anomaly is an error, never a zero.
"""

from __future__ import annotations

import json
import math
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPException
from typing import Any, Literal, Protocol

import numpy as np
import numpy.typing as npt
import torch

from psyche_p2p.common.errors import ModelError, RemoteError, Unavailable
from psyche_p2p.common.log import get_logger

Ids = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float32]
Api = Literal["vllm", "sglang"]

_IMPOSSIBLE = -9999.0  # how vLLM writes minus infinity
_MAX_LOGPROB = 1e-3
"""The largest valid logprob: rounding may put a token of probability 1 slightly above 0."""
_TIMEOUT_S = 600.0
_PAUSES_S = (1.0, 4.0, 16.0, *[60.0] * 30)
"""The seconds to wait before each retry. A server takes minutes to load a large model, and a
scoring job that runs for days must survive that.
"""
_LONG_PAUSE_S = 60.0
"""A pause of at least this many seconds is announced by a warning."""
_REQUESTS_AT_ONCE = 8
_TOKENS_AT_ONCE = 16 << 10
_POSITIONS_AT_ONCE = 512
_PROBE_LOGIT = 100.0  # beyond any soft cap in use
_PROBE_TOLERANCE = 0.01  # relative; expert kernels on GPUs are not deterministic
_log = get_logger(__name__)
_SERVER_HINT = "the server must score the given token ids, at temperature 1, without top-k or top-p"


@dataclass(frozen=True, slots=True)
class Reply:
    """A token sequence to score from position `start` on."""

    tokens: Ids
    start: int


@dataclass(frozen=True, slots=True)
class Logprobs:
    """A teacher's logprobs of a reply's tokens, and its top-k at each position."""

    logprobs_t: Floats
    top_ids_tk: Ids
    top_logprobs_tk: Floats


class Teacher(Protocol):
    """A model that scores replies, in this process or behind a server."""

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        """Return the logprobs of each reply, with the `top` most likely tokens per position."""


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
        for part in range(0, len(hidden_td), _POSITIONS_AT_ONCE):
            positions = slice(part, part + _POSITIONS_AT_ONCE)
            logits_tv = self._model.get_output_embeddings()(hidden_td[positions])
            log_p_tv = logits_tv.float().log_softmax(dim=1)
            best = log_p_tv.topk(top, dim=1)
            parts.append(
                (log_p_tv.gather(1, labels_t1[positions])[:, 0], best.indices, best.values)
            )
        logs, ids, values = (torch.cat(part).cpu().numpy() for part in zip(*parts, strict=True))
        return Logprobs(logs, ids, values)


class ServerTeacher:
    """A model served over vLLM's or SGLang's HTTP API."""

    def __init__(
        self, address: str, api: Api, vocab_size: int, pause: Callable[[float], None] = time.sleep
    ) -> None:
        """`vocab_size` is the student's; a token id beyond it is an error."""
        self._address = address.rstrip("/")
        self._api = api
        self._vocab_size = vocab_size
        self._pause = pause
        self._name: str | None = None
        """The name of vLLM's model, once it has been asked for it."""
        self.pauses_s: Sequence[float] = _PAUSES_S
        self.timeout_s = _TIMEOUT_S

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        """Score the replies with concurrent requests, retrying while the server is unavailable."""
        try:
            if self._api == "vllm" and self._name is None:
                self._name = str(_look_up(self._request("/v1/models", None), "data", 0, "id"))
            with ThreadPoolExecutor(_REQUESTS_AT_ONCE) as pool:
                return list(pool.map(lambda reply: self._score_reply(reply, top), replies))
        except RemoteError as error:
            raise RemoteError(f"{self._address}: {error.cause}", error.remedy) from error

    def _score_reply(self, reply: Reply, top: int) -> Logprobs:
        score = self._score_by_vllm if self._api == "vllm" else self._score_by_sglang
        try:
            return _parse_logprobs(score(reply, top), reply, top, self._vocab_size)
        except (KeyError, IndexError, TypeError, ValueError, AttributeError) as error:
            cause = "the teacher responded without the scores that were requested"
            raise RemoteError(
                f"{cause}: {type(error).__name__} {error}"[:300], _SERVER_HINT
            ) from error

    def _score_by_vllm(self, reply: Reply, top: int) -> list[Mapping[int, float]]:
        body = {
            "model": self._name,
            "prompt": reply.tokens.tolist(),
            "max_tokens": 1,
            "temperature": 1.0,
            "prompt_logprobs": top,
        }
        positions = _look_up(
            self._request("/v1/completions", body), "choices", 0, "prompt_logprobs"
        )
        _require_all(positions, len(reply.tokens))
        return [
            {int(token): entry["logprob"] for token, entry in position.items()}
            for position in positions[reply.start :]
        ]

    def _score_by_sglang(self, reply: Reply, top: int) -> list[Mapping[int, float]]:
        body = {
            "input_ids": reply.tokens.tolist(),
            "sampling_params": {"temperature": 1.0, "max_new_tokens": 0},
            "return_logprob": True,
            "logprob_start_len": reply.start - 1,  # the first position never has a score
            "top_logprobs_num": top,
        }
        meta = _look_up(self._request("/generate", body), "meta_info")
        own = meta["input_token_logprobs"]
        _require_all(own, len(reply.tokens) - reply.start + 1)
        best = meta["input_top_logprobs"] if top else [[]] * len(own)
        return [
            {token: score for score, token, *_ in (*top_k, given)}
            for top_k, given in zip(best[1:], own[1:], strict=True)
        ]

    def _request(self, path: str, body: Mapping[str, Any] | None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            self._address + path, data, {"Content-Type": "application/json"}
        )
        reason = ""
        for pause_s in (0.0, *self.pauses_s):
            if pause_s >= _LONG_PAUSE_S:
                _log.warning("waiting for the teacher", address=self._address, reason=reason)
            self._pause(pause_s)
            try:
                with urllib.request.urlopen(request, timeout=self.timeout_s) as response:
                    return json.load(response)
            except urllib.error.HTTPError as error:
                reason = f"{error.code} {error.read(200).decode(errors='replace')}"
                is_temporary = error.code >= 500 or error.code == HTTPStatus.TOO_MANY_REQUESTS
                if not is_temporary:
                    break
            except (OSError, HTTPException, ValueError) as error:
                reason = str(error) or type(error).__name__
        cause = f"the teacher at {self._address} does not score: {reason}"
        raise Unavailable(cause, "check that it runs, its log, and its --max-model-len")


def _look_up(response: Any, *path: str | int) -> Any:
    value = response
    try:
        for key in path:
            value = value[key]
    except (KeyError, IndexError, TypeError) as error:
        cause = f"the teacher's response has no {'.'.join(map(str, path))}: {str(response)[:100]}"
        remedy = (
            "name the server's kind: --teacher-api on a peer, --api in `data score` and `distill`"
        )
        raise RemoteError(cause, remedy) from error
    return value


def _require_all(positions: Any, expected: int) -> None:
    if not isinstance(positions, list) or len(positions) != expected:
        count = len(positions) if isinstance(positions, list) else "no"
        raise RemoteError(f"the teacher scored {count} tokens instead of {expected}", _SERVER_HINT)


def _parse_logprobs(
    positions: Sequence[Mapping[int, float]], reply: Reply, top: int, vocab_size: int
) -> Logprobs:
    """Validate a server's scores at every position of a reply, and convert them to arrays."""
    own = []
    best = []
    for token, scores in zip(reply.tokens[reply.start :].tolist(), positions, strict=True):
        if token not in scores:
            raise RemoteError(f"the teacher scored other tokens than {token}", _SERVER_HINT)
        ranked = sorted(scores.items(), key=lambda pair: -pair[1])[:top]
        for number, score in ((token, scores[token]), *ranked):
            if not 0 <= number < vocab_size:
                cause = f"the teacher named token {number}, the student has only {vocab_size}"
                raise RemoteError(cause, "teacher and student need the same vocabulary")
            if not math.isfinite(score) or not _IMPOSSIBLE < score <= _MAX_LOGPROB:
                raise RemoteError(f"the teacher scored token {number} with {score}", _SERVER_HINT)
        if len(ranked) < top:
            cause = f"the teacher named {len(ranked)} top-k tokens instead of {top}"
            raise RemoteError(cause, f"start vLLM with --max-logprobs {top}")
        own.append(scores[token])
        best.append(ranked)
    table = np.array(best, np.float64).reshape(len(own), top, 2)
    return Logprobs(
        np.array(own, np.float32), table[..., 0].astype(np.int64), table[..., 1].astype(np.float32)
    )
