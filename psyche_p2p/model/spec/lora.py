"""Adapters: small matrices that are trained beside those of a model that stays as it is.

Every matrix W inside the decoder's blocks gets two, A and B, and counts as W + alpha / rank * B A
(LoRA, arXiv 2106.09685). They alone are the run's parameters, so all that peers send, hash and vote
on is small, and each may hold the model itself in as many bits as it has memory for. No torch is
needed here.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import NamedTuple

from psyche_p2p.config import LoRAConfig, ModelConfig

INSIDE_BLOCKS = ".layers."
ADAPTER_DEVIATION = 0.08
"""Of the first A, in every model: beside smaller numbers, votes of one size would be too large."""
_WEIGHT = ".weight"
Shape = tuple[int, ...]


class BasePrecision(Enum):
    """How a machine holds the model that is not trained: each as it can."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    INT8 = "int8"
    """With a factor a row."""
    NF4 = "nf4"
    """Four bits, for numbers that are normally distributed (QLoRA, arXiv 2305.14314)."""

    @property
    def block_bits(self) -> float:
        """What a weight inside the blocks takes."""
        return _BLOCK_BITS[self]

    @property
    def other_bits(self) -> int:
        """What an embedding takes."""
        return 32 if self is BasePrecision.FLOAT32 else 16


class BaseForm(NamedTuple):
    """How a machine goes about a model that it does not train."""

    precision: BasePrecision
    recomputes: bool
    """Whether activations are computed again instead of kept."""


NF4_BLOCK = 64
"""So many neighbours have a factor of their own."""
_BLOCK_BITS = {
    BasePrecision.FLOAT32: 32.0,
    BasePrecision.BFLOAT16: 16.0,
    BasePrecision.INT8: 8.0,
    BasePrecision.NF4: 4 + 32 / NF4_BLOCK,
}


def without_adapter(model: ModelConfig) -> ModelConfig:
    """The model that adapters are trained for."""
    return model.model_copy(update={"lora": LoRAConfig()})


def is_adapted(name: str, shape: Shape) -> bool:
    """Whether a tensor of the model gets an adapter: all matrices in blocks do."""
    return INSIDE_BLOCKS in name and len(shape) == 2


def adapter_shapes(base: Mapping[str, Shape], rank: int) -> Iterator[tuple[str, Shape]]:
    """Name and shape of every adapter of a model with these tensors."""
    for name, shape in base.items():
        if is_adapted(name, shape):
            layer = name.removesuffix(_WEIGHT)
            yield f"{layer}.lora_A.weight", (rank, shape[1])
            yield f"{layer}.lora_B.weight", (shape[0], rank)


def choose_alpha(model: ModelConfig, rank: int) -> float:
    """What makes the first A count as the peft library's with an alpha of twice the rank.

    There its deviation is 1 / sqrt(3 * columns).
    """
    return float(max(1, round(2 * rank / (ADAPTER_DEVIATION * math.sqrt(3 * model.hidden_size)))))


def estimate_base_bytes(base: Mapping[str, Shape], precision: BasePrecision) -> int:
    """What a model of these tensors takes while adapters are trained beside it.

    That is itself and, unless it is in float32, the matrix that is being multiplied with.
    """
    inside = [math.prod(shape) for name, shape in base.items() if is_adapted(name, shape)]
    others = sum(math.prod(shape) for shape in base.values()) - sum(inside)
    bits = sum(inside) * precision.block_bits + others * precision.other_bits
    return round(bits / 8) + (
        0 if precision is BasePrecision.FLOAT32 else 4 * max(inside, default=0)
    )
