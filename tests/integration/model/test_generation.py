"""Generation through transformers gives the tokens of the model's own forward pass."""

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import LoRAConfig
from psyche_p2p.model.checkpoint.base_model import load_merged
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.checkpoint.reader import load_model, open_checkpoint, plan_load
from psyche_p2p.model.nn.feed_forward import SuffixGate
from psyche_p2p.model.nn.generation import Sampling, generate_tokens
from psyche_p2p.model.nn.transformer import Transformer, initial_model, initial_state
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.runs.infer import load_checkpoint
from tests.support.model.configs import tiny_config
from tests.support.model.pretrained_models import (
    FAMILIES,
    UNTIERED_FAMILIES,
    make_pretrained_model,
)

GREEDY = Sampling(temperature=0)
PROMPT = [4, 5, 6]


def make_model(tier: int = 0, **changes: Any) -> Transformer:
    """Build a model whose weights are large enough for every layer to change the text."""
    model, generator = initial_model(tiny_config(**changes), 1, Tier(tier)), torch.Generator()
    for parameter in model.parameters():
        parameter.data += 0.3 * torch.randn(parameter.shape, generator=generator)
    return model


@torch.no_grad()
def compute_logits(model: Transformer, tokens: list[int]) -> torch.Tensor:
    return F.linear(model.hidden(torch.tensor([tokens])), model.output_weight.float())[0]


def assert_follows_logits(model: Transformer) -> None:
    tokens = generate_tokens(model, PROMPT, GREEDY, 12)
    assert tokens == compute_logits(model, PROMPT + tokens).argmax(dim=1)[2:-1].tolist()


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"tier": 1, "tie_word_embeddings": True},
        {"num_experts": 4},
        {"architecture": "nanogpt", "activation": "relu_squared", "bias": True, "max_tier": 0},
    ],
)
def test_greedy_generation_follows_the_logits(changes: dict[str, Any]) -> None:
    assert_follows_logits(make_model(**changes))


@pytest.mark.parametrize("family", [*FAMILIES, *UNTIERED_FAMILIES])
def test_pretrained_family_generates_as_its_forward_pass(tmp_path: Path, family: str) -> None:
    make_pretrained_model(family).save_pretrained(tmp_path)
    model = load_model(plan_load(open_checkpoint(tmp_path)))
    model.suffix_gate = SuffixGate(16, 0.5)
    assert_follows_logits(model)


def load_in(folder: Path, precision: BasePrecision) -> Transformer:
    return load_checkpoint(folder, precision=precision).model


def test_quantized_base_keeps_its_adapter(tmp_path: Path) -> None:
    base, adapter = tmp_path / "base", tmp_path / "adapter"
    make_pretrained_model("qwen2").save_pretrained(base)
    config = open_checkpoint(base).config.model_copy(update={"lora": LoRAConfig(rank=2, alpha=6)})
    state = {name: value + 0.1 for name, value in initial_state(config, 1).items()}
    write_adapter(adapter, config, state, "the base is beside it", {})
    exact = compute_logits(load_merged(adapter), PROMPT)
    with_adapter, without = (
        (compute_logits(load_in(folder, BasePrecision.INT8), PROMPT) - exact).norm()
        for folder in (adapter, base)
    )
    assert 0 < with_adapter < without / 10
    assert_follows_logits(load_in(adapter, BasePrecision.NF4))


def test_each_token_is_one_step_of_the_kv_cache() -> None:
    model, lengths = make_model(), []
    model.get_submodule("model.norm").register_forward_hook(
        lambda _, _inputs, out: lengths.append(out.shape[1])
    )
    generate_tokens(model, PROMPT, GREEDY, 4)
    assert lengths == [3, 1, 1, 1]


def test_narrowest_filter_is_greedy() -> None:
    model = make_model()
    greedy = generate_tokens(model, PROMPT, GREEDY, 8)
    assert generate_tokens(model, PROMPT, Sampling(50, top_p=0.001), 8) == greedy
    assert generate_tokens(model, PROMPT, Sampling(50), 8) != greedy


def test_tokens_are_streamed_up_to_the_end_token() -> None:
    model, streamed = make_model(), list[int]()
    tokens = generate_tokens(model, PROMPT, Sampling(50), 8)
    expected = tokens[: tokens.index(tokens[5])]
    assert generate_tokens(model, PROMPT, Sampling(50), 8, {tokens[5]}, streamed.append) == expected
    assert streamed == expected


def test_generation_goes_on_beyond_the_context_window() -> None:
    model, prompt = make_model(), list(range(50))
    tokens = generate_tokens(model, prompt, GREEDY, 40)
    assert len(tokens) == 40
    assert tokens[:16] == generate_tokens(model, prompt[-16:], GREEDY, 16)


@pytest.mark.parametrize("prompt", [[], [61], [-1]])
def test_empty_or_out_of_vocabulary_prompt_is_refused(prompt: list[int]) -> None:
    with pytest.raises(ModelError):
        generate_tokens(make_model(), prompt, GREEDY, 1)
