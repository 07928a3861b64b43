"""Tiny random stand-ins for pretrained models, built and saved by `transformers`."""

import copy
import re
from pathlib import Path
from typing import Any

import numpy as np
import torch
from click.testing import CliRunner

from psyche_p2p.cli.run.group import run
from psyche_p2p.config import RunConfig, load_run_config
from tests.support.paths import ROOT

WEIGHT_STD = 0.3
_SIZES: dict[str, Any] = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": 256,
    "max_position_embeddings": 512,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
}
_LLAMA3 = {
    "rope_type": "llama3",
    "rope_theta": 500000.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 32,
}
_DELTA_NET = {
    "head_dim": 16,
    "layer_types": ["linear_attention", "full_attention"],
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 12,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
_EXPERTS = {"num_experts": 6, "num_experts_per_tok": 2}
_GEMMA4 = {
    "head_dim": 8,
    "global_head_dim": 16,
    "sliding_window": 8,
    "final_logit_softcapping": 3.0,
    "vocab_size_per_layer_input": 256,
}
FAMILIES: dict[str, dict[str, Any]] = {
    "llama": {"rope_parameters": _LLAMA3, "tie_word_embeddings": True},
    "mistral": {"head_dim": 16, "sliding_window": 8},
    "qwen2": {},
    "qwen3": {"head_dim": 16},
    "olmo2": {},
    "gemma3_text": {"head_dim": 16, "sliding_window": 8, "query_pre_attn_scalar": 16},
    "smollm3": {"no_rope_layer_interval": 2},
    "ministral3": {"head_dim": 16},
    "qwen3_5_text": _DELTA_NET,
}
UNTIERED_FAMILIES: dict[str, dict[str, Any]] = {
    "gpt2": {"n_inner": 64},
    "gpt_neox": {},
    "phi3": {},
    "starcoder2": {},
}
"""Families whose FFN differs from Llama's, and which therefore have no tiers."""
LORA_FAMILIES: dict[str, dict[str, Any]] = {
    "mixtral": {"num_local_experts": 6},
    "olmoe": _EXPERTS,
    "qwen3_moe": _EXPERTS | {"moe_intermediate_size": 24, "norm_topk_prob": True},
    "qwen3_5_moe_text": _DELTA_NET
    | _EXPERTS
    | {"moe_intermediate_size": 24, "shared_expert_intermediate_size": 40},
    "gemma4_text": _GEMMA4
    | {"hidden_size_per_layer_input": 0, "attention_k_eq_v": True, "num_global_key_value_heads": 1}
    | {"enable_moe_block": True, "num_experts": 6, "top_k_experts": 2, "moe_intermediate_size": 24},
}
"""Mixtures of experts, which only train adapters."""
_VISION = dict.fromkeys(("hidden_size", "intermediate_size"), 16) | {"patch_size": 4}
_CLIP_VISION = _VISION | {"num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 64}
_QWEN_VISION = _VISION | {"depth": 1, "num_heads": 2, "out_hidden_size": 32}
MULTIMODAL: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "gemma3": (FAMILIES["gemma3_text"], _CLIP_VISION),
    "gemma4": (
        _GEMMA4
        | {"num_hidden_layers": 6, "layer_types": ["sliding_attention", "full_attention"] * 3}
        | {
            "num_kv_shared_layers": 2,
            "use_double_wide_mlp": True,
            "hidden_size_per_layer_input": 8,
        },
        _CLIP_VISION | {"num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 8},
    ),
    "mistral3": ({"model_type": "ministral3", "head_dim": 16}, _CLIP_VISION | {"head_dim": 8}),
    "qwen3_5": (_DELTA_NET, _QWEN_VISION),
    "qwen3_5_moe": (LORA_FAMILIES["qwen3_5_moe_text"], _QWEN_VISION),
}
"""The settings of each multimodal model's text tower and vision tower."""

_HOW_TO = ROOT / "docs" / "how-to" / "create.md"


def choose_auto_class(family: str) -> Any:
    """Return the class of transformers that loads a whole model of this family."""
    from transformers import AutoModelForCausalLM, AutoModelForImageTextToText

    return AutoModelForImageTextToText if family in MULTIMODAL else AutoModelForCausalLM


def choose_settings(family: str, **changes: Any) -> dict[str, Any]:
    """Return the keys of a tiny model's config.json, without its type."""
    settings = _SIZES | (FAMILIES | UNTIERED_FAMILIES | LORA_FAMILIES).get(family, {}) | changes
    if family in MULTIMODAL:
        text, vision = MULTIMODAL[family]
        settings = {"text_config": _SIZES | text | changes, "vision_config": dict(vision)}
    elif kinds := settings.get("layer_types"):
        settings["layer_types"] = (kinds * 9)[: settings["num_hidden_layers"]]
    return copy.deepcopy(settings)


def make_pretrained_model(family: str, **changes: Any) -> Any:
    """Build a model whose weights are large enough to expose a wrong computation."""
    from transformers import AutoConfig

    torch.manual_seed(0)
    config = AutoConfig.for_model(family, **choose_settings(family, **changes))
    model = choose_auto_class(family).from_config(config, dtype=torch.float32).eval()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.normal_(std=WEIGHT_STD) if parameter.ndim > 1 else parameter.add_(0.1)
        for name, parameter in model.named_parameters() if family.startswith("gemma4") else ():
            if name.endswith("k_norm.weight"):  # its attention leaves the scaling to this norm
                parameter.mul_(len(parameter) ** -0.5)
        for name, buffer in model.named_buffers():
            if name.endswith("layer_scalar"):
                buffer.fill_(0.8)
    return model


def store_pretrained_model(folder: Path, family: str, **changes: Any) -> Any:
    """Build a model and save it to `folder`, with tokenizer files."""
    model = make_pretrained_model(family, **changes)
    model.save_pretrained(folder)
    (folder / "tokenizer.json").write_text('{"version": "1.0"}')
    (folder / "chat_template.jinja").write_text("{{ messages }}")
    return model


def make_pretrained_run(folder: Path, family: str, *, lora: int = 0) -> RunConfig:
    """Create the documented fine-tuning run; `folder` then holds tokens/, known/ and run/.

    Its samples are shorter, and it has tiers if it can. A nonzero `lora` is the rank of a LoRA run.
    """
    (folder / "tokens").mkdir()
    tokens = np.frombuffer(Path(__file__).read_bytes() * 40, np.uint8)
    tokens.astype("<u2").tofile(folder / "tokens" / "text.bin")
    text = _HOW_TO.read_text().split("```toml\n")[1].split("```")[0]
    text = text.replace("sequence_length = 512", "sequence_length = 64")
    if not lora and family not in UNTIERED_FAMILIES:
        text += "\n[model]\nmax_tier = 1\n"
    if lora:
        text = re.sub("warmup_tokens = .*", "", text)
    (folder / "run.toml").write_text(text)
    store_pretrained_model(folder / "known", family)
    arguments = [
        "--from",
        folder / "known",
        "--data-dir",
        folder / "tokens",
        "--out",
        folder / "run",
    ]
    arguments += ["--lora-rank", lora] if lora else []
    result = CliRunner().invoke(run, ["create", str(folder / "run.toml"), *map(str, arguments)])
    assert result.exit_code == 0, result.output + repr(result.exception)
    assert f"start {folder / 'run'} --data-dir {folder / 'tokens'}\n" in result.output
    assert not lora or (folder / "run" / "base").samefile(folder / "known")
    return load_run_config(folder / "run" / "run.toml")
