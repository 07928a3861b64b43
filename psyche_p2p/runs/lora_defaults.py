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
    RoundsConfig,
    RunConfig,
    RunSection,
)
from psyche_p2p.config.families import keeps_towers
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.nn.hf_config import read_values
from psyche_p2p.model.spec.hf_names import has_other_names
from psyche_p2p.model.spec.memory import CPU
from psyche_p2p.model.spec.placement import estimate_least_bytes
from psyche_p2p.runs.defaults import LORA_OPTIMIZER
from psyche_p2p.runs.fit import fit_card

DEFAULT_RANK = 8
_TYPICAL_SEQUENCE_LENGTH = 1024
_COMMON_CARD_GB = 12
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
    card = fit_card(with_quantization(config, Quantization.NONE), _COMMON_CARD_GB)
    is_resident = card is not None and not card.offloaded_layers
    return Quantization.NONE if is_resident else Quantization.NF4


def imagine_run(model: ModelConfig, sequence_length: int) -> RunConfig:
    """Return a run of a LoRA model with rounds of one sample, to plan memory outside a real run."""
    return RunConfig(
        run=RunSection(name="run", total_tokens=1),
        model=model,
        rounds=RoundsConfig(global_batch_size=1),
        data=DataConfig(sequence_length=min(sequence_length, model.max_seq_len)),
        optimizer=OptimizerConfig(name=LORA_OPTIMIZER),
    )


def estimate_min_lora_bytes(model: ModelConfig) -> int:
    """Estimate a LoRA trainer's minimum memory for a model, before a run is configured."""
    adapted = model.model_copy(update={"lora": LoRAConfig(rank=DEFAULT_RANK)})
    return estimate_least_bytes(imagine_run(adapted, _TYPICAL_SEQUENCE_LENGTH), CPU)
