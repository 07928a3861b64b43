"""The client against a real vLLM server, which must also refuse what the fake one refuses.

    vllm serve EleutherAI/pythia-70m --dtype float32 --max-model-len 256
    PSYCHE_TEST_VLLM=http://127.0.0.1:8000 tools/test tests/nightly/annotators/test_vllm.py

The server's model must have the name by which this machine finds it: a directory or a hub name.
"""

import json
import os
import urllib.request
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from psyche_p2p.annotators.teachers import API_KEY_VARIABLE, Reply, ServerTeacher
from psyche_p2p.common.errors import ModelError, RemoteError
from psyche_p2p.data.prepare.encoders import load_tokenizer
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.training.devices.select import choose_device
from psyche_p2p.training.teacher import load_teacher, probe_teacher, require_same_tokenizer
from tests.support.annotators.teacher_server import Settings, serve
from tests.support.data.tokenizers_here import write_tokenizer

URL = os.environ.get("PSYCHE_TEST_VLLM", "")
TEXT = (
    "The river rose for three days, and on the fourth the people moved their cattle to the ridge."
)
pytestmark = pytest.mark.skipif(not URL, reason="PSYCHE_TEST_VLLM names no vLLM server")


@pytest.fixture(scope="module")
def card() -> Any:
    headers = {"Authorization": f"Bearer {os.environ.get(API_KEY_VARIABLE, '')}"}
    with urllib.request.urlopen(
        urllib.request.Request(f"{URL}/v1/models", None, headers)
    ) as models:
        return json.load(models)["data"][0]


@pytest.mark.parametrize("top", [0, 8, 20])
def test_server_scores_like_the_pinned_model(card: Any, top: int) -> None:
    folder = find_model(card["id"])
    local = load_teacher(open_checkpoint(folder), choose_device("cpu"))
    server = ServerTeacher(f"{URL}/v1", "vllm", pauses_s=())
    tokens = np.array(load_tokenizer(folder / "tokenizer.json").encode(TEXT).ids)
    replies = [Reply(tokens, 4), Reply(tokens[3:], 1)]
    for theirs, ours in zip(server.score(replies, top), local.score(replies, top), strict=True):
        np.testing.assert_allclose(theirs.logprobs_t, ours.logprobs_t, atol=0.02)
        np.testing.assert_allclose(theirs.top_logprobs_tk, ours.top_logprobs_tk, atol=0.02)
    probes = [probe_teacher(teacher, 1000, top) for teacher in (server, local)]
    np.testing.assert_allclose(probes[0], probes[1], atol=20)


def test_tokenizer_is_compared(card: Any, tmp_path: Path) -> None:
    own = find_model(card["id"]) / "tokenizer.json"
    assert require_same_tokenizer(URL, "vllm", own.read_bytes())
    write_tokenizer(tmp_path / "tokenizer.json")
    with pytest.raises(ModelError, match="another tokenizer"):
        require_same_tokenizer(URL, "vllm", (tmp_path / "tokenizer.json").read_bytes())


@pytest.mark.parametrize("fault", ["top-k", "length", "token", "path", "key"])
def test_fake_server_refuses_alike(card: Any, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    key = os.environ.get(API_KEY_VARIABLE)
    if fault == "key":
        if key is None:
            pytest.skip("the server was started without --api-key")
        monkeypatch.delenv(API_KEY_VARIABLE)
    length = card["max_model_len"] if fault == "length" else 4
    reply = Reply(np.full(length, 1 << 23 if fault == "token" else 5), 1)
    settings = Settings(max_model_len=card["max_model_len"], api_key=key)
    refusals = []
    with serve(np.zeros((30, 30), np.float32), settings=settings) as fake:
        for url in (URL, fake):
            teacher = ServerTeacher(f"{url}/v2" if fault == "path" else url, "vllm", pauses_s=())
            with pytest.raises(RemoteError, match="refuses a request") as caught:
                teacher.score([reply], 21 if fault == "top-k" else 8)
            refusals.append(caught.value.remedy)
    assert refusals[0] == refusals[1]
