"""Small model configurations that the tests of this package share."""

from typing import Any

from psyche_p2p.config import ModelConfig

_TINY: dict[str, Any] = {
    "vocab_size": 61,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_seq_len": 32,
    "max_tier": 2,
}
LLAMA_8B: dict[str, Any] = {
    "vocab_size": 128_256,
    "hidden_size": 4096,
    "intermediate_size": 14_336,
    "num_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "tie_word_embeddings": False,
}
"""The shape of Llama 3.1 8B, for size estimates."""


def tiny_config(**changes: Any) -> ModelConfig:
    """Return a config with two layers, grouped-query attention and three tiers."""
    return ModelConfig(**{**_TINY, **changes})
