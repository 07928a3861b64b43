"""Both ends of the way from a trainer to a teacher's server that only the run's founder can reach.

    trainer -> its node's loopback proxy -> the founder's peer -> the server

A request is one rollout, and nothing else in it reaches the server. All numbers are little-endian:

    request   uint32 start, uint32 top, uint32 [length] tokens
    response  float16 [length - start] the tokens' logprobs; then, unless top is 0, the sections
              logits, logsumexp and indices of `codec/top_logits.py`

Shape suffixes: t scored position, k top-k token.
"""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

import numpy as np

from psyche_p2p.annotators.teachers import (
    MAX_VOCAB_SIZE,
    PROBE_TOKENS,
    REQUESTS_AT_ONCE,
    RUN_TIMEOUT_S,
    Api,
    Logprobs,
    Reply,
    ServerTeacher,
)
from psyche_p2p.codec.top_logits import TopLogits, decode_top_logits, encode_top_logits
from psyche_p2p.common.errors import RemoteError, Unavailable, WireCode, WireError
from psyche_p2p.common.log import get_logger
from psyche_p2p.common.text import make_printable
from psyche_p2p.config import RunConfig

ANSWER_S = RUN_TIMEOUT_S + 10
"""The seconds for which a trainer waits for the founder, who waits for the server."""
_BUSY_PAUSES_S = (0.05, 0.1, *[0.5] * 240)
"""The seconds to wait before each retry of a request for which the founder's peer has no room."""
_WORD = np.dtype("<u4")
_LOGPROB = np.dtype("<f2")

_log = get_logger(__name__)


class Forwarder:
    """The founder's end, which asks the server; safe to use from threads."""

    def __init__(self, config: RunConfig, address: str, api: Api) -> None:
        self._config = config
        # The caller retries, so that no slot is held while the server is down.
        self._server = ServerTeacher(address, api, pauses_s=(), timeout_s=RUN_TIMEOUT_S)
        self._is_failing = False

    def answer(self, request: bytes) -> bytes | None:
        """Return the response to a request, or None if the server fails. Only our log says why.

        Raises:
            WireError: No trainer of this run would send the request.
        """
        reply, top = self._decode_request(request)
        try:
            (scores,) = self._server.score([reply], top)
        except (Unavailable, RemoteError) as error:
            if not self._is_failing:
                _log.warning("cannot forward a rollout", cause=error.cause, remedy=error.remedy)
            self._is_failing = True
            return None
        self._is_failing = False
        return _encode_scores(scores)

    def _decode_request(self, request: bytes) -> tuple[Reply, int]:
        config = self._config
        count, rest = divmod(len(request), _WORD.itemsize)
        if rest or not 2 <= count - 2 <= max(config.data.sequence_length, PROBE_TOKENS):
            raise WireError(WireCode.MALFORMED, "not a rollout of a length that this run has")
        words = np.frombuffer(request, _WORD).astype(np.int64)
        start, top = words[:2].tolist()
        tokens = words[2:]
        is_in_vocabulary = tokens.max() < config.teacher.vocab_size
        is_allowed = 0 < start < len(tokens) and top <= config.objective.teacher_top_k
        if not (is_in_vocabulary and is_allowed):
            raise WireError(WireCode.OUT_OF_RANGE, "a token, start or top-k that this run lacks")
        return Reply(tokens, start), top


class ForwardedTeacher:
    """The trainer's end, which posts its requests to the node's proxy."""

    def __init__(self, proxy: str) -> None:
        self._proxy = urlsplit(proxy)

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        """Score the replies; raise Unavailable if the founder's peer or its server is down."""
        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
            return list(pool.map(lambda reply: self._score_reply(reply, top), replies))

    def _score_reply(self, reply: Reply, top: int) -> Logprobs:
        request = np.concatenate(([reply.start, top], reply.tokens)).astype(_WORD).tobytes()
        for pause_s in (0.0, *_BUSY_PAUSES_S):
            time.sleep(pause_s)
            status, data = self._post(request)
            if status != HTTPStatus.TOO_MANY_REQUESTS:
                break
        if status != HTTPStatus.OK:
            reason = make_printable(data.decode(errors="replace"))
            raise Unavailable(
                f"the run's founder does not forward to the teacher: {reason}",
                "ask the run's owner, or give this peer its own --teacher",
            )
        return _decode_scores(data, len(reply.tokens) - reply.start, top)

    def _post(self, request: bytes) -> tuple[int, bytes]:
        # Not with urllib, which would send this through the machine's HTTP proxy.
        try:
            with closing(HTTPConnection(self._proxy.netloc)) as connection:
                connection.request("POST", self._proxy.path, request)
                response = connection.getresponse()
                return response.status, response.read()
        except (OSError, HTTPException) as error:
            raise Unavailable(f"this peer's proxy does not answer: {error}") from error


def _encode_scores(scores: Logprobs) -> bytes:
    data = scores.logprobs_t.astype(_LOGPROB).tobytes()
    if not scores.top_ids_tk.size:
        return data
    order_tk = scores.top_ids_tk.argsort(axis=1)
    ids_tk = np.take_along_axis(scores.top_ids_tk, order_tk, axis=1)
    logprobs_tk = np.take_along_axis(scores.top_logprobs_tk, order_tk, axis=1)
    # Logprobs are logits whose logsumexp is 0.
    sections = encode_top_logits(TopLogits(ids_tk, logprobs_tk, np.zeros_like(scores.logprobs_t)))
    return data + sections["logits"] + sections["logsumexp"] + sections["indices"]


def _decode_scores(data: bytes, count: int, top: int) -> Logprobs:
    """Decode the founder's scores of `count` positions, or raise WireError."""
    logits_at = count * _LOGPROB.itemsize
    if len(data) < logits_at:
        raise WireError(WireCode.MALFORMED, "the founder's peer has sent too few scores")
    logprobs_t = np.frombuffer(data, _LOGPROB, count).astype(np.float32)
    if not np.isfinite(logprobs_t).all():
        raise WireError(WireCode.OUT_OF_RANGE, "the founder's peer has sent a non-finite score")
    if not top:
        return Logprobs(
            logprobs_t, np.empty((count, 0), np.int64), np.empty((count, 0), np.float32)
        )
    logsumexp_at = logits_at + count * top
    indices_at = logsumexp_at + 2 * count
    sections = {
        "indices": data[indices_at:],
        "logits": data[logits_at:logsumexp_at],
        "logsumexp": data[logsumexp_at:indices_at],
    }
    best = decode_top_logits(sections, count, top, MAX_VOCAB_SIZE)
    return Logprobs(logprobs_t, best.indices, best.logits - best.logsumexp[:, None])
