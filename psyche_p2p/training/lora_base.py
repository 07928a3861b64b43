"""The frozen base model of a LoRA run: finding it, verifying it and attaching the adapters."""

from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.files import FileStamp
from psyche_p2p.common.log import get_logger
from psyche_p2p.config import ModelConfig, Quantization, RunConfig
from psyche_p2p.model.checkpoint.base_model import locate_base, open_pinned
from psyche_p2p.model.checkpoint.offload import load_on_base
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.nn.transformer import Transformer, initial_state
from psyche_p2p.model.spec.lora import BaseForm, without_adapter
from psyche_p2p.model.spec.pinned import PinnedModel
from psyche_p2p.model.spec.placement import plan_placement
from psyche_p2p.model.spec.schema import describe_schema_difference, model_schema
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.model.spec.tokenizer_files import TokenizerFiles
from psyche_p2p.training.devices.memory import choose_placement, plan_for, return_freed_memory
from psyche_p2p.training.ipc.messages import Setup
from psyche_p2p.training.pinned_files import complete_model, explain_absence

_LARGEST_DEVICE_GB = 4096
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class FrozenBase:
    """The base model's checkpoint, and how this machine holds it."""

    checkpoint: Checkpoint
    form: BaseForm
    micro_batch: int
    """The micro-batch size for which the form leaves room."""
    quantized_folder: Path | None = None
    """The directory that keeps a quantized base for the next start."""


def open_frozen_base(config: RunConfig, setup: Setup, device: torch.device) -> FrozenBase:
    """Open the run's base model, downloading it if necessary.

    Raises:
        ResourceError: The model does not fit.
        ModelError: The model is unavailable, or is not the declared one.
    """
    form, micro_batch = choose_placement(config, device)
    if config.objective.traits.has_rollouts and form.count_offloaded_layers(config.model):
        _warn_of_slow_sampling(config, device)  # before the download, which may then be spared
    base = _find_base(config.model, setup)
    _require_declared_model(config.model, base)
    return FrozenBase(base, form, micro_batch, setup.quantized_dir)


def _warn_of_slow_sampling(config: RunConfig, device: torch.device) -> None:
    kind = plan_for(config, UNIVERSAL, device)

    def is_resident(free_gb: int) -> bool:
        placement = plan_placement(config, kind, free_gb * 10**9, host_bytes=0)
        return placement is not None and not placement.form.count_offloaded_layers(config.model)

    # The keys run from False to True, so the bisection finds the least size that holds the model.
    need_gb = bisect_left(range(_LARGEST_DEVICE_GB), x=True, key=is_resident)
    remedy = f"use a device with {need_gb} GB free"
    if config.model.lora.quantization is Quantization.NONE:
        remedy += ", or ask the run's owner for: psyche-peer run continue --quantization nf4"
    _log.warning(
        "the base model does not fit this device, so GRPO reads it from a file for each token, and "
        "samples very slowly",
        remedy=remedy,
    )


def _require_declared_model(model: ModelConfig, base: Checkpoint) -> None:
    """Refuse base files that have the pinned hashes but hold another model than the run declares.

    The founder chooses both, and memory was planned for the declared model.
    """
    declared = model_schema(without_adapter(model))
    stored = model_schema(base.config)
    is_renamed = model.pretrained.layers_path != base.config.pretrained.layers_path
    if base.is_sliced or is_renamed or declared != stored:
        other = "it is a slice" if base.is_sliced else "its layers have another name"
        difference = describe_schema_difference(stored, declared)[:200] or other
        raise ModelError(
            f"the run's base model is not the model that its configuration declares: {difference}",
            "do not join this run; its founder can create it again with `run create`",
        )


def _find_base(model: ModelConfig, setup: Setup) -> Checkpoint:
    """Open the operator's copy of the base model, or else the one in the run's directory."""
    pinned = PinnedModel.of_base(model)
    if setup.base:
        return open_pinned(pinned, locate_base(setup.base))
    if setup.base_download is None:
        raise explain_absence(pinned)
    return open_pinned(pinned, complete_model(pinned, setup.base_download, setup.allowed_hosts))


def load_adapted(
    config: RunConfig, checkpoint: Checkpoint | None, base: FrozenBase, device: torch.device
) -> tuple[Transformer, tuple[FileStamp, ...]]:
    """Build the LoRA model with a checkpoint's adapters, or with the run's initial ones.

    Also return the stamps of the files that its base comes from.
    """
    adapters = (
        initial_state(config.model, config.run.seed)
        if checkpoint is None
        else checkpoint.read_state()
    )
    model, quantized = load_on_base(
        config.model, adapters, base.checkpoint, base.form, device, base.quantized_folder
    )
    return_freed_memory(device)
    stamps = base.checkpoint.stamps
    return model, stamps if quantized is None else (*stamps, quantized)


def save_adapters(
    folder: Path,
    model: ModelConfig,
    masters: Mapping[str, Tensor],
    base: FrozenBase | None,
    tokenizer_files: TokenizerFiles,
) -> None:
    """Write the adapters' master weights in peft's format, naming their base model if possible."""
    name = model.pretrained.name
    if not name and base is not None:
        name = str(base.checkpoint.folder.resolve())
    write_adapter(folder, model, masters, name, tokenizer_files)
