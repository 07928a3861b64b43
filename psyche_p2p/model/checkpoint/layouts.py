"""The tensor layouts of published checkpoints: multimodal models, and experts stored one by one."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, TypeVar

from psyche_p2p.model.checkpoint.safetensors import StoredTensor
from psyche_p2p.model.spec.lora import Shape, is_experts

_TOWER = re.compile(r"^(model\.language_model|language_model\.model)\.")
_PARTS = {"gate_up_proj": ("gate_proj", "up_proj"), "down_proj": ("down_proj",)}
_MIXTRAL = {"mlp": "block_sparse_moe", "gate_proj": "w1", "down_proj": "w2", "up_proj": "w3"}
_UNSTACKED = ("mixtral", "olmoe", "qwen3_moe")
"""The families whose published checkpoints have separate tensors for each expert, as other programs
expect. In memory, a layer's experts are stacked into one tensor.
"""
T = TypeVar("T")


def name_in_text_tower(name: str) -> str:
    """Return the name that a multimodal model's tensor has in its text tower alone."""
    return _TOWER.sub("model.", name).removeprefix("language_model.")


def stack_experts(
    tensors: Mapping[str, StoredTensor], shapes: Mapping[str, Shape], config: Mapping[str, Any]
) -> dict[str, StoredTensor]:
    """Present each layer's experts as the stacked tensors in `shapes`, without reading them."""
    stacked = _rename(tensors, config, {theirs: ours for ours, theirs in _MIXTRAL.items()})
    for name in filter(is_experts, shapes.keys() - stacked.keys()):
        count, rows, columns = shapes[name]
        names = _name_parts(name, count)
        # The shape of one stored matrix. `gate_up_proj` is stored as two matrices per expert.
        shape = (count * rows // len(names), columns)
        if all(part in stacked and stacked[part].shape == shape for part in names):
            parts = tuple(map(stacked.pop, names))
            stacked[name] = replace(parts[0], shape=shapes[name], parts=parts)
    return stacked


def unstack_experts(shapes: Mapping[str, Shape], config: Mapping[str, Any]) -> dict[str, Shape]:
    """Return names and shapes in the layout that the family is published in.

    The values keep their order: a stacked tensor's bytes are those of its experts, one by one.
    """
    published: dict[str, Shape] = {}
    for name, shape in shapes.items():
        if is_experts(name) and config["model_type"] in _UNSTACKED:
            count, rows, columns = shape
            names = _name_parts(name, count)
            published |= dict.fromkeys(names, (count * rows // len(names), columns))
        else:
            published[name] = shape
    return _rename(published, config, _MIXTRAL)


def _name_parts(name: str, count: int) -> list[str]:
    path, _, kind = name.rpartition(".")
    return [f"{path}.{expert}.{part}.weight" for expert in range(count) for part in _PARTS[kind]]


def _rename(
    tensors: Mapping[str, T], config: Mapping[str, Any], words: Mapping[str, str]
) -> dict[str, T]:
    """Translate the tensor names of a Mixtral, which has its own words for its experts."""
    if config["model_type"] != "mixtral":
        return dict(tensors)
    return {
        ".".join(words.get(word, word) for word in name.split(".")): tensor
        for name, tensor in tensors.items()
    }
