"""The tensors of each pretrained model family, as transformers builds them.

Each `list_` function yields the name and shape of the tensors of one decoder layer and of the
tensors outside the layers, except for the embedding and the LM head. A layer's routed experts are
stacked into two 3-D tensors.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

Tensors = Iterator[tuple[str, tuple[int, ...]]]
LAYER = "model.layers.*"


@dataclass(frozen=True, slots=True)
class Sizes:
    """The dimensions that determine the tensor shapes of one decoder layer."""

    hidden: int
    ffn: int
    head: int
    """The width of one attention head."""
    queries: int
    """The width of all query heads together."""
    keys: int
    """The width of all key heads together, and of all value heads."""
    values: Mapping[str, Any]
    """The model's config.json, with the sizes that transformers derives."""
    layer: int
    """The layer's index."""


def _module(name: str, *weight: int, bias: int = 0) -> Tensors:
    """Yield a weight of this shape, and a bias of the width `bias` unless that is 0."""
    yield f"{name}.weight", weight
    if bias:
        yield f"{name}.bias", (bias,)


def _norms(width: int, *names: str, bias: bool = False) -> Tensors:
    for name in names:
        yield from _module(name, width, bias=width if bias else 0)


def _linear(name: str, rows: int, columns: int, *, bias: bool = False) -> Tensors:
    return _module(f"{LAYER}.{name}", rows, columns, bias=rows if bias else 0)


def _attention(sizes: Sizes, *, bias: bool, output_bias: bool, is_gated: bool = False) -> Tensors:
    query_rows = 2 * sizes.queries if is_gated else sizes.queries  # it also projects to the gate
    for name, rows in (("q", query_rows), ("k", sizes.keys), ("v", sizes.keys)):
        yield from _linear(f"self_attn.{name}_proj", rows, sizes.hidden, bias=bias)
    yield from _linear("self_attn.o_proj", sizes.hidden, sizes.queries, bias=output_bias)


def _gated(name: str, hidden: int, width: int, *, bias: bool = False) -> Tensors:
    yield from _linear(f"{name}.gate_proj", width, hidden, bias=bias)
    yield from _linear(f"{name}.up_proj", width, hidden, bias=bias)
    yield from _linear(f"{name}.down_proj", hidden, width, bias=bias)


def _experts(sizes: Sizes, name: str) -> Tensors:
    count = sizes.values["num_experts"]
    width = sizes.values.get("moe_intermediate_size", sizes.ffn)
    yield f"{LAYER}.{name}.gate_up_proj", (count, 2 * width, sizes.hidden)
    yield f"{LAYER}.{name}.down_proj", (count, sizes.hidden, width)


def _feed_forward(sizes: Sizes) -> Tensors:
    """Yield a layer's `mlp`: dense, or a router with experts. Gemma 4 has both side by side."""
    values = sizes.values
    if not values["num_experts"] or "enable_moe_block" in values:
        yield from _gated("mlp", sizes.hidden, sizes.ffn, bias=values.get("mlp_bias", False))
        return
    yield from _linear("mlp.gate", values["num_experts"], sizes.hidden)
    yield from _experts(sizes, "mlp.experts")
    if "shared_expert_intermediate_size" in values:
        yield from _gated("mlp.shared_expert", sizes.hidden, sizes.ffn)
        yield from _linear("mlp.shared_expert_gate", 1, sizes.hidden)


_INPUT_NORM, _ATTENTION_NORM = f"{LAYER}.input_layernorm", f"{LAYER}.post_attention_layernorm"
_FFN_NORMS = (f"{LAYER}.pre_feedforward_layernorm", f"{LAYER}.post_feedforward_layernorm")
_QUERY_NORM, _KEY_NORM = f"{LAYER}.self_attn.q_norm", f"{LAYER}.self_attn.k_norm"
_LLAMA_NORMS = (_INPUT_NORM, _ATTENTION_NORM, "model.norm")


def list_llama(sizes: Sizes, norms: tuple[str, ...] = _LLAMA_NORMS) -> Tensors:
    bias = sizes.values.get("attention_bias", False)
    is_qwen2 = sizes.values["model_type"] == "qwen2"  # always has biases on q, k and v
    yield from _attention(sizes, bias=bias or is_qwen2, output_bias=bias)
    yield from _feed_forward(sizes)
    yield from _norms(sizes.hidden, *norms)


def list_qwen3(sizes: Sizes) -> Tensors:
    yield from list_llama(sizes)
    yield from _norms(sizes.head, _QUERY_NORM, _KEY_NORM)


def list_gemma3(sizes: Sizes) -> Tensors:
    yield from list_qwen3(sizes)
    yield from _norms(sizes.hidden, *_FFN_NORMS)


def list_olmo(sizes: Sizes) -> Tensors:
    after = (_ATTENTION_NORM, _FFN_NORMS[1], "model.norm")  # OLMo 2 norms outputs, not inputs
    yield from list_llama(sizes, after if sizes.values["model_type"] == "olmo2" else _LLAMA_NORMS)
    yield from _norms(sizes.queries, _QUERY_NORM)
    yield from _norms(sizes.keys, _KEY_NORM)


def list_phi3(sizes: Sizes) -> Tensors:
    yield from _linear("self_attn.qkv_proj", sizes.queries + 2 * sizes.keys, sizes.hidden)
    yield from _linear("self_attn.o_proj", sizes.hidden, sizes.queries)
    yield from _linear("mlp.gate_up_proj", 2 * sizes.ffn, sizes.hidden)
    yield from _linear("mlp.down_proj", sizes.hidden, sizes.ffn)
    yield from _norms(sizes.hidden, *_LLAMA_NORMS)


def list_starcoder2(sizes: Sizes) -> Tensors:
    bias = sizes.values["use_bias"]
    yield from _attention(sizes, bias=bias, output_bias=bias)
    yield from _linear("mlp.c_fc", sizes.ffn, sizes.hidden, bias=bias)
    yield from _linear("mlp.c_proj", sizes.hidden, sizes.ffn, bias=bias)
    yield from _norms(sizes.hidden, *_LLAMA_NORMS, bias=True)


def list_gpt_neox(sizes: Sizes) -> Tensors:
    hidden = sizes.hidden
    bias = sizes.values["attention_bias"]
    yield from _linear("attention.query_key_value", 3 * hidden, hidden, bias=bias)
    yield from _linear("attention.dense", hidden, hidden, bias=bias)
    yield from _linear("mlp.dense_h_to_4h", sizes.ffn, hidden, bias=True)
    yield from _linear("mlp.dense_4h_to_h", hidden, sizes.ffn, bias=True)
    yield from _norms(hidden, _INPUT_NORM, _ATTENTION_NORM, "model.final_layer_norm", bias=True)


def list_gpt2(sizes: Sizes) -> Tensors:
    hidden = sizes.hidden
    for name, inputs, outputs in (  # Conv1D stores its matrix transposed
        ("attn.c_attn", hidden, 3 * hidden),
        ("attn.c_proj", hidden, hidden),
        ("mlp.c_fc", hidden, sizes.ffn),
        ("mlp.c_proj", sizes.ffn, hidden),
    ):
        yield from _module(f"{LAYER}.{name}", inputs, outputs, bias=outputs)
    yield from _module("model.wpe", sizes.values["n_positions"], hidden)
    yield from _norms(hidden, f"{LAYER}.ln_1", f"{LAYER}.ln_2", "model.ln_f", bias=True)


def list_qwen3_5(sizes: Sizes) -> Tensors:
    values = sizes.values
    hidden = sizes.hidden
    yield from _norms(hidden, *_LLAMA_NORMS)
    yield from _feed_forward(sizes)
    if values["layer_types"][sizes.layer] == "full_attention":
        bias = values["attention_bias"]
        yield from _attention(sizes, bias=bias, output_bias=bias, is_gated=True)
        yield from _norms(sizes.head, _QUERY_NORM, _KEY_NORM)
        return
    # The other layers are Gated DeltaNets. Their convolution mixes queries, keys and values.
    heads = values["linear_num_value_heads"]
    head = values["linear_value_head_dim"]
    mixed = 2 * values["linear_num_key_heads"] * values["linear_key_head_dim"] + heads * head
    for name, rows in (("qkv", mixed), ("z", heads * head), ("a", heads), ("b", heads)):
        yield from _linear(f"linear_attn.in_proj_{name}", rows, hidden)
    yield from _linear("linear_attn.out_proj", hidden, heads * head)
    yield from _module(f"{LAYER}.linear_attn.conv1d", mixed, 1, values["linear_conv_kernel_dim"])
    yield from _norms(head, f"{LAYER}.linear_attn.norm")
    yield from ((f"{LAYER}.linear_attn.{name}", (heads,)) for name in ("A_log", "dt_bias"))


def list_gemma4(sizes: Sizes) -> Tensors:
    values = sizes.values
    hidden = sizes.hidden
    layers = values["num_hidden_layers"]
    absent: tuple[str, ...] = ()  # prefixes of Gemma 3's attention tensors that this layer lacks
    if values["layer_types"][sizes.layer] == "full_attention":
        head = values["global_head_dim"]
        kv_heads = values["num_key_value_heads"]
        if values["attention_k_eq_v"]:  # the keys' projection gives the values too
            kv_heads = values.get("num_global_key_value_heads") or kv_heads
            absent = ("v_",)
        queries = values["num_attention_heads"] * head
        sizes = replace(sizes, head=head, queries=queries, keys=kv_heads * head)
    if sizes.layer >= layers - values["num_kv_shared_layers"]:
        absent = ("k_", "v_")  # it attends to an earlier layer's keys and values
        if values["use_double_wide_mlp"]:
            sizes = replace(sizes, ffn=2 * sizes.ffn)
    for name, shape in list_gemma3(sizes):
        if not name.removeprefix(f"{LAYER}.self_attn.").startswith(absent):
            yield name, shape
    yield f"{LAYER}.layer_scalar", (1,)
    if own := values["hidden_size_per_layer_input"]:  # per-layer embeddings
        tokens = values["vocab_size_per_layer_input"]
        yield from _module("model.embed_tokens_per_layer", tokens, layers * own)
        yield from _module("model.per_layer_model_projection", layers * own, hidden)
        yield from _norms(own, "model.per_layer_projection_norm")
        yield from _linear("per_layer_input_gate", own, hidden)
        yield from _linear("per_layer_projection", hidden, own)
        yield from _norms(hidden, f"{LAYER}.post_per_layer_input_norm")
    if count := values["num_experts"]:
        yield from _experts(sizes, "experts")
        yield from _linear("router.proj", count, hidden)
        yield f"{LAYER}.router.scale", (hidden,)
        yield f"{LAYER}.router.per_expert_scale", (count,)
        before, after = _FFN_NORMS
        yield from _norms(hidden, f"{before}_2", f"{after}_1", f"{after}_2")
