"""A fake vLLM and SGLang scoring server, whose responses a test can corrupt.

It refuses what vLLM refuses. `tests/nightly/annotators/test_vllm.py` sends the same
requests to both.
"""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from tokenizers import Tokenizer

Table = npt.NDArray[np.float32]
"""Log-probabilities of the next token, by the token before it."""
Corrupt = Callable[[Any], Any]
"""Maps a response to a corrupted one, or raises `Refusal`."""


class Refusal(Exception):
    """An HTTP error to send instead of a response."""

    def __init__(self, status: int, message: str = "no") -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True)
class Settings:
    """The options of `vllm serve` that decide what it refuses."""

    max_logprobs: int = 20
    max_model_len: int = 256
    api_key: str | None = None
    tokenizer: Path | None = None


_DEFAULTS = Settings()


@contextmanager
def serve(
    table: Table, corrupt: Corrupt = lambda response: response, settings: Settings = _DEFAULTS
) -> Iterator[str]:
    """Run the server, and yield its URL."""

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            pass

        def do_GET(self) -> None:
            self._respond(None)

        def do_POST(self) -> None:
            self._respond(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))

        def _route(self, body: Any) -> Any:
            is_known = self.headers["Authorization"] == f"Bearer {settings.api_key}"
            if settings.api_key and not is_known and self.path.startswith("/v1"):
                raise Refusal(401, "Unauthorized")
            match self.command, self.path:
                case "GET", "/v1/models":
                    return {"data": [{"id": "tiny"}]}
                case "POST", "/v1/completions":
                    _check_as_vllm(body, len(table), settings)
                    return corrupt(_as_vllm(table, body))
                case "POST", "/generate":
                    return corrupt(_as_sglang(table, body))
                case "POST", "/tokenize" if settings.tokenizer is not None:
                    tokenizer = Tokenizer.from_file(str(settings.tokenizer))
                    adds = body.get("add_special_tokens", True)
                    return {"tokens": tokenizer.encode(body["prompt"], add_special_tokens=adds).ids}
            raise Refusal(404, "Not Found")

        def _respond(self, body: Any) -> None:
            status = 200
            try:
                response = self._route(body)
            except Refusal as refusal:
                status = refusal.status
                response = {"error": {"message": str(refusal), "code": status}}
            data = response if isinstance(response, bytes) else json.dumps(response).encode()
            with suppress(BrokenPipeError):  # the client may have timed out
                self.send_response(status)
                self.send_header("Content-Length", str(len(data)))
                self.end_headers()
                self.wfile.write(data)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def _check_as_vllm(body: dict[str, Any], vocab_size: int, settings: Settings) -> None:
    ids, top = body["prompt"], body["prompt_logprobs"]
    if top > settings.max_logprobs:
        limit = f"which is greater than max allowed: {settings.max_logprobs}"
        raise Refusal(400, f"Requested prompt logprobs of {top}, {limit}")
    if len(ids) + body["max_tokens"] > settings.max_model_len:
        raise Refusal(
            400, f"This model's maximum context length is {settings.max_model_len} tokens"
        )
    if max(ids) >= vocab_size:
        raise Refusal(400, f"Token id {max(ids)} is out of vocabulary")


def _as_vllm(table: Table, body: dict[str, Any]) -> dict[str, Any]:
    assert (body["model"], body["temperature"]) == ("tiny", 1.0)
    ids, top = body["prompt"], body["prompt_logprobs"]
    positions: list[Any] = [None]
    for before, token in pairwise(ids):
        named = dict.fromkeys([token, *_top_k(table[before], top)])
        positions.append(
            {str(listed): {"logprob": float(table[before, listed])} for listed in named}
        )
    return {"choices": [{"prompt_logprobs": positions}]}


def _as_sglang(table: Table, body: dict[str, Any]) -> dict[str, Any]:
    ids, start = body["input_ids"], body["logprob_start_len"]
    own: list[Any] = [[None, ids[start], None]]
    best: list[Any] = [None]
    for before, token in pairwise(ids[start:]):
        top_k = _top_k(table[before], body["top_logprobs_num"])
        own.append([float(table[before, token]), token, None])
        best.append([[float(table[before, listed]), listed, None] for listed in top_k])
    return {"meta_info": {"input_token_logprobs": own, "input_top_logprobs": best}}


def _top_k(logprobs: Table, top: int) -> list[int]:
    return np.argsort(-logprobs)[:top].tolist() if top else []
