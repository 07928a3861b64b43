"""Which GPUs can train a LoRA run, and what offloading costs them. All of it is computed.

Each card gets the placement that its peer would plan. While a slice of an offloaded layer crosses
the bus the GPU waits, so:

    step_ratio = 1 + seconds on the bus / seconds of matmuls, for one sample
"""

import math
from dataclasses import dataclass

from psyche_p2p.config import ModelConfig, Quantization, RunConfig
from psyche_p2p.model.spec.lora import is_token_table, without_adapter
from psyche_p2p.model.spec.memory import Device, estimate_bytes, estimate_teacher_bytes
from psyche_p2p.model.spec.placement import (
    Placement,
    count_quantized_bytes,
    estimate_ram_bytes,
    estimate_transfer_s,
    find_least_form,
    plan_placement,
)
from psyche_p2p.model.spec.schema import list_frozen_matrices, parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.permission.footprint import estimate_node_bytes

_CARDS_GB = (4, 6, 8, 12, 16, 24, 32, 48, 80)
"""The sizes in which GPUs are sold, which count in GiB."""
_COMMON_CARD_GB = 12
"""The GPU for which the default quantization and sequence length are chosen."""
_TAKEN_BYTES = 10**9
"""What the driver and the desktop take of a card."""
_RAMS_GB = (8, 16, 32, 64, 128, 256, 512)
_GPU = Device("cuda", is_bfloat16=True)
_FLOPS = (20e12, 100e12)
"""The assumed bf16 throughput of a slow card and of a fast one, such as an RTX 3060 and a 4090."""
_FLOPS_PER_WEIGHT = 6
"""For each token: a multiplication and an addition in the forward, recomputed and backward pass."""


@dataclass(frozen=True, slots=True)
class CardFit:
    """How a card of one size trains a LoRA run."""

    card_gb: int
    offloaded_layers: int
    ram_bytes: int
    """The host memory with which the peer never waits for its disk."""
    step_ratio: tuple[float, ...]
    """The time with offloading as a multiple of the time without, on a slow and on a fast card."""


@dataclass(frozen=True, slots=True)
class BaseFit:
    """What a LoRA run's base model asks of a peer with a GPU, in one quantization."""

    quantization: Quantization
    download_bytes: int
    disk_bytes: int
    """The download and the quantized file."""
    least_ram_bytes: int
    """The host memory with which the least card can join, if it reads the base from its disk."""
    cards: tuple[CardFit, ...]
    """From the least card that can join to the first that does not offload; may be empty."""


def fit_base(config: RunConfig) -> BaseFit:
    """Compute the cards, the RAM and the disk that a LoRA run needs in its quantization."""
    model = config.model
    cards = []
    for card_gb in _CARDS_GB:
        if (card := fit_card(config, card_gb, estimate_teacher_bytes(config, _GPU))) is not None:
            cards.append(card)
            if not card.offloaded_layers:
                break
    # With every layer counted as resident, the estimate leaves out the page cache.
    uncached = find_least_form(config, _GPU)._replace(resident_layers=model.num_layers)
    download_bytes = sum(int(line.split()[1]) for line in model.lora.files)
    return BaseFit(
        quantization=model.lora.quantization,
        download_bytes=download_bytes,
        disk_bytes=download_bytes + count_quantized_bytes(model),
        least_ram_bytes=_estimate_peer_ram_bytes(config, Placement(uncached, micro_batch=1)),
        cards=tuple(cards),
    )


def fit_card(config: RunConfig, card_gb: int, teacher_bytes: int = 0) -> CardFit | None:
    """Plan a LoRA run for a card that also holds a teacher; None if the card cannot join."""
    free_bytes = (card_gb << 30) - _TAKEN_BYTES - teacher_bytes
    # A peer with more RAM takes more of it, so the plan is that of the smallest PC that holds it.
    for ram_gb in _RAMS_GB:
        placement = plan_placement(config, _GPU, free_bytes, ram_gb * 10**9)
        if placement is None:
            return None
        ram_bytes = _estimate_peer_ram_bytes(config, placement)
        if ram_bytes <= ram_gb * 10**9:
            break
    assert placement is not None, "the loop has returned otherwise"
    flops = _FLOPS_PER_WEIGHT * count_multiplied(config.model) * config.data.sequence_length
    transfer_s = estimate_transfer_s(config, placement)
    step_ratio = tuple(round(1 + transfer_s * speed / flops, 1) for speed in _FLOPS)
    offloaded_layers = placement.form.count_offloaded_layers(config.model)
    return CardFit(card_gb, offloaded_layers, ram_bytes, step_ratio)


def fits_common_card(config: RunConfig) -> bool:
    """Return whether a GPU of 12 GB can train a run, of LoRA or not, without offloading."""
    if not config.model.lora.rank:
        need = estimate_bytes(config, UNIVERSAL, 1, _GPU, recomputes=True)
        return need <= (_COMMON_CARD_GB << 30) - _TAKEN_BYTES
    card = fit_card(config, _COMMON_CARD_GB)
    return card is not None and not card.offloaded_layers


def count_multiplied(model: ModelConfig) -> int:
    """Count the weights that a token is multiplied by: no embedding, and only the experts used."""
    shapes = parameter_shapes(without_adapter(model))
    count = sum(math.prod(shapes[name]) for name in shapes if not is_token_table(name))
    for experts, *matrix in list_frozen_matrices(model).values():
        if len(matrix) == 2:
            idle = max(0, experts - model.pretrained.probes.experts_per_token)
            count -= idle * math.prod(matrix)
    return count + model.vocab_size * model.hidden_size  # the LM head, tied or not


def _estimate_peer_ram_bytes(config: RunConfig, placement: Placement) -> int:
    return estimate_node_bytes(config) + estimate_ram_bytes(config, placement)
