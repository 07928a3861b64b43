"""Teachers: local and served models give equal scores, and invalid responses are errors."""

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from psyche_p2p.annotators.model_teacher import ModelTeacher
from psyche_p2p.annotators.teachers import (
    API_KEY_VARIABLE,
    Api,
    Reply,
    ServerTeacher,
    Teacher,
)
from psyche_p2p.common.errors import ConfigError, ModelError, PsycheError, RemoteError, Unavailable
from psyche_p2p.training.teacher import open_teacher
from tests.support.annotators.teacher_server import Corrupt, Refusal, Settings, serve

VOCAB = 30
REPLIES = [Reply(np.array([3, 1, 4, 1, 5, 9, 2, 6]), 3), Reply(np.array([27, 18, 28]), 1)]


class Decoder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.logits = nn.Embedding(VOCAB, VOCAB)
        self.layers = nn.ModuleList()

    def forward(self, input_ids: Tensor, **_: object) -> SimpleNamespace:
        return SimpleNamespace(last_hidden_state=self.logits(input_ids))


class Model(nn.Module):
    """A bigram model, whose LM head changes nothing."""

    device = torch.device("cpu")

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(5)
        self.decoder = Decoder()
        self.head = nn.Linear(VOCAB, VOCAB, bias=False)
        nn.init.eye_(self.head.weight)

    def forward(self, input_ids: Tensor, **_: object) -> SimpleNamespace:
        return SimpleNamespace(logits=self.head(self.decoder(input_ids).last_hidden_state))

    def get_input_embeddings(self) -> nn.Module:
        return self.decoder.logits

    def get_output_embeddings(self) -> nn.Module:
        return self.head

    def table(self) -> Any:
        return self.decoder.logits.weight.detach().log_softmax(1).numpy()


@pytest.mark.parametrize("api", ["vllm", "sglang"])
@pytest.mark.parametrize("top", [0, 4])
def test_server_scores_match_the_local_model(api: Api, top: int) -> None:
    model = Model()
    expected = ModelTeacher(model).score(REPLIES, top)
    with serve(model.table()) as address:
        found = ServerTeacher(address, api).score(REPLIES, top)
    for reply, local, served in zip(REPLIES, expected, found, strict=True):
        before, labels = reply.tokens[reply.start - 1 : -1], reply.tokens[reply.start :]
        np.testing.assert_allclose(local.logprobs_t, model.table()[before, labels], rtol=1e-5)
        np.testing.assert_allclose(local.logprobs_t, served.logprobs_t, rtol=1e-5)
        np.testing.assert_allclose(local.top_logprobs_tk, served.top_logprobs_tk, rtol=1e-5)
        assert np.array_equal(local.top_ids_tk, served.top_ids_tk)
        assert local.top_ids_tk.shape == (len(labels), top)


def replace_scores(*entries: Any) -> Corrupt:
    """Replace the scores at token 5's position; with no arguments, drop the position."""

    def corrupt(response: Any) -> Any:
        response["choices"][0]["prompt_logprobs"][4:5] = entries
        return response

    return corrupt


def refuse(status: int) -> Corrupt:
    def corrupt(_: Any) -> Any:
        raise Refusal(status)

    return corrupt


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        (refuse(400), "refuses a request: 400"),
        (refuse(500), "does not score: 500"),
        (lambda _: b"<html>", "does not score: Expecting value"),
        (lambda _: {"text": "4"}, "has no choices.0.prompt_logprobs.*--teacher-api"),
        (replace_scores(), "scored 7 tokens instead of 8"),
        (replace_scores({}), "scored other tokens than 5"),
        (replace_scores({"5": {"logprob": None}}), "without the scores"),
        (replace_scores({"5": {"logprob": -9999.0}}), "token 5 with -9999"),
        (replace_scores({"5": {"logprob": 0.4}}), "token 5 with 0.4"),
        (replace_scores(None), "without the scores"),
    ],
)
def test_invalid_response_is_an_error(corrupt: Corrupt, message: str) -> None:
    with serve(Model().table(), corrupt) as address:
        teacher = ServerTeacher(address, "vllm", pauses_s=())
        with pytest.raises(PsycheError, match=message) as caught:
            teacher.score(REPLIES[:1], 0)
    assert caught.value.remedy
    assert "127.0.0.1" not in str(caught.value)


@pytest.mark.parametrize("ending", ["/", "/v1", "/v1/"])
def test_url_may_end_as_for_openai_clients(ending: str) -> None:
    with serve(Model().table()) as address:
        assert len(ServerTeacher(address + ending, "vllm").score(REPLIES, 2)) == len(REPLIES)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (Settings(max_logprobs=3), "greater than max allowed: 3; .* --max-logprobs 4 "),
        (Settings(max_model_len=8), "--max-model-len 9 "),
        (Settings(api_key="secret"), f"401.*{API_KEY_VARIABLE}"),
    ],
)
def test_refusal_is_no_outage_and_names_the_setting(settings: Settings, message: str) -> None:
    with (
        serve(Model().table(), settings=settings) as url,
        pytest.raises(RemoteError, match=message),
    ):
        ServerTeacher(url, "vllm").score(REPLIES[:1], 4)


def test_api_key_is_sent_but_never_quoted(monkeypatch: pytest.MonkeyPatch) -> None:
    def echo(_: Any) -> Any:
        raise Refusal(500, f"sk-secret is over its quota at {address}")

    monkeypatch.setenv(API_KEY_VARIABLE, "sk-secret")
    with serve(Model().table(), echo, Settings(api_key="sk-secret")) as address:
        teacher = ServerTeacher(address, "vllm", pauses_s=())
        with pytest.raises(Unavailable, match=r"500 \.\.\. is over its quota at \.\.\.;"):
            teacher.score(REPLIES, 0)


@pytest.mark.parametrize(
    "url", ["http://me:secret@gpu", "http://gpu:secret", "http://gpu?k=secret"]
)
def test_url_with_a_secret_is_refused_without_quoting_it(url: str) -> None:
    with pytest.raises(ConfigError, match=API_KEY_VARIABLE) as caught:
        ServerTeacher(url, "vllm")
    assert "secret" not in str(caught.value)


def test_transient_errors_are_retried_with_backoff() -> None:
    refusals = [503, 503, 429]

    def corrupt(response: Any) -> Any:
        if refusals:
            raise Refusal(refusals.pop())
        return response

    pauses: list[float] = []
    with serve(Model().table(), corrupt) as address:
        (logprobs,) = ServerTeacher(address, "sglang", pause=pauses.append).score(REPLIES[:1], 2)
    assert len(logprobs.logprobs_t) == 5
    assert pauses == [0.0, 1.0, 4.0, 16.0]


def test_slow_server_times_out() -> None:
    is_over = threading.Event()
    with serve(Model().table(), lambda response: is_over.wait() and response) as address:
        try:
            with pytest.raises(PsycheError, match="does not score: timed out"):
                ServerTeacher(address, "sglang", (), timeout_s=0.05).score(REPLIES[:1], 0)
        finally:
            is_over.set()


def save_tiny_model(folder: Path, family: str, vocab_size: int = VOCAB, **settings: Any) -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    shape = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = AutoConfig.for_model(
        family, vocab_size=vocab_size, bos_token_id=1, eos_token_id=2, **shape, **heads, **settings
    )
    build: Any = AutoModelForCausalLM.from_config
    model = build(config).eval()
    model.save_pretrained(folder)
    return model


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("llama", {}),
        ("phi", {}),  # a bias in the LM head
        ("granite", {}),  # a scale of 1
        ("granite", {"logits_scaling": 8.0}),
        ("cohere", {"logit_scale": 0.0625}),
        ("gemma2", {"final_logit_softcapping": 0.1}),  # a random model's logits are small
    ],
)
def test_local_teacher_matches_the_logits_of_transformers(
    tmp_path: Path, family: str, settings: dict[str, Any]
) -> None:
    model = save_tiny_model(tmp_path, family, **settings)
    require_same_scores(open_teacher(str(tmp_path), "vllm", "cpu", VOCAB), model)


def require_same_scores(teacher: Teacher, model: Any) -> None:
    reply = REPLIES[0]
    (scores,) = teacher.score([reply], VOCAB)
    with torch.no_grad():
        logits_tv = model(torch.from_numpy(reply.tokens)[None]).logits[0, reply.start - 1 : -1]
    expected_tv = logits_tv.log_softmax(dim=1).sort(descending=True).values
    np.testing.assert_allclose(scores.top_logprobs_tk, expected_tv, rtol=1e-5)


def test_teacher_may_scale_its_hidden_states_before_the_head(tmp_path: Path) -> None:
    model = save_tiny_model(tmp_path, "minicpm3", dim_model_base=4)
    require_same_scores(ModelTeacher(model), model)


def test_teacher_that_does_more_to_its_hidden_states_is_refused(tmp_path: Path) -> None:
    model = save_tiny_model(tmp_path, "llama")
    model.lm_head.register_forward_pre_hook(lambda _, inputs: inputs[0].relu())
    with pytest.raises(ModelError, match="its logits are not a scaled or soft-capped product"):
        ModelTeacher(model)
