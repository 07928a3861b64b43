"""The interface of a teacher, and the client of a vLLM or SGLang server. Imports no torch.

Requests carry token ids, never text, so that a server cannot retokenize the prompt. Responses are
validated token by token: a missing or invented score would silently corrupt training, so any
anomaly is an error, never a zero.

A server's URL and API key are secrets of the machine that was given them, so no message has them.
"""

import json
import math
import os
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPException
from typing import Any, Literal, Protocol
from urllib.parse import urlsplit

import numpy as np
import numpy.typing as npt

from psyche_p2p.common.errors import ConfigError, RemoteError, Unavailable
from psyche_p2p.common.log import get_logger
from psyche_p2p.common.text import make_printable

Ids = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float32]
Api = Literal["vllm", "sglang"]

API_KEY_VARIABLE = "PSYCHE_TEACHER_API_KEY"
REQUESTS_AT_ONCE = 8
RUN_TIMEOUT_S = 120.0
"""The seconds for which a request of a run may wait in the server's queue."""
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
MAX_VOCAB_SIZE = 1 << 24
"""The bound on token ids. A teacher may have more rows of padding than its student."""
PROBE_TOKENS = 65
"""The length of the sequence whose scores identify a teacher."""
_log = get_logger(__name__)
_QUOTED_CHARACTERS = 200
_API_HINT = "name the server's kind with --teacher-api"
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


def is_server(place: str) -> bool:
    """Return whether a value of --teacher is a URL."""
    return place.startswith(("http://", "https://"))


class ServerTeacher:
    """A model served over vLLM's or SGLang's HTTP API; safe to use from threads."""

    def __init__(
        self,
        address: str,
        api: Api,
        pauses_s: Sequence[float] = _PAUSES_S,
        timeout_s: float = _TIMEOUT_S,
        pause: Callable[[float], None] = time.sleep,
    ) -> None:
        """`pauses_s` are the seconds to wait before each retry of a request."""
        self._key = os.environ.get(API_KEY_VARIABLE, "").strip()
        self._host = _find_host(address)
        if not (self._key.isascii() and self._key.isprintable()):
            raise ConfigError(f"{API_KEY_VARIABLE} is no line of ASCII text", "set it again")
        # OpenAI's clients take the URL with this ending, so that is how most people know it.
        self._address = address.rstrip("/").removesuffix("/v1")
        self._api = api
        self._pauses_s = pauses_s
        self._timeout_s = timeout_s
        self._pause = pause
        self._name: str | None = None
        """The name of the server's model, once it has been asked for it."""

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        """Score the replies with concurrent requests.

        Raises:
            Unavailable: The server is down, also after all retries.
            RemoteError: It refuses the request, or its response is invalid.
        """
        if self._api == "vllm":
            self._find_name()
        if len(replies) == 1:  # without a pool, whose threads would delay the process's exit
            return [self._score_reply(replies[0], top)]
        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
            return list(pool.map(lambda reply: self._score_reply(reply, top), replies))

    def tokenize(self, text: str) -> Any:
        """Return the token ids that the server's tokenizer gives a text; None if it will not."""
        body = {"model": self._find_name(), "prompt": text, "add_special_tokens": False}
        try:
            return self._look_up(self._request("/tokenize", body), "tokens")
        except RemoteError:  # a gateway may pass on only /v1
            return None

    def _find_name(self) -> str:
        if self._name is None:
            self._name = str(self._look_up(self._request("/v1/models", None), "data", 0, "id"))
        return self._name

    def _score_reply(self, reply: Reply, top: int) -> Logprobs:
        score = self._score_by_vllm if self._api == "vllm" else self._score_by_sglang
        try:
            return _parse_logprobs(score(reply, top), reply, top)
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
        positions = self._look_up(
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
        meta = self._look_up(self._request("/generate", body), "meta_info")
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
        if self._key:  # a redirect must not take it to another host
            request.add_unredirected_header("Authorization", f"Bearer {self._key}")
        reason = ""
        for pause_s in (0.0, *self._pauses_s):
            if pause_s >= _LONG_PAUSE_S:
                _log.warning("waiting for the teacher's server", reason=reason)
            self._pause(pause_s)
            try:
                with urllib.request.urlopen(request, timeout=self._timeout_s) as response:
                    return json.load(response)
            except urllib.error.HTTPError as error:
                with error:
                    reason = self._redact(f"{error.code} {_read_message(error)}")
                if error.code < 500 and error.code != HTTPStatus.TOO_MANY_REQUESTS:
                    cause = f"the teacher's server refuses a request: {reason}"
                    raise RemoteError(cause, _advise(error.code, body or {})) from None
            except (OSError, HTTPException, ValueError) as error:
                reason = self._redact(str(error) or type(error).__name__)
        cause = f"the teacher's server does not score: {reason}"
        raise Unavailable(cause, "check that it runs, and its log")

    def _look_up(self, response: Any, *path: str | int) -> Any:
        value = response
        try:
            for key in path:
                value = value[key]
        except (KeyError, IndexError, TypeError) as error:
            missing = ".".join(map(str, path))
            cause = f"the teacher's response has no {missing}: {self._redact(str(response))}"
            raise RemoteError(cause, _API_HINT) from error
        return value

    def _redact(self, text: str) -> str:
        """Shorten a text from the server or the network library, and remove the secrets from it."""
        for secret in filter(None, (self._key, self._address, self._host)):
            text = text.replace(secret, "...")
        return make_printable(text[:_QUOTED_CHARACTERS])


def _find_host(address: str) -> str:
    """Return a URL's host; raise ConfigError if urllib would fail on the URL, and quote it."""
    with suppress(ValueError):
        parts = urlsplit(address)
        is_plain = address.isascii() and address.isprintable() and " " not in address
        if is_plain and parts.hostname and parts.port != 0 and not (parts.query or parts.username):
            return parts.hostname
    remedy = f"give it as http://HOST:PORT, and put any API key into {API_KEY_VARIABLE}"
    raise ConfigError("--teacher: the server's URL is malformed, or has a password", remedy)


def _read_message(error: urllib.error.HTTPError) -> str:
    """Return the body of an error response, or only its message if it is in OpenAI's format."""
    text = ""
    with suppress(OSError, HTTPException, ValueError, KeyError, TypeError):
        text = error.read(1 << 16).decode(errors="replace")
        text = str(json.loads(text)["error"]["message"])
    return text


def _advise(status: int, body: Mapping[str, Any]) -> str:
    """Return the remedy for a server's refusal of a request."""
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return f"put its API key into the environment variable {API_KEY_VARIABLE}"
    if "prompt_logprobs" not in body or status == HTTPStatus.NOT_FOUND:
        return f"check the URL, and {_API_HINT}"
    top = max(1, body["prompt_logprobs"])
    length = len(body["prompt"]) + 1  # vLLM insists on generating a token
    return f"vLLM needs at least --max-logprobs {top} and --max-model-len {length} for it"


def _require_all(positions: Any, expected: int) -> None:
    if not isinstance(positions, list) or len(positions) != expected:
        count = len(positions) if isinstance(positions, list) else "no"
        raise RemoteError(f"the teacher scored {count} tokens instead of {expected}", _SERVER_HINT)


def _parse_logprobs(positions: Sequence[Mapping[int, float]], reply: Reply, top: int) -> Logprobs:
    """Validate a server's scores at every position of a reply, and convert them to arrays."""
    own = []
    best = []
    for token, scores in zip(reply.tokens[reply.start :].tolist(), positions, strict=True):
        if token not in scores:
            raise RemoteError(f"the teacher scored other tokens than {token}", _SERVER_HINT)
        ranked = sorted(scores.items(), key=lambda pair: -pair[1])[:top]
        for number, score in ((token, scores[token]), *ranked):
            if not 0 <= number < MAX_VOCAB_SIZE:
                raise RemoteError(f"the teacher named token {number}", _SERVER_HINT)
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
