"""Whether a new run trains LoRA, and its adapters and memory estimates if it does."""

from typing import Any, NamedTuple

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import (
    LoRAConfig,
    ModelConfig,
    Quantization,
    RunConfig,
)
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.nn.hf_config import is_nf4_release, read_values
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.memory import CPU
from psyche_p2p.model.spec.placement import estimate_least_bytes, imagine_run
from psyche_p2p.runs.creation.fit import fits_common_card
from psyche_p2p.runs.creation.request import RANK_KEY, Request
from psyche_p2p.training.ipc.formats import require_possible_size

DEFAULT_RANK = 8
LORA_OPTIONS = f"--lora-rank {DEFAULT_RANK} without --full"
"""What turns a run of all weights into a LoRA run, whether or not it has asked for them."""
_TYPICAL_SEQUENCE_LENGTH = 1024


class Method(NamedTuple):
    """Which weights a run trains."""

    lora_rank: int | None
    """None for all weights."""
    reason: str | None = None
    """For the plan: why all weights are trained, if the creator has not asked for that."""


def choose_method(
    request: Request, model: ModelConfig, *, has_pairs: bool, has_new_tokens: bool
) -> Method:
    """Choose between LoRA and all weights for a dataset.

    LoRA is the default because the host handles every trained parameter in every round. With all
    weights, that takes longer than a GPU's passes.

    Args:
        has_pairs: The objective is DPO, whose reference is the frozen model.
        has_new_tokens: The chat template has tokens that the model may never have been trained on.
    """
    changes = request.choices.changes
    lora = Method(request.lora_rank or changes.get(RANK_KEY, DEFAULT_RANK))
    if request.full:
        return Method(None)
    if request.asks_for_lora or has_pairs:
        return lora
    if changes.get("model.max_tier") or model.learned_gate_tier:
        return Method(None, "LoRA has no tiers")
    if request.choices.touches("distillation"):
        return Method(None, "that is the default for distillation")
    if not model.pretrained.config:
        return Method(None, "that is the default for a preset's model")
    if has_new_tokens and can_train_all_weights(model):
        return Method(None, "LoRA would freeze the embeddings of the chat template's tokens")
    return lora


def can_train_all_weights(model: ModelConfig) -> bool:
    """Return whether a model's kind and size allow `--full`."""
    try:
        require_possible_size(without_adapter(model))
    except ModelError:
        return False
    return True


def describe_lora(base: Checkpoint, rank: int) -> dict[str, Any]:
    """Return the section `[model.lora]` for adapters of this rank. It hashes the base's files."""
    lora = {"rank": rank, "alpha": 2.0 * rank, "files": describe_base(base)}
    if is_nf4_release(read_values(base.folder)):
        lora["quantization"] = Quantization.NF4.value
    return lora


def with_quantization(config: RunConfig, quantization: Quantization) -> RunConfig:
    """Return the same LoRA run on a base model of this quantization."""
    lora = config.model.lora.model_copy(update={"quantization": quantization})
    return config.model_copy(update={"model": config.model.model_copy(update={"lora": lora})})


def choose_quantization(config: RunConfig) -> Quantization:
    """Return NF4 if the checkpoint's own values would not stay resident on a card of 12 GB."""
    is_resident = fits_common_card(with_quantization(config, Quantization.NONE))
    return Quantization.NONE if is_resident else Quantization.NF4


def estimate_min_lora_bytes(model: ModelConfig) -> int:
    """Estimate a LoRA trainer's minimum memory for a model, before a run is configured."""
    adapted = model.model_copy(update={"lora": LoRAConfig(rank=DEFAULT_RANK)})
    return estimate_least_bytes(imagine_run(adapted, _TYPICAL_SEQUENCE_LENGTH), CPU)
