"""LoRA adapter shapes, and the forms of the base model, without torch.

A matrix W of a decoder layer gets two factors, A and B, and acts as W + alpha / rank * B A
(LoRA, arXiv 2106.09685). Only the factors are the run's parameters, so everything that peers send,
hash and aggregate is small, and the base model is frozen, and may be quantized.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import Enum
from typing import NamedTuple

from psyche_p2p.config import LoRAConfig, ModelConfig

INSIDE_BLOCKS = ".layers."
"""The substring by which a tensor's name shows that it belongs to a decoder layer."""
_WEIGHT = ".weight"
ROUTERS = (".mlp.gate", ".mlp.shared_expert_gate", ".router.proj")
"""The modules that score the experts of a pretrained MoE. They stay frozen and in float32."""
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
    return "model.embed_tokens.weight" if model.tie_word_embeddings else "lm_head.weight"


def find_layer(name: str) -> int:
    """Return the index of the decoder layer that a tensor belongs to."""
    return int(name.partition(INSIDE_BLOCKS)[2].partition(".")[0])


def without_adapter(model: ModelConfig) -> ModelConfig:
    """Return the config of the base model, with LoRA removed."""
    return model.model_copy(update={"lora": LoRAConfig()})


def is_adapted(name: str, shape: Shape) -> bool:
    """Return True if a tensor gets an adapter.

    Every matrix of a decoder layer does, except routers and routed experts. An adapter for each
    expert would multiply the update's size, and would see only a few tokens.
    """
    is_router = name.removesuffix(_WEIGHT).endswith(ROUTERS)
    return INSIDE_BLOCKS in name and len(shape) == 2 and not is_router


def is_experts(name: str) -> bool:
    """Return True if a tensor holds a matrix of each routed expert of a layer."""
    return name.endswith((".experts.gate_up_proj", ".experts.down_proj"))


def is_frozen_matrix(name: str, shape: Shape) -> bool:
    """Return True if a tensor is quantized in a run that quantizes, and can be offloaded."""
    return is_adapted(name, shape) or is_experts(name)


def is_token_table(name: str) -> bool:
    """Return True if a tensor has a row for each token: an embedding or the LM head."""
    return name.startswith(("model.embed_tokens", "lm_head"))


def adapter_shapes(base: Mapping[str, Shape], rank: int) -> Iterator[tuple[str, Shape]]:
    """Yield the name and shape of every LoRA factor for a base model's tensors."""
    for name, shape in base.items():
        if is_adapted(name, shape):
            layer = name.removesuffix(_WEIGHT)
            yield f"{layer}.lora_A.weight", (rank, shape[1])
            yield f"{layer}.lora_B.weight", (shape[0], rank)
