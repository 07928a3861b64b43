"""A fake vLLM and SGLang scoring server, whose responses a test can corrupt."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt

Table = npt.NDArray[np.float32]
"""Log-probabilities of the next token, by the token before it."""
Corrupt = Callable[[Any], Any]
"""Maps a response to a corrupted one, or raises `Refusal`."""


class Refusal(Exception):
    """An HTTP error status to send instead of a response."""


@contextmanager
def serve(table: Table, corrupt: Corrupt = lambda response: response) -> Iterator[str]:
    """Run the server, and yield its URL."""

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            pass

        def do_GET(self) -> None:
            self._respond({"data": [{"id": "tiny"}]})

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            score = _as_vllm if self.path == "/v1/completions" else _as_sglang
            try:
                self._respond(corrupt(score(table, body)))
            except Refusal as refusal:
                self.send_error(int(str(refusal)), "no")

        def _respond(self, response: Any) -> None:
            data = response if isinstance(response, bytes) else json.dumps(response).encode()
            with suppress(BrokenPipeError):  # the client may have timed out
                self.send_response(200)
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
