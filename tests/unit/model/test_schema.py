"""Parameter shapes against the modules, and the settings that the schema hash depends on."""

from typing import Any

import pytest

from psyche_p2p.common.ids import Tier
from psyche_p2p.model.nn.transformer import empty_model
from psyche_p2p.model.spec.schema import (
    model_schema,
    parameter_shapes,
    schema_differences,
    schema_hash,
)
from tests.support.model.configs import tiny_config

BASE = schema_hash(model_schema(tiny_config()))


@pytest.mark.parametrize(
    "change",
    [
        {"architecture": "nanogpt"},
        {"architecture": "qwen3"},
        {"vocab_size": 62},
        {"hidden_size": 64},
        {"intermediate_size": 128},
        {"num_layers": 3},
        {"num_attention_heads": 2},
        {"num_key_value_heads": 4},
        {"max_seq_len": 64},
        {"activation": "relu_squared"},
        {"bias": True},
        {"tie_word_embeddings": True},
        {"rope_theta": 10001.0},
        {"rms_norm_eps": 1e-6},
    ],
)
def test_architecture_change_alters_the_hash_and_is_named(change: dict[str, Any]) -> None:
    changed = model_schema(tiny_config(**change))
    assert schema_hash(changed) != BASE
    differences = [key for key, _, _ in schema_differences(model_schema(tiny_config()), changed)]
    assert f"config.{next(iter(change))}" in differences


@pytest.mark.parametrize("change", [{"max_tier": 0}, {"init_std": 0.01}])
def test_init_std_and_max_tier_do_not_alter_the_hash(change: dict[str, Any]) -> None:
    assert schema_hash(model_schema(tiny_config(**change))) == BASE


@pytest.mark.parametrize(
    "change", [{"files": (f"model.safetensors 8 {'cd' * 32}",)}, {"alpha": 16.0}, {"rank": 8}]
)
def test_lora_base_model_and_settings_alter_the_hash(change: dict[str, Any]) -> None:
    lora = {"rank": 4, "alpha": 8.0, "files": (f"model.safetensors 8 {'ab' * 32}",)}
    original = model_schema(tiny_config(max_tier=0, lora=lora))
    changed = model_schema(tiny_config(max_tier=0, lora=lora | change))
    assert schema_hash(changed) != schema_hash(original)


def test_type_of_a_tensor_is_a_difference() -> None:
    other = model_schema(tiny_config(), {"lm_head.weight": "bfloat16"})
    assert schema_differences(model_schema(tiny_config()), other) == [
        ("tensor.lm_head.weight", "float32[61, 32]", "bfloat16[61, 32]")
    ]


def test_tensor_only_one_side_has_is_a_difference() -> None:
    tied = model_schema(tiny_config(tie_word_embeddings=True))
    differences = schema_differences(model_schema(tiny_config()), tied)
    assert ("tensor.lm_head.weight", "float32[61, 32]", "(none)") in differences


@pytest.mark.parametrize(
    ("changes", "tier"),
    [
        ({}, 0),
        ({}, 2),
        ({"tie_word_embeddings": False}, 1),
        ({"bias": True}, 0),
        ({"num_layers": 11, "num_key_value_heads": 1}, 1),
    ],
)
def test_shapes_are_those_of_the_model(changes: dict[str, Any], tier: int) -> None:
    config = tiny_config(**changes)
    parameters = empty_model(config, Tier(tier)).named_parameters()
    expected = [(name, tuple(value.shape)) for name, value in sorted(parameters)]
    assert list(parameter_shapes(config, Tier(tier)).items()) == expected
