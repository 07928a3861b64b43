"""LoRA adapter shapes and base model memory estimates, without torch.

A matrix W of a decoder layer gets two factors, A and B, and acts as W + alpha / rank * B A
(LoRA, arXiv 2106.09685). Only the factors are the run's parameters, so everything that peers send,
hash and aggregate is small, and the base model is frozen, and may be quantized.
"""

from __future__ import annotations

import math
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

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    INT8 = "int8"
    """Quantized with one scale per row."""
    NF4 = "nf4"
    """4-bit NormalFloat (QLoRA, arXiv 2305.14314)."""

    @property
    def block_bits(self) -> float:
        """Bits per weight in the decoder layers."""
        return _BLOCK_BITS[self]

    @property
    def other_bits(self) -> int:
        """Bits per weight of the embeddings and the LM head."""
        return 32 if self is BasePrecision.FLOAT32 else 16


class BaseForm(NamedTuple):
    """A peer's memory settings for the frozen base model."""

    precision: BasePrecision
    recomputes: bool
    """True if activation checkpointing is enabled."""


NF4_BLOCK = 64
"""Weights per NF4 quantization group; each group has its own scale."""
_BLOCK_BITS = {
    BasePrecision.FLOAT32: 32.0,
    BasePrecision.BFLOAT16: 16.0,
    BasePrecision.INT8: 8.0,
    BasePrecision.NF4: 4 + 32 / NF4_BLOCK,
}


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


def estimate_base_bytes(base: Mapping[str, Shape], precision: BasePrecision) -> int:
    """Estimate the memory of a frozen base model with these tensors.

    Unless it is stored in float32, this includes one dequantized copy of its largest matrix.
    """
    sizes = {name: math.prod(shape) for name, shape in base.items()}
    inside = [sizes[name] for name in base if is_adapted(name, base[name]) or is_experts(name)]
    tables = sum(sizes[name] for name in base if is_token_table(name))
    bits = sum(inside) * precision.block_bits + tables * precision.other_bits
    bits += (sum(sizes.values()) - sum(inside) - tables) * 32  # norms, biases and routers
    if precision is BasePrecision.FLOAT32:  # stacked experts are read in their stored dtype
        copies = [sizes[name] // 2 for name in base if is_experts(name)]
    else:
        copies = inside
    return round(bits / 8) + 4 * max(copies, default=0)
