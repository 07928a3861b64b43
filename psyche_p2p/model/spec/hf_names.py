"""What some families call the parts that nearly all others, and this project, name as Llama does.

GPT-2's first layer is `transformer.h.0`, that of Pythia `gpt_neox.layers.0`. Here both are
`model.layers.0`; files keep the names by which other programs find them. `config` is always the
content of a model's config.json.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

_OURS, _HEAD = "model.", "lm_head"
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Naming:
    """One family's names, each with ours."""

    prefix: str
    """Of all but the output layer; some files leave it out."""
    parts: Mapping[str, str]
    """The modules directly below it."""
    stored_head: str = _HEAD
    """The output layer in files; the library itself calls it as we do."""

    def ours(self, stored: str) -> str:
        part, dot, rest = stored.removeprefix(self.prefix).partition(".")
        if part == self.stored_head:
            return f"{_HEAD}{dot}{rest}"
        return f"{_OURS}{self.parts.get(part, part)}{dot}{rest}"

    def in_library(self, name: str) -> str:
        if not name.startswith(_OURS):
            return name
        part, dot, rest = name.removeprefix(_OURS).partition(".")
        known = {ours: theirs for theirs, ours in self.parts.items()}
        return f"{self.prefix}{known.get(part, part)}{dot}{rest}"

    def stored(self, name: str) -> str:
        if name.startswith(_OURS):
            return self.in_library(name)
        return self.stored_head + name.removeprefix(_HEAD)


_FAMILIES = {
    "gpt2": _Naming("transformer.", {"wte": "embed_tokens", "h": "layers"}),
    "gpt_neox": _Naming("gpt_neox.", {"embed_in": "embed_tokens"}, stored_head="embed_out"),
}


def has_other_names(config: Mapping[str, Any]) -> bool:
    """Whether this family has names of its own."""
    return _find(config) is not None


def with_our_names(stored: Mapping[str, T], config: Mapping[str, Any]) -> dict[str, T]:
    """What a model's files hold, under our names."""
    return _rename(stored, config, _Naming.ours)


def with_library_names(state: Mapping[str, T], config: Mapping[str, Any]) -> dict[str, T]:
    """Our tensors under the names that they have in the library's model."""
    return _rename(state, config, _Naming.in_library)


def with_stored_names(state: Mapping[str, T], config: Mapping[str, Any]) -> dict[str, T]:
    """Our tensors under the names that they have in files."""
    return _rename(state, config, _Naming.stored)


def name_part(part: str, config: Mapping[str, Any]) -> str:
    """What one of the parts of the library's decoder is called here."""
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
"""How names of tensors end that older files have and no model needs."""
