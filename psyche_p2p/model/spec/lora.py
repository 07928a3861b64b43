"""LoRA adapter shapes, and the forms of the base model, without torch.

A matrix W of a decoder layer gets two factors, A and B, and acts as W + alpha / rank * B A
(LoRA, arXiv 2106.09685). Only the factors are the run's parameters, so everything that peers send,
hash and aggregate is small, and the base model is frozen, and may be quantized.
"""

import re
from collections.abc import Mapping
from enum import Enum
from functools import lru_cache
from typing import NamedTuple

from psyche_p2p.config import LoRAConfig, ModelConfig
from psyche_p2p.config.pretrained import EMBEDDING, HEAD, Role, parse_tensors

INSIDE_BLOCKS = ".layers."
"""The substring by which a tensor's name shows that it belongs to a decoder layer."""
_TOKEN_TABLE = re.compile(r"(model\.embed_tokens\w*|lm_head)\.weight")
Shape = tuple[int, ...]


class BasePrecision(Enum):
    """Storage format of the frozen base model."""

    STORED = "stored"
    """The checkpoint's own dtype."""
    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    INT8 = "int8"
    """Quantized with one scale per row."""
    NF4 = "nf4"
    """4-bit NormalFloat (QLoRA, arXiv 2305.14314)."""


class BaseForm(NamedTuple):
    """How a peer holds the frozen base model. Forms of the same values give the same gradient."""

    precision: BasePrecision
    recomputes: bool
    """True if activation checkpointing is enabled."""
    resident_layers: int | None = None
    """If set, only this many decoder layers stay on the device. The others, and the embeddings, are
    *offloaded*: each pass reads them from a file.
    """
    saves_on_host: bool = False
    """True if the layers' checkpointed inputs wait in host memory for the backward pass."""

    @property
    def offloads(self) -> bool:
        return self.resident_layers is not None

    def count_offloaded_layers(self, model: ModelConfig) -> int:
        """Count the decoder layers that each pass reads. Offloaded embeddings cost no time."""
        return 0 if self.resident_layers is None else model.num_layers - self.resident_layers

    def is_offloaded(self, model: ModelConfig, name: str) -> bool:
        """Return True if a matrix of a decoder layer, or a token table, is offloaded."""
        if self.resident_layers is None:
            return False
        if is_token_table(name):  # the head is needed twice for each chunk of logits
            return name != name_head(model)
        return find_layer(name) >= self.resident_layers


NF4_BLOCK = 64
"""Weights per NF4 quantization group; each group has its own scale."""


def name_head(model: ModelConfig) -> str:
    """Return the name of the tensor that computes the logits."""
    return EMBEDDING if model.tie_word_embeddings else HEAD


def find_layer(name: str) -> int:
    """Return the index of the decoder layer that a tensor belongs to."""
    return int(name.partition(INSIDE_BLOCKS)[2].partition(".")[0])


def without_adapter(model: ModelConfig) -> ModelConfig:
    """Return the config of the base model, with LoRA removed."""
    return model.model_copy(update={"lora": LoRAConfig()})


def find_role(model: ModelConfig, name: str) -> Role | None:
    """Return what a LoRA run does with a tensor of its base model; None if it just holds it.

    Every linear layer of a decoder layer gets an adapter. Routers and routed experts do not: an
    adapter for each expert would multiply the update's size, and would see only a few tokens.
    """
    if model.architecture == "transformers":
        return list_roles(model.pretrained.tensors, model.num_layers).get(name)
    return Role.LINEAR if name.endswith("_proj.weight") else None


@lru_cache(maxsize=16)
def list_roles(lines: tuple[str, ...], layers: int) -> Mapping[str, Role]:
    """Return the role of each tensor that has one in `model.pretrained.tensors`."""
    return {name: role for name, _, role in parse_tensors(lines, layers) if role is not None}


def has_experts(model: ModelConfig) -> bool:
    """Return True for a mixture of experts, pretrained or our own."""
    return bool(model.num_experts or model.pretrained.probes.experts_per_token)


def is_token_table(name: str) -> bool:
    """Return True if a tensor has a row for each token: an embedding or the LM head."""
    return bool(_TOKEN_TABLE.fullmatch(name))
