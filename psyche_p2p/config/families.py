"""The allowlist of pretrained models: each tested family and its config.json keys.

`model.pretrained.config` is written by a run's founder and ends up in `transformers` and in every
checkpoint. There a key can name code, a hub repository or an allocation of any size, so only the
keys below pass, each with a type and bounds. The tensors follow from these keys, which ties the
memory that `transformers` allocates to the parameter count that a joining peer is shown.

Of a multimodal model only the text tower is imported, so a run never has a nested configuration.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, lru_cache
from itertools import chain
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError, with_config
from typing_extensions import TypedDict

from psyche_p2p.config import family_tensors
from psyche_p2p.config.family_tensors import Sizes, Tensors

Values = Mapping[str, Any]
"""The content of a config.json."""
MAX_EXPERTS = 1 << 15  # summed over all layers: a peer lists or builds each before it trains
_FULL = "full_attention"
_ANY_OBJECT = TypeAdapter(dict[str, Any])


class UnsupportedModel(ValueError):
    """An error for a config.json in which `key`, or its value, is not on the allowlist."""

    def __init__(self, key: str, value: Any, reason: str) -> None:
        super().__init__(reason)
        self.key = key
        self.value = value
        self.reason = reason


def json_object(keys: Mapping[str, Any]) -> Any:
    """Return the pydantic type of a JSON object that has some of these keys and no others."""
    typed_dict: Any = TypedDict
    strict = with_config(ConfigDict(extra="forbid", strict=True))
    return strict(typed_dict("Object", dict(keys), total=False))


def _integer(least: int, most: int) -> Any:
    return Annotated[int, Field(ge=least, le=most)]


def _list(item: Any, longest: int) -> Any:
    return Annotated[list[item], Field(max_length=longest)]


# CamelCase names, such as `_Width`, are the types of single values. UPPER_CASE names, such as
# `_COMMON`, map keys to their types, and are shared by several families.
_Layers = _Heads = _Experts = _integer(1, 1024)
_Head = _integer(2, 1024)
_Width = _integer(8, 1 << 22)
_Positions = _integer(1, 1 << 20)
_TokenId = _integer(-1, 1 << 24)
_Fraction = Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)]
_Epsilon = Annotated[float, Field(gt=0, le=0.1, allow_inf_nan=False)]
_Factor = Annotated[float, Field(ge=1e-3, le=1e6, allow_inf_nan=False)]
_Theta = Annotated[float, Field(gt=1, le=1e18, allow_inf_nan=False)]
_Activation = Literal["silu", "relu", "relu2", "gelu", "gelu_new", "gelu_fast", "gelu_pytorch_tanh"]
_LayerTypes = _list(Literal["full_attention", "sliding_attention"], 1024) | None
_Window = _integer(2, 1 << 20) | None


def _rope(kinds: Any, **further: Any) -> Any:
    """Return the type of a `rope_parameters` of these kinds, which may have `further` keys."""
    factors = ("factor", "attention_factor", "low_freq_factor", "high_freq_factor")
    keys = {"rope_type": kinds, "type": kinds, "rope_theta": _Theta}
    keys |= dict.fromkeys((*factors, "beta_fast", "beta_slow"), _Factor)
    return json_object(keys | {"original_max_position_embeddings": _Positions} | further) | None


def _rotary(rope: Any) -> dict[str, Any]:
    """Return the keys of rotary embeddings, as transformers 5 and as transformers 4 spell them."""
    return {"rope_parameters": rope, "rope_scaling": rope, "rope_theta": _Theta}


_RopeKinds = Literal["default", "linear", "dynamic", "yarn", "llama3"]
_Rope = _rope(_RopeKinds)
_COMMON = {
    "transformers_version": Annotated[str, Field(pattern=r"^[0-9][0-9a-z.+]{0,31}$")],
    "vocab_size": _integer(2, 1 << 24),
    "tie_word_embeddings": bool,
    "initializer_range": Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)],
    "use_cache": bool,
    "bos_token_id": _TokenId | None,
    "eos_token_id": _TokenId | _list(_TokenId, 64) | None,
    "pad_token_id": _TokenId | None,
}
_SIZES = {
    "hidden_size": _Width,
    "num_hidden_layers": _Layers,
    "num_attention_heads": _Heads,
    "max_position_embeddings": _Positions,
}
_GPT2_SIZES = dict(zip(_SIZES, ("n_embd", "n_layer", "n_head", "n_positions"), strict=True))
_DECODER = _COMMON | _SIZES | {"attention_dropout": _Fraction}
_GROUPED = _DECODER | _rotary(_Rope) | {"num_key_value_heads": _Heads | None}
_LLAMA_LIKE = _GROUPED | {
    "head_dim": _Head | None,
    "hidden_act": _Activation,
    "rms_norm_eps": _Epsilon,
}
_SLIDING = {"use_sliding_window": bool, "sliding_window": _Window, "layer_types": _LayerTypes}
_QWEN = _LLAMA_LIKE | _SLIDING | {"max_window_layers": _integer(0, 1024)}
_ROUTED = {"num_experts": _Experts, "num_experts_per_tok": _Experts}
_GEMMA = _GROUPED | {
    "head_dim": _Head,
    "hidden_activation": _Activation,
    "rms_norm_eps": _Epsilon,
    "attention_bias": bool,
    "layer_types": _LayerTypes,
    "sliding_window": _integer(2, 1 << 20),
}
_PartialRope = _rope(Literal["default", "proportional"], partial_rotary_factor=_Fraction)
_Sections = Annotated[list[Annotated[int, Field(ge=0, le=512)]], Field(min_length=3, max_length=3)]
_QWEN3_5 = (
    _LLAMA_LIKE
    | _rotary(
        _rope(
            _RopeKinds,
            partial_rotary_factor=_Fraction,
            mrope_section=_Sections,
            mrope_interleaved=bool,
        )
    )
    | dict.fromkeys(("head_dim", "linear_key_head_dim", "linear_value_head_dim"), _Head)
    | dict.fromkeys(("linear_num_key_heads", "linear_num_value_heads"), _Heads)
    | {
        "attention_bias": bool,
        "partial_rotary_factor": _Fraction,
        "linear_conv_kernel_dim": _integer(1, 64),
        "layer_types": _list(Literal["full_attention", "linear_attention"], 1024) | None,
        "full_attention_interval": _Layers,
    }
)
_QWEN3_5_DEFAULTS = {
    "head_dim": 256,
    "attention_bias": False,
    "linear_conv_kernel_dim": 4,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "full_attention_interval": 4,
}
_PER_LAYER = ("layer_types", "no_rope_layers")
"""The keys whose lists have an entry for each layer."""


@dataclass(frozen=True, slots=True)
class Family:
    """One `model_type` of transformers."""

    model_class: str
    tensors: Callable[[Sizes], Tensors]
    keys: Mapping[str, Any]
    """The allowed keys and their types."""
    defaults: Values = field(default_factory=dict)
    """The values that transformers assumes for absent keys, where tensors depend on them."""
    aliases: Mapping[str, str] = field(default_factory=dict)
    """The family's own names for keys that most families share."""
    needs_lora: bool = False
    """True if full fine-tuning is unsupported. Nothing here balances or steps stacked experts, nor
    handles Gemma 4's per-layer embeddings and FFN widths.
    """


FAMILIES = {
    "llama": Family(
        "LlamaForCausalLM",
        family_tensors.list_llama,
        _LLAMA_LIKE | {"attention_bias": bool, "mlp_bias": bool, "pretraining_tp": _integer(1, 64)},
        {"hidden_act": "silu", "rms_norm_eps": 1e-6, "initializer_range": 0.02},
    ),
    "mistral": Family(
        "MistralForCausalLM",
        family_tensors.list_llama,
        _LLAMA_LIKE | {"sliding_window": _Window},
        {"num_key_value_heads": 8},
    ),
    "qwen2": Family(
        "Qwen2ForCausalLM", family_tensors.list_llama, _QWEN, {"num_key_value_heads": 32}
    ),
    "qwen3": Family(
        "Qwen3ForCausalLM",
        family_tensors.list_qwen3,
        _QWEN | {"attention_bias": bool},
        {"num_key_value_heads": 32, "head_dim": 128},
    ),
    "olmo2": Family(
        "Olmo2ForCausalLM", family_tensors.list_olmo, _LLAMA_LIKE | {"attention_bias": bool}
    ),
    "gemma3_text": Family(
        "Gemma3ForCausalLM",
        family_tensors.list_gemma3,
        _GEMMA
        | {
            "query_pre_attn_scalar": _integer(1, 1 << 16),
            "rope_parameters": json_object({"full_attention": _Rope, "sliding_attention": _Rope})
            | None,
            "rope_local_base_freq": _Theta,
            "sliding_window_pattern": _Layers,
            "_sliding_window_pattern": _Layers,
            "final_logit_softcapping": None,
            "attn_logit_softcapping": None,
            "use_bidirectional_attention": Literal[False] | None,
        },
        {"num_key_value_heads": 4, "head_dim": 256, "tie_word_embeddings": True},
    ),
    "smollm3": Family(
        "SmolLM3ForCausalLM",
        family_tensors.list_llama,
        _LLAMA_LIKE
        | _SLIDING
        | {
            "attention_bias": bool,
            "mlp_bias": bool,
            "no_rope_layers": _list(_integer(0, 1), 1024) | None,
            "no_rope_layer_interval": _Layers,
        },
        {"num_key_value_heads": 4, "tie_word_embeddings": True},
    ),
    "phi3": Family(
        "Phi3ForCausalLM",
        family_tensors.list_phi3,
        _GROUPED
        | _rotary(
            _rope(
                Literal["default", "longrope"],
                partial_rotary_factor=_Fraction,
                short_factor=_list(_Factor, 512),
                long_factor=_list(_Factor, 512),
            )
        )
        | {
            "hidden_act": _Activation,
            "rms_norm_eps": _Epsilon,
            "partial_rotary_factor": _Fraction,
            "original_max_position_embeddings": _Positions,
            "sliding_window": _Window,
            "resid_pdrop": _Fraction,
            "embd_pdrop": _Fraction,
        },
    ),
    "starcoder2": Family(
        "Starcoder2ForCausalLM",
        family_tensors.list_starcoder2,
        _GROUPED
        | {
            "hidden_act": _Activation,
            "norm_epsilon": _Epsilon,
            "use_bias": bool,
            "sliding_window": _Window,
            "residual_dropout": _Fraction,
            "embedding_dropout": _Fraction,
        },
        {"num_key_value_heads": 2, "use_bias": True, "tie_word_embeddings": True},
    ),
    "gpt_neox": Family(
        "GPTNeoXForCausalLM",
        family_tensors.list_gpt_neox,
        _DECODER
        | _rotary(_rope(_RopeKinds, partial_rotary_factor=_Fraction))
        | {
            "hidden_act": _Activation,
            "layer_norm_eps": _Epsilon,
            "attention_bias": bool,
            "use_parallel_residual": bool,
            "partial_rotary_factor": _Fraction,
            "rotary_pct": _Fraction,
            "rotary_emb_base": _Theta,
            "hidden_dropout": _Fraction,
        },
        {"attention_bias": True},
    ),
    "gpt2": Family(
        "GPT2LMHeadModel",
        family_tensors.list_gpt2,
        _COMMON
        | {alias: _SIZES[key] for key, alias in _GPT2_SIZES.items()}
        | dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), _Fraction)
        | {
            "n_inner": _Width | None,
            "activation_function": _Activation,
            "layer_norm_epsilon": _Epsilon,
            "scale_attn_weights": bool,
            "scale_attn_by_inverse_layer_idx": bool,
            "reorder_and_upcast_attn": bool,
        },
        {"tie_word_embeddings": True},
        _GPT2_SIZES,
    ),
    "ministral3": Family(
        "Ministral3ForCausalLM",
        family_tensors.list_llama,
        _LLAMA_LIKE
        | _rotary(
            _rope(
                _RopeKinds,
                mscale=_Factor,
                mscale_all_dim=_Factor,
                llama_4_scaling_beta=_Fraction,
                max_position_embeddings=_Positions,
            )
        )
        | {"head_dim": _Head, "sliding_window": _Window},
        {"num_key_value_heads": 8, "head_dim": 128},
    ),
    "qwen3_5_text": Family(
        "Qwen3_5ForCausalLM",
        family_tensors.list_qwen3_5,
        _QWEN3_5,
        _QWEN3_5_DEFAULTS | {"num_key_value_heads": 4},
    ),
    "qwen3_5_moe_text": Family(
        "Qwen3_5MoeForCausalLM",
        family_tensors.list_qwen3_5,
        _QWEN3_5
        | _ROUTED
        | dict.fromkeys(("moe_intermediate_size", "shared_expert_intermediate_size"), _Width),
        _QWEN3_5_DEFAULTS
        | {"num_key_value_heads": 2, "num_experts": 256, "num_experts_per_tok": 8}
        | {"moe_intermediate_size": 512, "shared_expert_intermediate_size": 512},
        needs_lora=True,
    ),
    "qwen3_moe": Family(
        "Qwen3MoeForCausalLM",
        family_tensors.list_qwen3,
        _LLAMA_LIKE
        | _ROUTED
        | {"attention_bias": bool, "norm_topk_prob": bool, "moe_intermediate_size": _Width}
        | {"use_sliding_window": bool, "sliding_window": _Window},
        {"num_key_value_heads": 4, "num_experts": 128, "num_experts_per_tok": 8}
        | {"moe_intermediate_size": 768},
        needs_lora=True,
    ),
    "mixtral": Family(
        "MixtralForCausalLM",
        family_tensors.list_llama,
        _LLAMA_LIKE
        | {
            "sliding_window": _Window,
            "num_local_experts": _Experts,
            "num_experts_per_tok": _Experts,
        },
        {"num_key_value_heads": 8, "num_local_experts": 8, "num_experts_per_tok": 2},
        {"num_experts": "num_local_experts"},
        needs_lora=True,
    ),
    "olmoe": Family(
        "OlmoeForCausalLM",
        family_tensors.list_olmo,
        {key: kind for key, kind in _LLAMA_LIKE.items() if key != "head_dim"}
        | _ROUTED
        | {"attention_bias": bool, "norm_topk_prob": bool, "clip_qkv": _Factor | None},
        {"num_experts": 64, "num_experts_per_tok": 8},
        needs_lora=True,
    ),
    "gemma4_text": Family(
        "Gemma4ForCausalLM",
        family_tensors.list_gemma4,
        _GEMMA
        | dict.fromkeys(("attention_k_eq_v", "use_double_wide_mlp", "enable_moe_block"), bool)
        | dict.fromkeys(("num_experts", "top_k_experts"), _Experts | None)
        | {
            "rope_parameters": json_object({_FULL: _PartialRope, "sliding_attention": _PartialRope})
            | None,
            "final_logit_softcapping": _Factor | None,
            "use_bidirectional_attention": Literal["vision"] | None,
            "global_head_dim": _Head,
            "num_global_key_value_heads": _Heads | None,
            "num_kv_shared_layers": _integer(0, 1023),
            "vocab_size_per_layer_input": _integer(2, 1 << 24),
            "hidden_size_per_layer_input": _integer(0, 1 << 16),
            "moe_intermediate_size": _Width | None,
        },
        dict.fromkeys(("attention_k_eq_v", "use_double_wide_mlp", "enable_moe_block"), False)
        | {"num_key_value_heads": 4, "head_dim": 256, "global_head_dim": 512}
        | {"vocab_size_per_layer_input": 262144, "hidden_size_per_layer_input": 256}
        | {"num_kv_shared_layers": 0, "full_attention_interval": 6, "tie_word_embeddings": True},
        {"num_experts_per_tok": "top_k_experts"},
        needs_lora=True,
    ),
}
MULTIMODAL: Mapping[str, Values] = {
    "gemma3": {"model_type": "gemma3_text", "vocab_size": 262208}
    | {"num_attention_heads": 8, "max_position_embeddings": 131072},
    "gemma4": {"model_type": "gemma4_text"},
    "mistral3": {"model_type": "mistral"},
    "qwen3_5": {"model_type": "qwen3_5_text"},
    "qwen3_5_moe": {"model_type": "qwen3_5_moe_text"},
}
"""The multimodal models, each with the keys that its published `text_config` may leave out."""

_INERT = frozenset(
    """
    _name_or_path _attn_implementation_autoset architectures auto_map cache_implementation dtype
    torch_dtype gradient_checkpointing output_past task_specific_params transformers.js_config
    unsloth_fixed unsloth_version is_llama_config is_decoder _num_labels id2label label2id
    classifier_dropout summary_activation summary_first_dropout summary_proj_to_labels summary_type
    summary_use_proj predict_special_tokens n_ctx pretraining_tp max_window_layers
    num_key_value_heads attention_probs_dropout_prob hidden_dropout_prob activation_function
    layer_norm_epsilon scale_attn_weights attention_softmax_in_fp32 scale_attention_softmax_in_fp32
    router_aux_loss_coef router_jitter_noise output_router_logits mamba_ssm_dtype
    mtp_num_hidden_layers mtp_use_dedicated_embeddings
    """.split()  # noqa: SIM905
)
"""Keys of published models that can be dropped: unless a model's family lists such a key, it does
not affect the loss.
"""
_NEUTRAL: Mapping[str, tuple[Any, ...]] = {
    **dict.fromkeys(("attention_bias", "mlp_bias", "lm_head_bias", "use_mrope"), (False,)),
    **dict.fromkeys(("rope_interleaved", "add_cross_attention", "n_special"), (False,)),
    **dict.fromkeys(("partial_rotary_factor", "full_attn_mod", "interpolate_factor"), (1,)),
    "attn_implementation": ("eager", "sdpa", "flash_attention_2"),
    "attn_output_gate": (True,),
    "output_gate_type": ("silu", "swish"),
    "decoder_sparse_step": (1,),
    "mlp_only_layers": ([],),
    "mlp_type": ("default",),
    "norm_type": ("layer_norm",),
}
"""Keys of published models that do not affect the loss while they have one of these values."""


def is_inert(key: str, value: Any) -> bool:
    """Return whether a key that a family does not list can be dropped from its config.json."""
    return value is None or key in _INERT or value in _NEUTRAL.get(key, ())


def is_multimodal(published: Values) -> bool:
    """Return whether a config.json is that of a supported multimodal model."""
    has_text_tower = isinstance(published.get("text_config"), dict)
    return has_text_tower and str(published.get("model_type")) in MULTIMODAL


def keeps_towers(published: Values) -> bool:
    """Return whether transformers loads the whole multimodal model even to generate text."""
    return is_multimodal(published) and not published["model_type"].startswith("qwen")


def take_text_config(published: Values) -> dict[str, Any]:
    """Return the config.json of a multimodal model's text tower; any other model's unchanged."""
    if not is_multimodal(published):
        return dict(published)
    outer = ("tie_word_embeddings", "eos_token_id", "quantization_config")
    shared = {key: published[key] for key in outer if published.get(key) is not None}
    return {**MULTIMODAL[published["model_type"]], **published["text_config"], **shared}


def import_pretrained(published: Values) -> str:
    """Return `model.pretrained.config` for a published config.json, without its inert keys.

    Raises:
        UnsupportedModel: The family or a remaining key is not on the allowlist.
    """
    family = _find_family(published)
    kept = {
        key: value
        for key, value in _respell(published, family).items()
        if key in family.keys or not is_inert(key, value)
    }
    text = json.dumps(kept | {"architectures": [family.model_class]})
    return json.dumps(parse_pretrained(text), sort_keys=True)


def _respell(published: Values, family: Family) -> Values:
    """Give keys that transformers renames on saving their published names again."""
    values = dict(published)
    if "num_experts" in family.keys and "num_local_experts" in values:
        values["num_experts"] = values.pop("num_local_experts")
    match values:
        case {
            "model_type": "gemma4_text",
            "per_layer_config": dict(own),
            "layer_types": list(kinds),
        }:
            # transformers saves the sizes of each full-attention layer. If they are all alike, the
            # two published keys say the same. Anything else stays, and is refused as unknown.
            first: Any = next(iter(own.values()), {})
            full = [layer for layer, kind in enumerate(kinds) if kind == _FULL]
            expected = {str(layer): first for layer in full if first}
            stated = {layer.lstrip("0") or "0": sizes for layer, sizes in own.items()}
            known_sizes = {"head_dim", "num_key_value_heads"}
            is_known = isinstance(first, dict) and first.keys() <= known_sizes
            if is_known and stated == expected:
                values["per_layer_config"] = None
                values["global_head_dim"] = first.get("head_dim", values.get("head_dim"))
                values["num_global_key_value_heads"] = first.get("num_key_value_heads")
    return values


def parse_pretrained(text: str) -> dict[str, Any]:
    """Return the validated content of `model.pretrained.config`.

    Raises:
        UnsupportedModel: The family, a key or a value is not on the allowlist.
    """
    try:
        content = _ANY_OBJECT.validate_json(text)
    except ValidationError as error:
        raise UnsupportedModel("", None, "must be a JSON object") from error
    family = _find_family(content)
    try:
        values: dict[str, Any] = _validator(content["model_type"]).validate_python(content)
    except ValidationError as error:
        detail = error.errors(include_url=False)[0]
        key = ".".join(map(str, detail["loc"]))
        reason = detail["msg"].removeprefix("Input ")
        if detail["type"] == "extra_forbidden":
            reason = f"is not a supported key of {content['model_type']} models"
        raise UnsupportedModel(key, detail["input"], reason) from error
    for key in ("vocab_size", *(family.aliases.get(size, size) for size in _SIZES)):
        if key not in values:
            raise UnsupportedModel(key, None, "is missing")
    _require_consistent(_resolve(values))
    return values


def describe_pretrained(values: Values, ffn_width: int) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Return the keys of a run's `[model]` and its tensor list for a validated config.json.

    A plain Llama runs in this project's own decoder, which is faster, and lists no tensors. A
    tensor that only some layers have lists their indices in place of the `*`.

    Args:
        values: The result of `parse_pretrained`.
        ffn_width: The FFN width at tier 0. It differs between slices, so `values` has none.
    """
    values = _resolve(values)
    hidden = values["hidden_size"]
    if values["model_type"] == "gpt2":
        ffn_width = values.get("n_inner") or 4 * hidden
    ffn_width = values.get("shared_expert_intermediate_size", ffn_width)
    model = {
        "architecture": "transformers",
        "vocab_size": values["vocab_size"],
        "hidden_size": hidden,
        "intermediate_size": ffn_width,
        "num_layers": values["num_hidden_layers"],
        "num_attention_heads": values["num_attention_heads"],
        "num_key_value_heads": values["num_key_value_heads"],
        "max_seq_len": values["max_position_embeddings"],
        "tie_word_embeddings": values.get("tie_word_embeddings", False),
        "num_experts": 0,
    }
    if _is_plain_llama(values):
        theta = (values.get("rope_parameters") or {}).get("rope_theta", values.get("rope_theta"))
        plain = {
            "architecture": "llama",
            "rope_theta": theta or 10000.0,
            "rms_norm_eps": values["rms_norm_eps"],
            "init_std": values["initializer_range"],
        }
        return model | plain, ()
    return model, _list_tensor_lines(values, ffn_width)


def _list_tensor_lines(values: Values, ffn_width: int) -> tuple[str, ...]:
    """Return `model.pretrained.tensors` for a resolved config.json."""
    hidden = values["hidden_size"]
    head = values["head_dim"]
    queries = values["num_attention_heads"] * head
    keys = values["num_key_value_heads"] * head
    layers = range(values["num_hidden_layers"])
    layers_by_tensor: dict[tuple[str, tuple[int, ...]], list[str]] = {}
    for layer in layers:
        sizes = Sizes(hidden, ffn_width, head, queries, keys, values, layer)
        for tensor in _find_family(values).tensors(sizes):
            layers_by_tensor.setdefault(tensor, []).append(str(layer))
    tables = ["model.embed_tokens.weight"]
    if not values.get("tie_word_embeddings"):
        tables.append("lm_head.weight")
    lines = [f"{name} {values['vocab_size']} {hidden}" for name in tables]
    for (name, shape), indices in layers_by_tensor.items():
        pattern = name if len(indices) == len(layers) else name.replace("*", ",".join(indices))
        lines.append(" ".join([pattern, *map(str, shape)]))
    return tuple(sorted(lines))


def keep_first_layers(text: str, layers: int) -> str:
    """Return `model.pretrained.config` of the same model cut off after `layers` decoder layers.

    If the model's kinds of layers have different tensors, the cut is moved on to just after the
    next full-attention layer.
    """
    values = parse_pretrained(text)
    full = _resolve(values)
    if "full_attention_interval" in full:
        kinds = full["layer_types"]
        values["layer_types"] = kinds
        later = range(layers - 1, len(kinds))
        layers = next((index + 1 for index in later if kinds[index] == _FULL), len(kinds))
    if shared := values.get("num_kv_shared_layers"):  # the sharing layers are the last ones
        dropped = full["num_hidden_layers"] - layers
        values["num_kv_shared_layers"] = max(0, shared - dropped)
    values |= {key: values[key][:layers] for key in _PER_LAYER if values.get(key)}
    depth = _find_family(values).aliases.get("num_hidden_layers", "num_hidden_layers")
    return json.dumps(values | {depth: layers}, sort_keys=True)


@lru_cache(maxsize=16)
def resolve_pretrained(text: str) -> Values:
    """Return `model.pretrained.config` with the sizes that transformers derives or assumes."""
    return _resolve(parse_pretrained(text))


def _find_family(values: Values) -> Family:
    name = values.get("model_type")
    if not isinstance(name, str) or name not in FAMILIES:
        known = dict.fromkeys(family.removesuffix("_text") for family in FAMILIES)
        reason = f"is not a supported model family ({', '.join(known)})"
        raise UnsupportedModel("model_type", name, reason)
    return FAMILIES[name]


@cache
def _validator(name: str) -> TypeAdapter[Any]:
    family = FAMILIES[name]
    model_class = Annotated[str, Field(pattern=f"^{family.model_class}$")]
    own = {"model_type": str, "architectures": _list(model_class, 1)}
    return TypeAdapter(json_object({**family.keys, **own}))


def _resolve(values: Values) -> dict[str, Any]:
    """Fill in the sizes that transformers derives, under the keys that most families use."""
    family = _find_family(values)
    full = {**family.defaults, **values}
    full |= {key: full.get(alias) for key, alias in family.aliases.items()}
    heads = full["num_attention_heads"]
    full["num_key_value_heads"] = full.get("num_key_value_heads") or heads
    full["head_dim"] = full.get("head_dim") or full["hidden_size"] // heads
    is_routed = full.get("enable_moe_block", "num_experts" in full)
    full["num_experts"] = full.get("num_experts") if is_routed else 0
    if "full_attention_interval" in full and full.get("layer_types") is None:
        interval = full["full_attention_interval"]
        is_gemma = full["model_type"] == "gemma4_text"
        other = "sliding_attention" if is_gemma else "linear_attention"
        depths = range(1, full["num_hidden_layers"] + 1)
        full["layer_types"] = [other if depth % interval else _FULL for depth in depths]
        if is_gemma:
            full["layer_types"][-1] = _FULL
    return full


def _require_consistent(values: Values) -> None:
    """Refuse the combinations that transformers accepts and then fails on in the forward pass."""
    heads = values["num_attention_heads"]
    layers = values["num_hidden_layers"]
    slides = "sliding_attention" in (values.get("layer_types") or ())
    has_window = values.get("sliding_window") and values.get("use_sliding_window")
    # Each rule is a key, a value that is true if the rule is broken, and the reason to show.
    rules = [
        ("num_key_value_heads", heads % values["num_key_value_heads"], "must divide the heads"),
        (
            "head_dim",
            not values["head_dim"] or (values["head_dim"] % 2 and values["model_type"] != "gpt2"),
            "must be even and above 0",
        ),
        (
            "pad_token_id",
            (values.get("pad_token_id") or 0) >= values["vocab_size"],
            "must be below vocab_size",
        ),
        (
            "layer_types",
            slides and not has_window and not values["model_type"].startswith("gemma"),
            "needs use_sliding_window and sliding_window",
        ),
        *(
            (key, len(values[key]) != layers, "must have an entry for each layer")
            for key in _PER_LAYER
            if values.get(key) is not None
        ),
    ]
    for key, is_broken, reason in chain(rules, _list_family_rules(values)):
        if is_broken:
            own_key = _find_family(values).aliases.get(key, key)
            raise UnsupportedModel(own_key, values.get(key), reason)


def _list_family_rules(values: Values) -> Iterator[tuple[str, Any, str]]:
    """Yield the rules that only some families have, in the form of `_require_consistent`.

    The caller stops at the first broken rule, so each rule may assume that the earlier ones hold.
    """
    experts = values["num_experts"]
    if experts != 0:  # None if Gemma 4 enables experts and does not count them
        required = ["num_experts", "num_experts_per_tok"]
        if "enable_moe_block" in values:
            required.append("moe_intermediate_size")
        for key in required:
            yield key, not values.get(key), "is missing"
        most = MAX_EXPERTS // values["num_hidden_layers"]
        yield "num_experts", experts > most, f"must be at most {most} with so many layers"
        yield "num_experts_per_tok", values["num_experts_per_tok"] > experts, "exceeds the experts"
    if key_heads := values.get("linear_num_key_heads"):
        rest = values["linear_num_value_heads"] % key_heads
        yield "linear_num_key_heads", rest, "must divide linear_num_value_heads"
    if values["model_type"] == "ministral3":
        for key in ("rope_parameters", "rope_scaling"):
            for needed in ("llama_4_scaling_beta", "original_max_position_embeddings"):
                is_missing = values.get(key) is not None and needed not in values[key]
                yield key, is_missing, f"needs {needed}"
    if values["model_type"] == "gemma4_text":
        kinds = values["layer_types"]
        shared = values["num_kv_shared_layers"]
        yield "layer_types", kinds[-1] != _FULL, f"must end with {_FULL}"
        unshared = set(kinds[: max(0, len(kinds) - shared)])
        yield "num_kv_shared_layers", unshared != set(kinds), "must leave a layer of each type"
        rest = values["num_attention_heads"] % (values.get("num_global_key_value_heads") or 1)
        yield "num_global_key_value_heads", rest, "must divide the heads"
        yield "global_head_dim", values["global_head_dim"] % 2, "must be even"
        is_short = values["vocab_size_per_layer_input"] < values["vocab_size"]
        is_used = values["hidden_size_per_layer_input"]
        yield "vocab_size_per_layer_input", is_used and is_short, "must be at least vocab_size"


def _is_plain_llama(values: Values) -> bool:
    """Return whether the built-in decoder computes the same as this model."""
    rope = values.get("rope_parameters") or {}
    return (
        values["model_type"] == "llama"
        and values["hidden_act"] == "silu"
        and not any(values.get(key) for key in ("attention_bias", "mlp_bias", "rope_scaling"))
        and rope.get("rope_type", rope.get("type", "default")) == "default"
        and values["head_dim"] * values["num_attention_heads"] == values["hidden_size"]
    )
