"""Tiny random checkpoints of current model families, with their real chat templates from TRL.

Nothing in the package knows these families. They stand for what users fine-tune. Running this
module writes the table of them into the guide.
"""

import re
from copy import deepcopy
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from torch import Tensor

from psyche_p2p.model.checkpoint.base_model import read_adapters
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.hf.build import load_pretrained
from psyche_p2p.model.nn.lora import adapted_model
from tests.support.model.chat_model import turn
from tests.support.paths import ROOT

GUIDE = ROOT / "docs" / "how-to" / "create.md"
VOCAB_SIZE = 512
TOKENS_1T = (40 + 11 * torch.arange(37))[None]
CHATS = [
    {
        "messages": turn("user", f"What follows {at}?")
        + turn("assistant", f"{at + 1}" + " ok" * (at % 7))
    }
    for at in range(80)
]
_HEADER = "| Tested families | Full fine-tuning | Packed chats are computed |"
_SPECIAL = r"<\|[a-z_\"]+\|?>|<[a-z_]+\|>|<(?:start|end)_of_turn>|\[/?[A-Z_]{4,}\]|</?think>"


@dataclass(frozen=True)
class Family:
    """A family's `model_type`, its template in TRL, and the settings of a tiny model."""

    model_type: str
    template: str
    text: dict[str, Any] = field(default_factory=dict)
    end_of_turn: str = "<|im_end|>"
    vision: dict[str, Any] | None = None
    """The settings of the vision tower, if the family is published with one."""
    outer: dict[str, Any] = field(default_factory=dict)

    def make_config(self) -> Any:
        from transformers import AutoConfig

        keys = {key: value for key, value in (_SIZES | self.text).items() if value is not None}
        if self.vision is not None:
            keys = {"text_config": keys, "vision_config": self.vision, **self.outer}
        return AutoConfig.for_model(self.model_type, **deepcopy(keys))


def _rope(kind: str = "default", **keys: Any) -> dict[str, Any]:
    return {"rope_parameters": {"rope_type": kind, "rope_theta": 1e6, **keys}}


_SIZES = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 4096,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "initializer_range": 0.08,
}
_HEAD = {"head_dim": 32}
_DELTA_NET = _HEAD | {
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
_QWEN3_5 = _DELTA_NET | _rope(
    partial_rotary_factor=0.25, mrope_section=[2, 1, 1], mrope_interleaved=True
)
_ROUTED = {"num_experts_per_tok": 2, "moe_intermediate_size": 32}
_QWEN_EXPERTS = _ROUTED | {"num_experts": 4, "shared_expert_intermediate_size": 32}
_SLIDING = _HEAD | {"sliding_window": 8, "layer_types": ["sliding_attention", "full_attention"] * 2}
_GEMMA4 = _SLIDING | {"global_head_dim": 64, "final_logit_softcapping": 30.0}
_PER_LAYER_INPUT = {"vocab_size_per_layer_input": VOCAB_SIZE, "hidden_size_per_layer_input": 16}
_ORIGINAL = {"original_max_position_embeddings": 256}
_TIED = {"tie_word_embeddings": True}
_TOWER = {"hidden_size": 32, "intermediate_size": 32}
_VISION = _TOWER | {"num_hidden_layers": 1, "num_attention_heads": 2}
_GEMMA_VISION = _VISION | {"num_key_value_heads": 2, "head_dim": 16}
_QWEN_VISION = _TOWER | {"depth": 1, "num_heads": 2, "out_hidden_size": 64}

FAMILIES = {
    "Gemma 3": Family(
        "gemma3",
        "gemma3",
        _SLIDING,
        "<end_of_turn>",
        _VISION | {"image_size": 28, "patch_size": 14},
        {"mm_tokens_per_image": 4},
    ),
    "Gemma 3n": Family(
        "gemma3n_text",
        "gemma3",
        _SLIDING
        | _PER_LAYER_INPUT
        | {"num_kv_shared_layers": 0, "laurel_rank": 8, "activation_sparsity_pattern": [0.0] * 4},
        "<end_of_turn>",
    ),
    "Gemma 4 E": Family(
        "gemma4",
        "gemma4_v5",
        _GEMMA4 | _PER_LAYER_INPUT | {"num_kv_shared_layers": 2, "use_double_wide_mlp": True},
        "<turn|>",
        _GEMMA_VISION,
    ),
    "Gemma 4 12B": Family(
        "gemma4_unified",
        "gemma4_v10",
        _SLIDING,
        "<turn|>",
        {"mm_embed_dim": 32, "output_proj_dims": 32, "mm_posemb_size": 8},
    ),
    "Gemma 4 MoE": Family(
        "gemma4",
        "gemma4_v10",
        _GEMMA4
        | {"hidden_size_per_layer_input": 0, "use_bidirectional_attention": "vision"}
        | {"attention_k_eq_v": True, "num_global_key_value_heads": 1, "enable_moe_block": True}
        | {"num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 32},
        "<turn|>",
        _GEMMA_VISION,
    ),
    "GLM-4.7-Flash": Family(
        "glm4_moe_lite",
        "glm4_7",
        _ROUTED
        | {"n_routed_experts": 4, "num_key_value_heads": 4, "kv_lora_rank": 16, "q_lora_rank": 16}
        | {"qk_rope_head_dim": 16, "qk_nope_head_dim": 16, "v_head_dim": 32},
        "<|user|>",
    ),
    "gpt-oss": Family(
        "gpt_oss",
        "gptoss",
        _HEAD | {"num_local_experts": 4, "num_experts_per_tok": 2},
        "<|return|>",
    ),
    "Granite 4 H": Family(
        "granitemoehybrid",
        "qwen2_5",
        {"layer_types": ["mamba", "attention", "mamba", "mamba"], "logits_scaling": 4.0}
        | {"mamba_n_heads": 4, "mamba_d_state": 16, "mamba_chunk_size": 16}
        | {"num_local_experts": 0, "num_experts_per_tok": 0, "shared_intermediate_size": 128},
    ),
    "Granite 4.1": Family(
        "granite", "qwen2_5", {"logits_scaling": 4.0, "embedding_multiplier": 12.0}
    ),
    "LFM2": Family(
        "lfm2", "lfm2_2_5_v5", {"layer_types": ["conv", "conv", "full_attention", "conv"]}
    ),
    "LFM3": Family("lfm3", "lfm3_v2", _HEAD),
    "Llama 3.2": Family(
        "llama",
        "llama3_2",
        _TIED
        | _rope("llama3", factor=32.0, low_freq_factor=1.0, high_freq_factor=4.0, **_ORIGINAL),
        "<|eot_id|>",
    ),
    "Llama 4": Family(
        "llama4_text",
        "llama3_2",
        _HEAD | {"num_local_experts": 2, "intermediate_size_mlp": 128},
        "<|eot_id|>",
    ),
    "Ministral 3": Family(
        "mistral3",
        "mistral_medium_3_5_v2",
        _HEAD
        | {"model_type": "ministral3"}
        | _rope("yarn", factor=16.0, llama_4_scaling_beta=0.1, **_ORIGINAL),
        "</s>",
        _VISION | {"model_type": "pixtral", "head_dim": 16},
    ),
    "Muse Glimmer": Family(
        "muse_glimmer",
        "muse_glimmer_v2",
        _HEAD,
        "<|eot|>",
        _VISION,
        {"out_hidden_size": 128, "projector_hidden_size": 32},
    ),
    "Nemotron 3": Family(
        "nemotron_h",
        "nemotron_3_nano",
        _HEAD
        | {"num_hidden_layers": None, "layers_block_type": ["mamba", "moe", "attention", "mamba"]}
        | {"mamba_num_heads": 4, "mamba_head_dim": 32, "ssm_state_size": 16, "chunk_size": 16}
        | {"n_groups": 1, "n_routed_experts": 4, "moe_intermediate_size": 32}
        | {"moe_shared_expert_intermediate_size": 32},
    ),
    "OLMo 3": Family("olmo3", "olmo3_instruct", {"sliding_window": 8}),
    "Phi-4-mini": Family(
        "phi3",
        "phi4_mini",
        _TIED
        | _ORIGINAL
        | _rope(
            "longrope",
            partial_rotary_factor=0.75,
            short_factor=[1.0] * 6,
            long_factor=[1.0, 1.5, 2.0, 4.0, 8.0, 16.0],
        ),
        "<|end|>",
    ),
    "Qwen3": Family("qwen3", "qwen3", _HEAD | _TIED),
    "Qwen3-MoE": Family("qwen3_moe", "qwen3_instruct_2507", _HEAD | _ROUTED | {"num_experts": 4}),
    "Qwen3-Next": Family("qwen3_next", "qwen3_instruct_2507", _DELTA_NET | _QWEN_EXPERTS),
    "Qwen3-VL": Family(
        "qwen3_vl",
        "qwen3_vl",
        _HEAD | _rope(mrope_section=[6, 5, 5], mrope_interleaved=True),
        vision=_QWEN_VISION | {"deepstack_visual_indexes": [0]},
    ),
    "Qwen3.5": Family("qwen3_5", "qwen3_5_think", _QWEN3_5, vision=_QWEN_VISION),
    "Qwen3.6-MoE": Family(
        "qwen3_5_moe",
        "qwen3_6_v2",
        _QWEN3_5 | _QWEN_EXPERTS | {"intermediate_size": None},
        vision=_QWEN_VISION,
    ),
    "Qwen4": Family(
        "qwen4",
        "qwen3_8_v2",
        _QWEN3_5 | {"hc_lowrank": 8, "indexer_n_heads": 2, "indexer_head_dim": 32},
        vision=_QWEN_VISION,
    ),
    "SmolLM3": Family("smollm3", "smollm3_v2"),
}
KINDS = ("Qwen3", "Gemma 4 E", "Granite 4 H", "gpt-oss", "Qwen3-Next", "Muse Glimmer")
"""One family of each kind: plain; multimodal with a soft cap; recurrent with a scale; experts that
are stored stacked; experts that are stored one by one; a text model without a class of its own.
"""


def write_family(folder: Path, family: Family, dtype: torch.dtype = torch.float32) -> Path:
    """Write a random model and a tokenizer, as transformers saves them."""
    from transformers import AutoModelForCausalLM, AutoModelForImageTextToText

    auto_class: Any = AutoModelForCausalLM if family.vision is None else AutoModelForImageTextToText
    torch.manual_seed(0)
    model = auto_class.from_config(family.make_config())
    model.to(dtype).save_pretrained(folder)
    _make_tokenizer(family).save_pretrained(folder)
    return folder


def _make_tokenizer(family: Family) -> Any:
    from transformers import PreTrainedTokenizerFast

    trl = find_spec("trl")
    assert trl is not None
    template = Path(str(trl.origin)).with_name("chat_templates") / f"{family.template}.jinja"
    source = template.read_text()
    marks = sorted({*re.findall(_SPECIAL, source)} - {family.end_of_turn})
    trainer: Any = trainers.BpeTrainer
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    settings = trainer(
        vocab_size=VOCAB_SIZE - 8,
        special_tokens=["<pad>", "<bos>", family.end_of_turn, *marks],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([str(CHATS), source], settings)
    wrap: Any = PreTrainedTokenizerFast
    return wrap(
        tokenizer_object=tokenizer,
        pad_token="<pad>",
        bos_token="<bos>",
        eos_token=family.end_of_turn,
        chat_template=source,
    )


def load_in_transformers(folder: Path) -> Any:
    """Load a model as its users do, and assert that no tensor is missing."""
    options = {"dtype": torch.float32, "experts_implementation": "eager"}
    model, report = load_pretrained(folder, output_loading_info=True, **options)
    assert not report["missing_keys"]
    return model


@torch.no_grad()
def compute_logits(model: Any) -> Tensor:
    """Return the logits of a model of transformers or peft for `TOKENS_1T`."""
    logits_1tv: Tensor = model.eval()(input_ids=TOKENS_1T, use_cache=False).logits
    return logits_1tv


def assert_equal_exports(base: Path, adapter: Path, merged: Path) -> None:
    """Assert that peft's adapter and transformers' merged model compute what was trained."""
    from peft import PeftModel

    stored = open_checkpoint(base)
    with torch.no_grad():
        trained_1tv = adapted_model(*read_adapters(adapter, stored), stored.read_tensor)(TOKENS_1T)
    effect = (trained_1tv - compute_logits(load_in_transformers(base))).norm()
    assert effect > 0.01 * trained_1tv.norm()
    for model in (
        PeftModel.from_pretrained(load_in_transformers(base), adapter),
        load_in_transformers(merged),
    ):
        assert (compute_logits(model) - trained_1tv).norm() < 1e-3 * effect


def render_table(scratch: Path) -> str:
    """Return the guide's table: the families, grouped by what the probes find."""
    rows: dict[str, list[str]] = {}
    for name, family in FAMILIES.items():
        probes = open_checkpoint(write_family(scratch / name, family)).config.pretrained.probes
        full = "with tiers" if probes.has_tiers else "without tiers"
        packing = "together" if probes.isolates_documents else "separately"
        rows.setdefault(f"{'no' if probes.experts_per_token else full} | {packing}", []).append(
            name
        )
    lines = [f"| {', '.join(rows[cells])} | {cells} |" for cells in sorted(rows, reverse=True)]
    return "\n".join([_HEADER, "|---|---|---|", *lines, "", ""])


if __name__ == "__main__":
    before, _, rest = GUIDE.read_text().partition(_HEADER)
    with TemporaryDirectory() as folder:
        GUIDE.write_text(before + render_table(Path(folder)) + rest.partition("\n\n")[2])
