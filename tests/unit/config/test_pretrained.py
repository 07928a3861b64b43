"""The allowlist of pretrained models, against transformers and against a hostile founder."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from psyche_p2p.config.families import FAMILIES, MULTIMODAL, take_text_config
from psyche_p2p.model.spec.hf_names import with_hf_names

from psyche_p2p.common.errors import ConfigError, ModelError
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import RunConfig, canonical_bytes, decode_run_config
from psyche_p2p.model.nn.hf_config import check_config, to_hugging_face
from psyche_p2p.model.nn.hf_decoder import build_hf_model
from psyche_p2p.model.spec.schema import parameter_shapes
from tests.support.coordinator.world import make_config
from tests.support.model import pretrained_models
from tests.support.paths import SUPPORT

PUBLISHED = json.loads((SUPPORT / "config" / "published_models.json").read_text())
"""The keys and sizes of one published config.json or more for each family."""
NO_FILES = Path(__file__).parent
KERNEL, CODE = "founder/kernel", {"AutoConfig": "founder/code--module.Config"}


def make_run(name: str = "Qwen3-0.6B", **keys: Any) -> RunConfig:
    """Return an unvalidated run of a published model whose config.json has further keys."""
    model = check_config(PUBLISHED[name], NO_FILES).model
    text = json.dumps(json.loads(model.pretrained.config) | keys)
    model = model.model_copy(
        update={"pretrained": model.pretrained.model_copy(update={"config": text})}
    )
    return make_config().model_copy(update={"model": model})


def join(config: RunConfig) -> RunConfig:
    return decode_run_config(canonical_bytes(config), "the run")


def test_every_allowed_family_is_tested() -> None:
    tested = pretrained_models.FAMILIES | pretrained_models.UNTIERED_FAMILIES
    assert FAMILIES.keys() == {*tested, *pretrained_models.LORA_FAMILIES}
    assert FAMILIES.keys() == {
        take_text_config(values)["model_type"] for values in PUBLISHED.values()
    }
    assert MULTIMODAL.keys() == pretrained_models.MULTIMODAL.keys()


def assert_same_model(values: dict[str, Any]) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM

    model = check_config(values, NO_FILES).model
    values = take_text_config(values)
    original, written = (
        AutoConfig.for_model(**json.loads(json.dumps(content)))
        for content in (values, to_hugging_face(model, Tier(0), "float32"))
    )
    for key in FAMILIES[values["model_type"]].keys:
        assert vars(written).get(key) == vars(original).get(key), key
    build: Any = AutoModelForCausalLM.from_config
    with torch.device("meta"):
        theirs = build(original)
    assert type(theirs).__name__ == written.architectures[0]
    shapes = {name: tuple(tensor.shape) for name, tensor in theirs.named_parameters()}
    shapes |= {name: (1,) for name in theirs.state_dict() if name.endswith("layer_scalar")}
    assert with_hf_names(parameter_shapes(model), values) == shapes


@pytest.mark.slow
@pytest.mark.parametrize("name", PUBLISHED)
def test_published_model_keeps_its_tensors_and_settings(name: str) -> None:
    assert_same_model(PUBLISHED[name])
    join(make_run(name))


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_defaults_and_flags_give_the_tensors_of_transformers(family: str) -> None:
    sizes = {"hidden_size": 128, "num_hidden_layers": 1, "num_attention_heads": 64}
    sizes["max_position_embeddings"] = 16
    values: dict[str, Any] = {"model_type": family, "vocab_size": 256, "pad_token_id": None}
    values |= {FAMILIES[family].aliases.get(key, key): size for key, size in sizes.items()}
    values["intermediate_size"] = 24
    assert_same_model(values)
    for key, kind in FAMILIES[family].keys.items():
        for flag in (False, True) if kind is bool else ():
            experts = {"num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 8}
            assert_same_model(values | {key: flag} | (experts if key == "enable_moe_block" else {}))


HOSTILE: list[tuple[dict[str, Any], str]] = [
    ({"model_type": "lightglue", "trust_remote_code": True}, "model_type"),
    ({"model_type": "dpt", "backbone": "founder/anything"}, "model_type"),
    ({"model_type": ["qwen3"]}, "model_type"),
    ({"trust_remote_code": True}, "trust_remote_code"),
    ({"auto_map": CODE}, "auto_map"),
    ({"attn_implementation": KERNEL}, "attn_implementation"),
    ({"_attn_implementation_internal": KERNEL}, "_attn_implementation_internal"),
    ({"attribute_map": {"alias": "auto_map"}}, "attribute_map"),
    ({"per_layer_config": {"0": {"_attn_implementation": KERNEL}}}, "per_layer_config"),
    ({"quantization_config": {"quant_method": "eetq"}}, "quantization_config"),
    ({"transformers_weights": "../../model.bin"}, "transformers_weights"),
    ({"num_labels": 2_000_000}, "num_labels"),
    ({"architectures": ["founder/code--module.Model"]}, "architectures.0"),
    ({"rope_parameters": {"auto_map": CODE}}, "rope_parameters.auto_map"),
    ({"rope_scaling": {"rope_type": KERNEL}}, "rope_scaling.rope_type"),
    ({"rope_scaling": {"factor": float("inf")}}, "rope_scaling.factor"),
    ({"layer_types": [KERNEL] * 28}, "layer_types.0"),
    ({"layer_types": ["full_attention"]}, "layer_types"),
    ({"hidden_act": "xielu"}, "hidden_act"),
    ({"head_dim": 1 << 30}, "head_dim"),
    ({"num_hidden_layers": "two"}, "num_hidden_layers"),
    ({"pad_token_id": 1 << 20}, "pad_token_id"),
    ({"\x1b[2J\nkey" + "!" * 1000: 1}, "?[2J?key"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "named"), HOSTILE, ids=[named for _, named in HOSTILE])
def test_hostile_key_is_refused_in_one_line(keys: dict[str, Any], named: str) -> None:
    config = make_run(**keys)
    with pytest.raises(ConfigError, match="create the run again") as caught:
        join(config)
    assert f"model.pretrained.config.{named}" in str(caught.value)
    assert str(caught.value).isprintable()
    assert len(str(caught.value)) < 400
    with pytest.raises(ModelError, match=r"model\.pretrained\.config"):
        build_hf_model(config.model, 8, has_head=False)
    with pytest.raises(ModelError, match=r"model\.pretrained\.config"):
        to_hugging_face(config.model, Tier(0), "float32")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "keys"),
    [
        ("Qwen3.5-4B", {"text_config": {"auto_map": CODE}}),
        ("Qwen3.5-4B", {"model_type": "qwen3_5"}),
        ("Qwen3.5-4B", {"linear_conv_kernel_dim": 1 << 20}),
        ("Qwen3.5-4B", {"linear_num_key_heads": 7}),
        ("Qwen3-30B-A3B", {"experts_implementation": KERNEL}),
        ("Qwen3-30B-A3B", {"num_local_experts": 1024}),
        ("Qwen3-30B-A3B", {"num_experts": 1024}),
        ("Qwen3-30B-A3B", {"num_experts_per_tok": 129}),
        ("Mixtral-8x7B", {"num_experts": 1024}),
        ("Ministral-3-3B", {"rope_parameters": {"llama_4_scaling_beta": 0.1}}),
        ("Ministral-3-3B", {"rope_scaling": {"original_max_position_embeddings": 16}}),
        ("gemma-4-E2B", {"per_layer_config": {"4": {"head_dim": 1 << 30}}}),
        ("gemma-4-E2B", {"num_kv_shared_layers": 32}),
        ("gemma-4-E2B", {"layer_types": ["sliding_attention"] * 35}),
        ("gemma-4-E2B", {"use_bidirectional_attention": "all"}),
        ("gemma-4-E2B", {"vocab_size_per_layer_input": 9}),
        ("gemma-4-26B-A4B", {"num_experts": None}),
        ("gemma-4-26B-A4B", {"top_k_experts": None}),
        ("gemma-4-26B-A4B", {"moe_intermediate_size": None}),
    ],
)
def test_hostile_tower_or_experts_are_refused(name: str, keys: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=rf"model\.pretrained\.config\.{next(iter(keys))}\b"):
        join(make_run(name, **keys))


def test_allowlist_also_covers_models_that_run_in_our_own_decoder() -> None:
    config = make_run("SmolLM2-135M", auto_map=CODE)
    assert config.model.architecture == "llama"
    with pytest.raises(ConfigError, match=r"config\.auto_map .* not a supported key of llama"):
        join(config)


@pytest.mark.parametrize(
    ("name", "keys", "named"),
    [
        ("Qwen3-0.6B", {"vocab_size": 1 << 24}, "model.vocab_size"),
        ("Qwen3-0.6B", {"num_hidden_layers": 1024}, "model.num_layers"),
        ("Qwen3-0.6B", {"head_dim": 1024}, "model.pretrained.tensors"),
        ("Qwen3-0.6B", {"tie_word_embeddings": False}, "model.tie_word_embeddings"),
        ("SmolLM2-135M", {"head_dim": 1024}, "model.architecture"),
        ("Qwen3-30B-A3B", {"moe_intermediate_size": 1 << 22}, "model.pretrained.tensors"),
        ("gemma-4-E2B", {"hidden_size_per_layer_input": 1 << 16}, "model.pretrained.tensors"),
        ("distilgpt2", {"n_inner": 1 << 22}, "model.intermediate_size"),
        ("distilgpt2", {"n_positions": 1 << 20}, "model.max_seq_len"),
    ],
)
def test_model_larger_than_declared_is_refused(name: str, keys: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigError, match=f"the run: {named}"):
        join(make_run(name, **keys))


def test_import_drops_inert_keys_and_refuses_others() -> None:
    published = PUBLISHED["Phi-3-mini-4k"]
    assert "auto_map" not in check_config(published, NO_FILES).model.pretrained.config
    for key, value in (("attention_bias", True), ("attn_implementation", KERNEL), ("new", 1)):
        with pytest.raises(ModelError, match=f"{key} = .* not a supported key of phi3 .* choose"):
            check_config(published | {key: value}, NO_FILES)
    with pytest.raises(ModelError, match="quantization_config"):
        check_config(PUBLISHED["Ministral-3-3B"] | {"quantization_config": {"bits": 4}}, NO_FILES)


@pytest.mark.slow
def test_validation_imports_neither_torch_nor_transformers() -> None:
    program = (
        "import sys; from psyche_p2p.config import decode_run_config;"
        "decode_run_config(sys.stdin.buffer.read(), 'the run');"
        "sys.exit(bool({'torch', 'transformers'} & sys.modules.keys()))"
    )
    subprocess.run([sys.executable, "-c", program], input=canonical_bytes(make_run()), check=True)
