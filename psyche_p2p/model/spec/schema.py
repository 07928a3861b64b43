"""What tensors a model has, and its schema: what peers must agree on to train together.

The schema is the tier-0 form of the model, whatever slice a peer holds: every setting that changes
what is computed, and name, shape and type of every tensor. How weights are first drawn and which
tiers a run allows change neither, so they are not in it. No torch is needed to say any of this.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Mapping
from functools import lru_cache
from types import MappingProxyType

from psyche_p2p.config import ModelConfig
from psyche_p2p.errors import ModelError
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import SchemaHash, Tier
from psyche_p2p.model.spec.lora import adapter_shapes, without_adapter
from psyche_p2p.model.spec.tiers import UNIVERSAL, matformer_prefix_dim, tier_width
from psyche_p2p.text import is_printable

Schema = Mapping[str, str]
Shape = tuple[int, ...]
_FLOAT = "f64:"
_OF_EXPERTS = frozenset({"num_experts", "experts_per_token"})
_NOT_IN_SCHEMA = frozenset({"init_std", "max_tier", "pretrained", "lora"})


@lru_cache(maxsize=16)
def parameter_shapes(config: ModelConfig, held_tier: Tier = UNIVERSAL) -> Mapping[str, Shape]:
    """Name and shape of every parameter that is trained at a tier, sorted by name."""
    if config.lora.rank:
        base = parameter_shapes(without_adapter(config), held_tier)
        return MappingProxyType(dict(sorted(adapter_shapes(base, config.lora.rank))))
    return MappingProxyType(dict(sorted(_shapes(config, held_tier))))


def count_parameters(model: ModelConfig, tier: Tier = UNIVERSAL) -> int:
    """How many numbers a model has, sliced to a tier."""
    return sum(math.prod(shape) for shape in parameter_shapes(model, tier).values())


def model_schema(config: ModelConfig, dtypes: Mapping[str, str] | None = None) -> Schema:
    """The schema as sorted fields. Tensors whose type is not given are float32, as in training."""
    fields = {
        f"config.{key}": _field(value)
        for key, value in config.model_dump().items()
        if key not in _NOT_IN_SCHEMA and (config.num_experts or key not in _OF_EXPERTS)
    }
    if config.architecture == "transformers":
        fields["config.pretrained.config"] = config.pretrained.config
    if config.lora.rank:
        fields["config.lora.alpha"] = _field(config.lora.alpha)
        fields["config.lora.files"] = "; ".join(config.lora.files)
    for name, shape in parameter_shapes(config).items():
        fields[f"tensor.{name}"] = f"{(dtypes or {}).get(name, 'float32')}{list(shape)}"
    return dict(sorted(fields.items()))


def schema_hash(schema: Schema) -> SchemaHash:
    """BLAKE3 over all fields."""
    return SchemaHash(hash_parts("model schema", *_lines(schema)))


def encode_schema(schema: Schema) -> bytes:
    """The lines that are hashed, for peers to hand over when their hashes differ."""
    return b"\n".join(_lines(schema))


def decode_schema(data: bytes, source: str) -> Schema:
    """A schema from outside; a ModelError naming `source` for anything else."""
    try:
        lines = [line.partition("=") for line in data.decode().split("\n")]
    except UnicodeDecodeError as error:
        raise ModelError(f"{source} is not a model's schema") from error
    fields = {key: value for key, _, value in lines}
    if not all(key and equals and is_printable(key + value) for key, equals, value in lines):
        raise ModelError(f"{source} is not a model's schema")
    if list(fields) != sorted(key for key, _, _ in lines):
        raise ModelError(f"{source} is not a model's schema: its fields are not in order")
    return fields


def schema_differences(left: Schema, right: Schema) -> list[tuple[str, str, str]]:
    """Every field that differs, with both values; a field that one side lacks is '(none)' there."""
    return [
        (key, _readable(left.get(key)), _readable(right.get(key)))
        for key in sorted(left.keys() | right.keys())
        if left.get(key) != right.get(key)
    ]


def describe_schema_difference(ours: Schema, theirs: Schema) -> str:
    """The first field that differs, with both values; empty if none does."""
    for field, here, there in schema_differences(ours, theirs):
        return f"{field} is {there} there, {here} here"
    return ""


def _shapes(config: ModelConfig, held_tier: Tier) -> Iterator[tuple[str, Shape]]:
    if config.architecture in ("transformers", "custom"):
        yield from _listed_shapes(config, tier_width(config, held_tier))
        return
    embedding = (config.vocab_size, config.hidden_size)
    yield "model.embed_tokens.weight", embedding
    yield "model.norm.weight", (config.hidden_size,)
    if not config.tie_word_embeddings:
        yield "lm_head.weight", embedding
    for layer in range(config.num_layers):
        for name, shape in _block_shapes(config, tier_width(config, held_tier)):
            yield f"model.layers.{layer}.{name}", shape


def _listed_shapes(config: ModelConfig, width: int) -> Iterator[tuple[str, Shape]]:
    """What the run's configuration lists, because only the model's own class could work it out."""
    for line in config.pretrained.tensors:
        pattern, *numbers = line.split(" ")
        sizes, dimension = [int(number) for number in numbers], matformer_prefix_dim(pattern)
        if dimension is not None:
            sizes[dimension] = width
        for layer in range(config.num_layers if "*" in pattern else 1):
            yield pattern.replace("*", str(layer)), tuple(sizes)


def _block_shapes(config: ModelConfig, width: int) -> Iterator[tuple[str, Shape]]:
    hidden = config.hidden_size
    head_width = hidden // config.num_attention_heads
    queries = head_width * config.num_attention_heads
    keys = head_width * config.num_key_value_heads
    linear = {
        "self_attn.q_proj": (queries, hidden),
        "self_attn.k_proj": (keys, hidden),
        "self_attn.v_proj": (keys, hidden),
        "self_attn.o_proj": (hidden, queries),
    }
    experts = [f"experts.{number}." for number in range(config.num_experts)]
    for expert in [*experts, "shared_experts."] if experts else [""]:
        linear[f"mlp.{expert}gate_proj"] = linear[f"mlp.{expert}up_proj"] = (width, hidden)
        linear[f"mlp.{expert}down_proj"] = (hidden, width)
    if experts:
        yield "mlp.gate.weight", (config.num_experts, hidden)
        yield "mlp.gate.e_score_correction_bias", (config.num_experts,)
    for name, shape in linear.items():
        yield f"{name}.weight", shape
        if config.bias:
            yield f"{name}.bias", shape[:1]
    yield "input_layernorm.weight", (hidden,)
    yield "post_attention_layernorm.weight", (hidden,)


def _lines(schema: Schema) -> list[bytes]:
    return [f"{key}={value}".encode() for key, value in schema.items()]


def _field(value: object) -> str:
    """A value in its one spelling: a float by the digits of its IEEE-754 form."""
    if isinstance(value, float):
        return _FLOAT + struct.pack(">d", value).hex()
    return str(value)


def _readable(field: str | None) -> str:
    if field is None:
        return "(none)"
    if field.startswith(_FLOAT):
        try:
            (number,) = struct.unpack(">d", bytes.fromhex(field.removeprefix(_FLOAT)))
        except (ValueError, struct.error):
            return field  # another's, and none of our making
        return repr(number)
    return field
