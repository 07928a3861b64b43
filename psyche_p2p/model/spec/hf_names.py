"""Mapping between canonical (Llama-style) tensor names and those of GPT-2 and GPT-NeoX.

GPT-2's first layer is `transformer.h.0` and Pythia's is `gpt_neox.layers.0`. A run calls both
`model.layers.0`; checkpoint files keep the family's own names, so that other tools can load them.
`config` is always the content of a model's config.json.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

_CANONICAL_PREFIX = "model."
_HEAD = "lm_head"
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Naming:
    """The tensor names of one model family, mapped to the canonical ones."""

    prefix: str
    """Prefix of every name except the LM head's; some files omit it."""
    parts: Mapping[str, str]
    """The family's name of each module directly below the prefix, to its canonical name."""
    stored_head: str = _HEAD
    """The LM head's name in files; in a transformers model it is always `lm_head`."""

    def canonical(self, stored: str) -> str:
        part, dot, rest = stored.removeprefix(self.prefix).partition(".")
        if part == self.stored_head:
            return f"{_HEAD}{dot}{rest}"
        return f"{_CANONICAL_PREFIX}{self.parts.get(part, part)}{dot}{rest}"

    def in_hf_model(self, name: str) -> str:
        if not name.startswith(_CANONICAL_PREFIX):
            return name
        part, dot, rest = name.removeprefix(_CANONICAL_PREFIX).partition(".")
        known = {ours: theirs for theirs, ours in self.parts.items()}
        return f"{self.prefix}{known.get(part, part)}{dot}{rest}"

    def stored(self, name: str) -> str:
        if name.startswith(_CANONICAL_PREFIX):
            return self.in_hf_model(name)
        return self.stored_head + name.removeprefix(_HEAD)


_FAMILIES = {
    "gpt2": _Naming("transformer.", {"wte": "embed_tokens", "h": "layers"}),
    "gpt_neox": _Naming("gpt_neox.", {"embed_in": "embed_tokens"}, stored_head="embed_out"),
}


def has_other_names(config: Mapping[str, Any]) -> bool:
    """Return True if the model's family does not use Llama-style names."""
    return _find(config) is not None


def with_canonical_names(stored: Mapping[str, T], config: Mapping[str, Any]) -> dict[str, T]:
    """Rename tensors from their names in checkpoint files to the canonical ones."""
    return _rename(stored, config, _Naming.canonical)


def with_hf_names(state: Mapping[str, T], config: Mapping[str, Any]) -> dict[str, T]:
    """Rename tensors from canonical names to those of the transformers model."""
    return _rename(state, config, _Naming.in_hf_model)


def with_stored_names(state: Mapping[str, T], config: Mapping[str, Any]) -> dict[str, T]:
    """Rename tensors from canonical names to those in checkpoint files."""
    return _rename(state, config, _Naming.stored)


def canonical_module_name(part: str, config: Mapping[str, Any]) -> str:
    """Return the canonical name of a direct submodule of a transformers decoder."""
    naming = _find(config)
    return part if naming is None else naming.parts.get(part, part)


def _find(config: Mapping[str, Any]) -> _Naming | None:
    return _FAMILIES.get(str(config.get("model_type")))


def _rename(
    tensors: Mapping[str, T], config: Mapping[str, Any], change: Callable[[_Naming, str], str]
) -> dict[str, T]:
    naming = _find(config)
    if naming is None:
        return dict(tensors)
    return {change(naming, name): tensor for name, tensor in tensors.items()}


CONSTANTS = (
    ".rotary_emb.inv_freq",
    ".attn.bias",
    ".attn.masked_bias",
    ".attention.bias",
    ".attention.masked_bias",
)
"""Name suffixes of constant buffers that older checkpoints store and no model needs."""
