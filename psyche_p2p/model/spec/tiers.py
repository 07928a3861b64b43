"""Tiers: which part of a parameter a machine of each size holds, and how the parts line up.

Tier t uses the first `base >> t` units of every FFN (MatFormer, arXiv 2310.07707). A unit is a row
of `gate_proj` and `up_proj` and a column of `down_proj`; every other parameter is whole at every
tier.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from psyche_p2p.config import ModelConfig
from psyche_p2p.config.schema import CUSTOM_PREFIX
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import Tier

if TYPE_CHECKING:  # the peer beside the trainer uses this without torch
    from torch import Tensor

UNIVERSAL = Tier(0)
"""The tier of a full model, and of a checkpoint that every other tier can be cut from."""
_FEED_FORWARD = ".mlp."
_UNIT_DIMENSIONS = {"gate_proj.weight": 0, "up_proj.weight": 0, "down_proj.weight": 1}


def tier_width(config: ModelConfig, tier: Tier) -> int:
    """How many FFN units tier `tier` of this model uses."""
    if not 0 <= tier <= config.max_tier:
        raise ModelError(
            f"tier {tier} is not one of this model's tiers (0 to {config.max_tier})",
            _advise(config),
        )
    if config.bias and tier != UNIVERSAL:
        raise ModelError(
            "a model with biases has no tiers above 0", "set model.bias = false to slice it"
        )
    return config.intermediate_size >> tier


def _advise(config: ModelConfig) -> str:
    """For whoever asked for a tier that there is not, mostly because memory is short."""
    if config.lora.rank:
        return "use --tier 0, and --base-precision nf4 where memory is short"
    if config.max_tier == 0:
        return "each machine trains it whole: use --tier 0"
    return "choose one of these: the run's configuration has the last, model.max_tier"


def matformer_prefix_dim(name: str) -> int | None:
    """The dimension along which a parameter has a unit per FFN unit; None if it has none."""
    if name.startswith(CUSTOM_PREFIX):
        return None
    for suffix, dimension in _UNIT_DIMENSIONS.items():
        if _FEED_FORWARD in name and name.endswith(f".{suffix}"):
            return dimension
    return None


def view_slice(state: Mapping[str, Tensor], width: int) -> dict[str, Tensor]:
    """The parameters of the model with only the first `width` FFN units, where they are."""
    views = {}
    for name, tensor in state.items():
        dimension = matformer_prefix_dim(name)
        views[name] = tensor if dimension is None else tensor.narrow(dimension, 0, width)
    return views


def slice_state(state: Mapping[str, Tensor], width: int) -> dict[str, Tensor]:
    """The same in memory of their own.

    A view would keep the whole tensor alive, and with it the memory that slicing is for.
    """
    return {name: part.detach().clone() for name, part in view_slice(state, width).items()}


def merge_prefix(full: Mapping[str, Tensor], prefix: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The full model with everything that a slice holds taken from the slice."""
    merged = {}
    for name, tensor in full.items():
        dimension, part = matformer_prefix_dim(name), prefix[name]
        merged[name] = tensor.detach().clone()
        target = merged[name]
        if dimension is not None:
            target = target.narrow(dimension, 0, part.shape[dimension])
        target.copy_(part)
    return merged
