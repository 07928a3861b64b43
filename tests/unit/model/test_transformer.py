"""The transformer against Hugging Face's Llama and Qwen3 on the same weights."""

from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.nn.functional as F

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import ModelConfig
from psyche_p2p.model.nn.transformer import (
    Transformer,
    initial_model,
    initial_state,
    model_from_state,
    recompute_activations,
)
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import accumulate_text, compute_loss

_SHAPES: dict[str, dict[str, Any]] = {
    "grouped": {},
    "plain heads, untied": {"num_key_value_heads": 4},
    "one key head, tied": {"num_key_value_heads": 1, "tie_word_embeddings": True},
    "wide rotary base": {"rope_theta": 500000.0, "rms_norm_eps": 1e-6, "num_layers": 3},
    "squared relu with biases": {
        "architecture": "nanogpt",
        "activation": "relu_squared",
        "bias": True,
        "max_tier": 0,
    },
    "QK-norm": {"architecture": "qwen3"},
    "head width 2": {"hidden_size": 24, "num_attention_heads": 12, "num_key_value_heads": 3},
}


def random_tokens(config: ModelConfig, samples: int, length: int, seed: int = 0) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(config.vocab_size, (samples, length), generator=generator)


def reference_llama(model: Transformer) -> Any:
    """Build transformers' Llama or Qwen3 with this model's weights."""
    transformers = pytest.importorskip("transformers")
    config = model.config
    reference = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.for_model(
            "qwen3" if config.architecture == "qwen3" else "llama",
            head_dim=config.hidden_size // config.num_attention_heads,
            vocab_size=config.vocab_size,
            hidden_size=config.hidden_size,
            intermediate_size=config.intermediate_size,
            num_hidden_layers=config.num_layers,
            num_attention_heads=config.num_attention_heads,
            num_key_value_heads=config.num_key_value_heads,
            max_position_embeddings=config.max_seq_len,
            rope_theta=config.rope_theta,
            rms_norm_eps=config.rms_norm_eps,
            tie_word_embeddings=config.tie_word_embeddings,
            hidden_act={"silu": "silu", "relu_squared": "relu2"}[config.activation],
            attention_bias=config.bias,
            mlp_bias=config.bias,
        )
    )
    missing, unexpected = reference.load_state_dict(model.state_dict(), strict=False)
    assert unexpected == []
    assert set(missing) <= {"lm_head.weight"}
    reference.tie_weights()
    return reference.eval()


def gradients(model: Transformer) -> dict[str, torch.Tensor]:
    return {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


def take_gradients(model: Transformer) -> dict[str, torch.Tensor]:
    """Return the gradients and clear them."""
    taken = gradients(model)
    model.zero_grad()
    return taken


def shaken_model(config: ModelConfig, seed: int) -> Transformer:
    """Build a model whose norms and biases are random too, so that an unused one is noticed."""
    state = initial_state(config, seed)
    generator = torch.Generator().manual_seed(seed)
    for name, tensor in state.items():
        state[name] = tensor + 0.05 * torch.randn(tensor.shape, generator=generator)
    return model_from_state(config, state)


@pytest.mark.slow
@pytest.mark.parametrize("shape", _SHAPES)
@pytest.mark.parametrize("seed", [1, 2])
def test_logits_equal_those_of_transformers(shape: str, seed: int) -> None:
    model = shaken_model(tiny_config(**_SHAPES[shape]), seed)
    tokens_bt = random_tokens(model.config, 3, 32, seed)
    with torch.no_grad():
        expected_btv = reference_llama(model)(tokens_bt).logits
        logits_btv = model(tokens_bt)
    assert logits_btv.std() > 0.01
    assert (logits_btv - expected_btv).abs().max() < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["llama", "qwen3"])
def test_loss_and_gradients_equal_those_of_transformers(architecture: str) -> None:
    model = shaken_model(tiny_config(architecture=architecture), 3)
    reference = reference_llama(model)
    tokens_bt = random_tokens(model.config, 4, 17)
    reference(tokens_bt, labels=tokens_bt).loss.backward()
    compute_loss(model, tokens_bt).backward()  # type: ignore[no-untyped-call]
    expected = {name: parameter.grad for name, parameter in reference.named_parameters()}
    assert gradients(model).keys() == expected.keys()
    for name, grad in gradients(model).items():
        torch.testing.assert_close(grad, expected[name], rtol=1e-4, atol=1e-7)


def test_qk_norm_keeps_attention_in_bf16_under_autocast() -> None:
    model = shaken_model(tiny_config(architecture="qwen3"), 1)
    tokens_bt = random_tokens(model.config, 2, 16)
    with (
        patch.object(
            F, "scaled_dot_product_attention", wraps=F.scaled_dot_product_attention
        ) as spy,
        torch.autocast("cpu", torch.bfloat16),
    ):
        rounded_btv = model(tokens_bt)
    assert {tensor.dtype for tensor in spy.call_args.args[:3]} == {torch.bfloat16}
    exact_btv = model(tokens_bt)
    assert (rounded_btv - exact_btv).norm() < 0.03 * exact_btv.norm()


def test_micro_batches_add_up_to_the_whole_batch() -> None:
    model = initial_model(tiny_config(), 1)
    tokens_bt = random_tokens(model.config, 5, 9)
    whole = accumulate_text(model, tokens_bt)
    expected = take_gradients(model)
    assert accumulate_text(model, tokens_bt, micro_batch=2) == pytest.approx(whole, rel=1e-6)
    assert len(expected) == len(list(model.parameters()))
    for name, grad in gradients(model).items():
        torch.testing.assert_close(grad, expected[name], rtol=1e-4, atol=1e-8)


@pytest.mark.slow
def test_activation_checkpointing_gives_identical_gradients() -> None:
    model = initial_model(tiny_config(), 1)
    tokens_bt = random_tokens(model.config, 2, 9)
    accumulate_text(model, tokens_bt)
    expected = take_gradients(model)
    recompute_activations(model)
    accumulate_text(model, tokens_bt)
    assert gradients(model).keys() == expected.keys()
    assert all(torch.equal(grad, expected[name]) for name, grad in gradients(model).items())


def test_too_many_tokens_are_refused() -> None:
    model = initial_model(tiny_config(), 1)
    with pytest.raises(ModelError, match="33 tokens are more than this model's 32 positions"):
        model(random_tokens(model.config, 1, 33))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda state: state.pop("model.norm.weight"), "'model.norm.weight' is missing"),
        (lambda state: state.update(extra=torch.ones(1)), "'extra' is not part of this model"),
        (
            lambda state: state.update({"model.norm.weight": torch.ones(31)}),
            r"'model.norm.weight' has shape \[31\] instead of \[32\]",
        ),
    ],
)
def test_state_that_does_not_fit_is_refused(change: Any, message: str) -> None:
    state = initial_state(tiny_config(), 1)
    change(state)
    with pytest.raises(ModelError, match=message):
        model_from_state(tiny_config(), state)
