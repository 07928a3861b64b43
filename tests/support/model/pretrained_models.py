"""Tiny random stand-ins for pretrained models, built and saved by `transformers`."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import torch
from click.testing import CliRunner

from psyche_p2p.cli.run.group import run
from psyche_p2p.config import RunConfig, load_run_config
from tests.support.paths import ROOT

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
FAMILIES: dict[str, dict[str, Any]] = {
    "llama": {"rope_parameters": _LLAMA3, "tie_word_embeddings": True},
    "mistral": {"head_dim": 16, "sliding_window": 8},
    "qwen2": {},
    "qwen3": {"head_dim": 16},
    "olmo2": {},
    "gemma3_text": {"head_dim": 16, "sliding_window": 8, "query_pre_attn_scalar": 16},
    "smollm3": {"no_rope_layer_interval": 2},
}
UNTIERED_FAMILIES: dict[str, dict[str, Any]] = {
    "gpt2": {"n_inner": 64},
    "gpt_neox": {},
    "phi3": {},
    "starcoder2": {},
}
"""Families whose FFN differs from Llama's, and which therefore have no tiers."""

_HOW_TO = ROOT / "docs" / "how-to" / "create.md"


def make_pretrained_model(family: str, **changes: Any) -> Any:
    """Build a model whose weights are large enough to expose a wrong computation."""
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    config = AutoConfig.for_model(
        family, **{**_SIZES, **(FAMILIES | UNTIERED_FAMILIES).get(family, {}), **changes}
    )
    make: Any = AutoModelForCausalLM.from_config
    model = make(config, dtype=torch.float32).eval()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.normal_(std=0.3) if parameter.ndim > 1 else parameter.add_(0.1)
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

    A nonzero `lora` is the rank of a LoRA run.
    """
    (folder / "tokens").mkdir()
    tokens = np.frombuffer(Path(__file__).read_bytes() * 40, np.uint8)
    tokens.astype("<u2").tofile(folder / "tokens" / "text.bin")
    text = _HOW_TO.read_text().split("```toml\n")[1].split("```")[0]
    if family in UNTIERED_FAMILIES:
        text = text.replace("max_tier = 1", "max_tier = 0")
    if lora:
        text = re.sub("warmup_tokens = .*", "", text).replace("1e-4", "1e-2")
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
