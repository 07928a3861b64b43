"""The allowlist of pretrained models: each tested family, its config.json keys and its tensors.

`model.pretrained.config` is written by a run's founder and ends up in `transformers` and in every
checkpoint. There a key can name code, a hub repository or an allocation of any size, so only the
keys below pass, each with a type and bounds. The tensors follow from these keys, which ties the
memory that `transformers` allocates to the parameter count that a joining peer is shown.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError, with_config
from typing_extensions import TypedDict

Values = Mapping[str, Any]
"""The content of a config.json."""
_Tensors = Iterator[tuple[str, tuple[int, ...]]]
_LAYER = "model.layers.*"
_ANY_OBJECT = TypeAdapter(dict[str, Any])


class UnsupportedModel(ValueError):
    """A config.json whose `key` is not on the allowlist, or has a value that is not."""

    def __init__(self, key: str, value: Any, reason: str) -> None:
        super().__init__(reason)
        self.key, self.value, self.reason = key, value, reason


def json_object(keys: Mapping[str, Any]) -> Any:
    """Return the pydantic type of a JSON object that has some of these keys and no others."""
    typed_dict: Any = TypedDict
    strict = with_config(ConfigDict(extra="forbid", strict=True))
    return strict(typed_dict("Object", dict(keys), total=False))


def _integer(least: int, most: int) -> Any:
    return Annotated[int, Field(ge=least, le=most)]


def _list(item: Any, longest: int) -> Any:
    return Annotated[list[item], Field(max_length=longest)]


_Layers = _Heads = _integer(1, 1024)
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
    "head_dim": _integer(2, 1024) | None,
    "hidden_act": _Activation,
    "rms_norm_eps": _Epsilon,
}
_SLIDING = {"use_sliding_window": bool, "sliding_window": _Window, "layer_types": _LayerTypes}
_QWEN = _LLAMA_LIKE | _SLIDING | {"max_window_layers": _integer(0, 1024)}
_PER_LAYER = ("layer_types", "no_rope_layers")


@dataclass(frozen=True, slots=True)
class _Sizes:
    """The dimensions that determine a family's tensor shapes."""

    hidden: int
    ffn: int
    head: int
    queries: int
    keys: int
    values: Values


def _module(name: str, *weight: int, bias: int = 0) -> _Tensors:
    yield f"{name}.weight", weight
    if bias:
        yield f"{name}.bias", (bias,)


def _norms(width: int, *names: str, bias: bool = False) -> _Tensors:
    for name in names:
        yield from _module(name, width, bias=width * bias)


def _linear(name: str, rows: int, columns: int, bias: bool = False) -> _Tensors:
    return _module(f"{_LAYER}.{name}", rows, columns, bias=rows * bias)


def _attention(sizes: _Sizes, bias: bool, output_bias: bool) -> _Tensors:
    for name, rows in (("q", sizes.queries), ("k", sizes.keys), ("v", sizes.keys)):
        yield from _linear(f"self_attn.{name}_proj", rows, sizes.hidden, bias)
    yield from _linear("self_attn.o_proj", sizes.hidden, sizes.queries, output_bias)


_INPUT_NORM, _ATTENTION_NORM = f"{_LAYER}.input_layernorm", f"{_LAYER}.post_attention_layernorm"
_FFN_NORMS = (f"{_LAYER}.pre_feedforward_layernorm", f"{_LAYER}.post_feedforward_layernorm")
_QUERY_NORM, _KEY_NORM = f"{_LAYER}.self_attn.q_norm", f"{_LAYER}.self_attn.k_norm"
_LLAMA_NORMS = (_INPUT_NORM, _ATTENTION_NORM, "model.norm")


def _llama(sizes: _Sizes, norms: tuple[str, ...] = _LLAMA_NORMS) -> _Tensors:
    bias, ffn_bias = (sizes.values.get(key, False) for key in ("attention_bias", "mlp_bias"))
    yield from _attention(sizes, bias or sizes.values["model_type"] == "qwen2", bias)
    yield from _linear("mlp.gate_proj", sizes.ffn, sizes.hidden, ffn_bias)
    yield from _linear("mlp.up_proj", sizes.ffn, sizes.hidden, ffn_bias)
    yield from _linear("mlp.down_proj", sizes.hidden, sizes.ffn, ffn_bias)
    yield from _norms(sizes.hidden, *norms)


def _qwen3(sizes: _Sizes) -> _Tensors:
    yield from _llama(sizes)
    yield from _norms(sizes.head, _QUERY_NORM, _KEY_NORM)


def _gemma3(sizes: _Sizes) -> _Tensors:
    yield from _qwen3(sizes)
    yield from _norms(sizes.hidden, *_FFN_NORMS)


def _olmo2(sizes: _Sizes) -> _Tensors:
    yield from _llama(sizes, (_ATTENTION_NORM, _FFN_NORMS[1], "model.norm"))
    yield from _norms(sizes.queries, _QUERY_NORM)
    yield from _norms(sizes.keys, _KEY_NORM)


def _phi3(sizes: _Sizes) -> _Tensors:
    yield from _linear("self_attn.qkv_proj", sizes.queries + 2 * sizes.keys, sizes.hidden)
    yield from _linear("self_attn.o_proj", sizes.hidden, sizes.queries)
    yield from _linear("mlp.gate_up_proj", 2 * sizes.ffn, sizes.hidden)
    yield from _linear("mlp.down_proj", sizes.hidden, sizes.ffn)
    yield from _norms(sizes.hidden, *_LLAMA_NORMS)


def _starcoder2(sizes: _Sizes) -> _Tensors:
    bias = sizes.values["use_bias"]
    yield from _attention(sizes, bias, bias)
    yield from _linear("mlp.c_fc", sizes.ffn, sizes.hidden, bias)
    yield from _linear("mlp.c_proj", sizes.hidden, sizes.ffn, bias)
    yield from _norms(sizes.hidden, *_LLAMA_NORMS, bias=True)


def _gpt_neox(sizes: _Sizes) -> _Tensors:
    hidden, bias = sizes.hidden, sizes.values["attention_bias"]
    yield from _linear("attention.query_key_value", 3 * hidden, hidden, bias)
    yield from _linear("attention.dense", hidden, hidden, bias)
    yield from _linear("mlp.dense_h_to_4h", sizes.ffn, hidden, bias=True)
    yield from _linear("mlp.dense_4h_to_h", hidden, sizes.ffn, bias=True)
    yield from _norms(hidden, _INPUT_NORM, _ATTENTION_NORM, "model.final_layer_norm", bias=True)


def _gpt2(sizes: _Sizes) -> _Tensors:
    hidden = sizes.hidden
    for name, inputs, outputs in (  # Conv1D stores its matrix transposed
        ("attn.c_attn", hidden, 3 * hidden),
        ("attn.c_proj", hidden, hidden),
        ("mlp.c_fc", hidden, sizes.ffn),
        ("mlp.c_proj", sizes.ffn, hidden),
    ):
        yield from _module(f"{_LAYER}.{name}", inputs, outputs, bias=outputs)
    yield from _module("model.wpe", sizes.values["n_positions"], hidden)
    yield from _norms(hidden, f"{_LAYER}.ln_1", f"{_LAYER}.ln_2", "model.ln_f", bias=True)


@dataclass(frozen=True, slots=True)
class Family:
    """One `model_type` of transformers."""

    model_class: str
    tensors: Callable[[_Sizes], _Tensors]
    """Yields all tensors but the embedding and the LM head, under this project's names."""
    keys: Mapping[str, Any]
    """The allowed keys and their types."""
    defaults: Values = field(default_factory=dict)
    """The values that transformers assumes for absent keys, where tensors depend on them."""
    aliases: Mapping[str, str] = field(default_factory=dict)
    """The family's own names for the keys of `_SIZES`."""


FAMILIES = {
    "llama": Family(
        "LlamaForCausalLM",
        _llama,
        _LLAMA_LIKE | {"attention_bias": bool, "mlp_bias": bool, "pretraining_tp": _integer(1, 64)},
        {"hidden_act": "silu", "rms_norm_eps": 1e-6, "initializer_range": 0.02},
    ),
    "mistral": Family(
        "MistralForCausalLM",
        _llama,
        _LLAMA_LIKE | {"sliding_window": _Window},
        {"num_key_value_heads": 8},
    ),
    "qwen2": Family("Qwen2ForCausalLM", _llama, _QWEN, {"num_key_value_heads": 32}),
    "qwen3": Family(
        "Qwen3ForCausalLM",
        _qwen3,
        _QWEN | {"attention_bias": bool},
        {"num_key_value_heads": 32, "head_dim": 128},
    ),
    "olmo2": Family("Olmo2ForCausalLM", _olmo2, _LLAMA_LIKE | {"attention_bias": bool}),
    "gemma3_text": Family(
        "Gemma3ForCausalLM",
        _gemma3,
        _GROUPED
        | {
            "head_dim": _integer(2, 1024),
            "hidden_activation": _Activation,
            "rms_norm_eps": _Epsilon,
            "attention_bias": bool,
            "query_pre_attn_scalar": _integer(1, 1 << 16),
            "rope_parameters": json_object({"full_attention": _Rope, "sliding_attention": _Rope})
            | None,
            "rope_local_base_freq": _Theta,
            "layer_types": _LayerTypes,
            "sliding_window": _integer(2, 1 << 20),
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
        _llama,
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
        _phi3,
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
        _starcoder2,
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
        _gpt_neox,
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
        _gpt2,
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
}

_INERT = frozenset(
    """
    _name_or_path _attn_implementation_autoset architectures auto_map cache_implementation dtype
    torch_dtype gradient_checkpointing output_past task_specific_params transformers.js_config
    unsloth_fixed unsloth_version is_llama_config is_decoder _num_labels id2label label2id
    classifier_dropout summary_activation summary_first_dropout summary_proj_to_labels summary_type
    summary_use_proj predict_special_tokens n_ctx pretraining_tp max_window_layers
    num_key_value_heads attention_probs_dropout_prob hidden_dropout_prob activation_function
    layer_norm_epsilon scale_attn_weights attention_softmax_in_fp32 scale_attention_softmax_in_fp32
    """.split()  # noqa: SIM905
)
"""Keys of published models that do not affect the loss of a family that does not list them."""
_NEUTRAL: Mapping[str, tuple[Any, ...]] = {
    **dict.fromkeys(("attention_bias", "mlp_bias", "lm_head_bias", "use_mrope"), (False,)),
    **dict.fromkeys(("rope_interleaved", "add_cross_attention", "n_special"), (False,)),
    **dict.fromkeys(("partial_rotary_factor", "full_attn_mod", "interpolate_factor"), (1,)),
    "attn_implementation": ("eager", "sdpa", "flash_attention_2"),
    "mlp_type": ("default",),
    "norm_type": ("layer_norm",),
}
"""Keys of published models that do not affect it while they have one of these values."""


def is_inert(key: str, value: Any) -> bool:
    """Return whether a key that a family does not list can be dropped from its config.json."""
    return value is None or key in _INERT or value in _NEUTRAL.get(key, ())


def import_pretrained(published: Values) -> str:
    """Return `model.pretrained.config` for a published config.json, without its inert keys.

    Raises:
        UnsupportedModel: The family or a remaining key is not on the allowlist.
    """
    family = _find_family(published)
    kept = {
        key: value
        for key, value in published.items()
        if key in family.keys or not is_inert(key, value)
    }
    text = json.dumps(kept | {"architectures": [family.model_class]})
    return json.dumps(parse_pretrained(text), sort_keys=True)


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
        key, reason = ".".join(map(str, detail["loc"])), detail["msg"].removeprefix("Input ")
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

    A plain Llama runs in this project's own decoder, which is faster, and lists no tensors.

    Args:
        values: The result of `parse_pretrained`.
        ffn_width: The FFN width at tier 0. It differs between slices, so `values` has none.
    """
    values = _resolve(values)
    hidden, heads, head = values["hidden_size"], values["num_attention_heads"], values["head_dim"]
    if values["model_type"] == "gpt2":
        ffn_width = values.get("n_inner") or 4 * hidden
    model = {
        "architecture": "transformers",
        "vocab_size": values["vocab_size"],
        "hidden_size": hidden,
        "intermediate_size": ffn_width,
        "num_layers": values["num_hidden_layers"],
        "num_attention_heads": heads,
        "num_key_value_heads": values["num_key_value_heads"],
        "max_seq_len": values["max_position_embeddings"],
        "tie_word_embeddings": values.get("tie_word_embeddings", False),
        "num_experts": 0,
    }
    if _is_plain_llama(values):
        theta = (values.get("rope_parameters") or {}).get("rope_theta", values.get("rope_theta"))
        plain = {"rope_theta": theta or 10000.0, "rms_norm_eps": values["rms_norm_eps"]}
        return model | plain | {
            "architecture": "llama",
            "init_std": values["initializer_range"],
        }, ()
    sizes = _Sizes(
        hidden, ffn_width, head, heads * head, values["num_key_value_heads"] * head, values
    )
    tensors = dict(FAMILIES[values["model_type"]].tensors(sizes))
    tensors["model.embed_tokens.weight"] = (values["vocab_size"], hidden)
    if not model["tie_word_embeddings"]:
        tensors["lm_head.weight"] = (values["vocab_size"], hidden)
    return model, tuple(" ".join([name, *map(str, tensors[name])]) for name in sorted(tensors))


def keep_first_layers(text: str, layers: int) -> str:
    """Return `model.pretrained.config` of the same model cut off after `layers` decoder layers."""
    values = parse_pretrained(text)
    values |= {key: values[key][:layers] for key in _PER_LAYER if values.get(key)}
    depth = _find_family(values).aliases.get("num_hidden_layers", "num_hidden_layers")
    return json.dumps(values | {depth: layers}, sort_keys=True)


def _find_family(values: Values) -> Family:
    name = values.get("model_type")
    if not isinstance(name, str) or name not in FAMILIES:
        raise UnsupportedModel(
            "model_type", name, f"is not a supported model family ({', '.join(FAMILIES)})"
        )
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
    full |= {key: values[alias] for key, alias in family.aliases.items()}
    heads = full["num_attention_heads"]
    full["num_key_value_heads"] = full.get("num_key_value_heads") or heads
    full["head_dim"] = full.get("head_dim") or full["hidden_size"] // heads
    return full


def _require_consistent(values: Values) -> None:
    """Refuse the combinations that transformers accepts and then fails on in the forward pass."""
    heads, layers = values["num_attention_heads"], values["num_hidden_layers"]
    slides = "sliding_attention" in (values.get("layer_types") or ())
    has_window = values.get("sliding_window") and values.get("use_sliding_window")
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
            slides and not has_window and values["model_type"] != "gemma3_text",
            "needs use_sliding_window and sliding_window",
        ),
        *(
            (key, len(values[key]) != layers, "must have an entry for each layer")
            for key in _PER_LAYER
            if values.get(key) is not None
        ),
    ]
    for key, is_broken, reason in rules:
        if is_broken:
            raise UnsupportedModel(key, values[key], reason)


def _is_plain_llama(values: Values) -> bool:
    rope = values.get("rope_parameters") or {}
    return (
        values["model_type"] == "llama"
        and values["hidden_act"] == "silu"
        and not any(values.get(key) for key in ("attention_bias", "mlp_bias", "rope_scaling"))
        and rope.get("rope_type", rope.get("type", "default")) == "default"
        and values["head_dim"] * values["num_attention_heads"] == values["hidden_size"]
    )
