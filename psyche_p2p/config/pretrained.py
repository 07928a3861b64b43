"""The syntax of `[model.pretrained]`: a plain config.json, and the lines that list its tensors.

A run's founder writes the config, which ends up in transformers and in every checkpoint. There a
value could name code or a repository on the Hub. So it holds only numbers, booleans and plain
words, and no key that steers the loader. What it means is for transformers to say, in the sandbox
(`model/hf/sandbox.py`).
"""

import json
import re
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any, NamedTuple

EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
LAYERS = "model.layers."
"""These are a run's names for any model's input embedding, LM head and list of decoder layers."""
_KEY = re.compile(r"[A-Za-z0-9]\w{0,63}|__float__", re.ASCII)
"""transformers writes an infinity as {"__float__": "Infinity"}. Its private keys begin with `_`."""
_WORD = re.compile(r"([\w*-][\w*.+-]{0,1023})?", re.ASCII)
"""Without a slash or a colon, it is no path and no URL. `M*-M` is a pattern of layers."""
_STEERS_LOADER = re.compile(
    r".*(implementation|remote_code|quantization|name_or_path).*|transformers.*|base_model_.*"
    r"|(auto|attribute)_map|sub_configs|(fusion|distributed|kernel)_config|use_kernels"
    r"|(torch_)?dtype|gradient_checkpointing|return_dict|output_(attentions|hidden_states)"
    r"|output_router_logits|num_labels|id2label|label2id"
)
"""The keys that say how to load or call a model, and not what it computes."""
_MAX_DEPTH = 8
_MAX_INTEGER = 1 << 63


class Role(Enum):
    """What a LoRA run does with a matrix of a decoder layer. Other tensors stay in float32."""

    LINEAR = "linear"
    """It gets an adapter, and can be quantized and offloaded."""
    TRANSPOSED = "transposed"
    """The same, for a matrix that has a row for each input, as in GPT-2."""
    FROZEN = "frozen"
    """It can be quantized and offloaded, but gets no adapter. With three dimensions, it holds a
    matrix for each routed expert.
    """
    ROUTER = "router"
    """It scores the experts, without autocast."""


class ListedTensor(NamedTuple):
    """A tensor of `model.pretrained.tensors`."""

    name: str
    shape: tuple[int, ...]
    role: Role | None = None


def keep_plain(values: Mapping[str, Any], depth: int = 0) -> dict[str, Any]:
    """Return a config.json without the keys that steer the loader or whose values are not plain."""
    kept = {}
    for key, value in values.items():
        if isinstance(value, dict) and depth < _MAX_DEPTH:
            value = keep_plain(value, depth + 1)
        if not steers_loader(key) and _is_plain(value, depth):
            kept[key] = value
    return kept


def steers_loader(key: str) -> bool:
    """Return whether a key of a config.json must never reach transformers."""
    return not _KEY.fullmatch(key) or bool(_STEERS_LOADER.fullmatch(key))


def _is_plain(value: Any, depth: int) -> bool:
    match value:
        case str():
            return bool(_WORD.fullmatch(value))
        case int() | float():
            return abs(value) < _MAX_INTEGER or (isinstance(value, float) and value - value == 0)
        case list():
            return depth < _MAX_DEPTH and all(_is_plain(item, depth + 1) for item in value)
        case dict():
            return depth < _MAX_DEPTH and keep_plain(value, depth + 1) == value
    return value is None


def parse_plain(text: str) -> dict[str, Any]:
    """Return the content of `model.pretrained.config`. Raises ValueError unless it is plain."""
    try:
        values = json.loads(text)
    except ValueError, RecursionError:
        values = None
    if not isinstance(values, dict) or not isinstance(values.get("model_type"), str):
        raise ValueError("must be a JSON object with a model_type")
    plain = keep_plain(values)
    for key, value in values.items():
        if key not in plain or plain[key] != value:
            raise ValueError(f"must not have this {key[:60]!a}, which could steer the loader")
    return plain


def parse_tensors(lines: tuple[str, ...], layers: int) -> Iterator[ListedTensor]:
    """Yield the tensors that these lines list for a model's first `layers` layers.

    A line is a name, its sizes, and perhaps a role. In place of a layer's number the name has `*`
    for all layers, or a list such as `0,2`.
    """
    for line in lines:
        pattern, *words = line.split(" ")
        role = Role(words.pop()) if words and words[-1].isalpha() else None
        shape = tuple(map(int, words))
        if not pattern.startswith(LAYERS):
            yield ListedTensor(pattern, shape, role)
            continue
        listed, _, rest = pattern.removeprefix(LAYERS).partition(".")
        numbers = range(layers) if listed == "*" else map(int, listed.split(","))
        for number in numbers:
            if number < layers:
                yield ListedTensor(f"{LAYERS}{number}.{rest}", shape, role)


def format_tensors(tensors: list[ListedTensor], layers: int) -> tuple[str, ...]:
    """Return the lines that `parse_tensors` reads."""
    lines = []
    numbers_by_rest: dict[str, list[str]] = {}
    for name, shape, role in tensors:
        words = [name, *map(str, shape)]
        line = " ".join(words if role is None else [*words, role.value])
        if name.startswith(LAYERS):
            number, _, rest = line.removeprefix(LAYERS).partition(".")
            numbers_by_rest.setdefault(rest, []).append(number)
        else:
            lines.append(line)
    for rest, numbers in numbers_by_rest.items():
        listed = "*" if len(numbers) == layers else ",".join(numbers)
        lines.append(f"{LAYERS}{listed}.{rest}")
    return tuple(sorted(lines))
