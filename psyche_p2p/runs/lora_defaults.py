"""The adapters and memory estimates of LoRA runs (`run create --lora-rank`)."""

from __future__ import annotations

from typing import Any

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import (
    DataConfig,
    LoRAConfig,
    ModelConfig,
    OptimizerConfig,
    Quantization,
    RunConfig,
    RunSection,
)
from psyche_p2p.config.families import keeps_towers
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.nn.hf_config import read_values
from psyche_p2p.model.spec.hf_names import has_other_names
from psyche_p2p.model.spec.memory import CPU, Device
from psyche_p2p.model.spec.placement import estimate_least_bytes, plan_placement
from psyche_p2p.runs.defaults import LORA_OPTIMIZER

DEFAULT_RANK = 8
_TYPICAL_SEQUENCE_LENGTH = 1024
_COMMON_CARD_BYTES = 12_000_000_000
"""The memory of the card on which a run's base model stays resident by default, if it can."""


def supports_lora(base: Checkpoint) -> bool:
    """Return whether peft could load LoRA adapters trained here for this base model."""
    return not has_other_names(read_values(base.folder))


def describe_lora(base: Checkpoint, rank: int) -> dict[str, Any]:
    """Return the section `[model.lora]` for adapters of this rank. It hashes the base's files."""
    if not supports_lora(base):
        name = base.config.pretrained.name or base.folder.name
        raise ModelError(
            f"LoRA is not supported for {name!r}: its layer names differ from Llama's, so peft "
            "could not load the result",
            "omit --lora-rank for full fine-tuning, or choose a Llama-style model",
        )
    return {
        "rank": rank,
        "alpha": 2.0 * rank,
        "files": describe_base(base),
        "multimodal": keeps_towers(read_values(base.folder)),
    }


def with_quantization(config: RunConfig, quantization: Quantization) -> RunConfig:
    """Return the same LoRA run on a base model of this quantization."""
    lora = config.model.lora.model_copy(update={"quantization": quantization})
    return config.model_copy(update={"model": config.model.model_copy(update={"lora": lora})})


def choose_quantization(config: RunConfig) -> Quantization:
    """Return NF4 if the checkpoint's own values would not stay resident on a card of 12 GB."""
    unquantized = with_quantization(config, Quantization.NONE)
    card = Device("cuda", is_bfloat16=True)
    placement = plan_placement(unquantized, card, _COMMON_CARD_BYTES, host_bytes=0)
    # Offloaded embeddings cost no time, so only the layers count.
    layers = None if placement is None else placement.form.resident_layers
    is_resident = placement is not None and layers in (None, config.model.num_layers)
    return Quantization.NONE if is_resident else Quantization.NF4


def estimate_min_lora_bytes(model: ModelConfig) -> int:
    """Estimate a LoRA trainer's minimum memory for a model, before a run is configured."""
    config = RunConfig(
        run=RunSection(name="run", total_tokens=1),
        model=model.model_copy(update={"lora": LoRAConfig(rank=DEFAULT_RANK)}),
        data=DataConfig(sequence_length=min(_TYPICAL_SEQUENCE_LENGTH, model.max_seq_len)),
        optimizer=OptimizerConfig(name=LORA_OPTIMIZER),
    )
    return estimate_least_bytes(config, CPU)
