"""`psyche-peer run create --lora-rank`: a run that trains adapters of a model, not the model."""

from __future__ import annotations

from psyche_p2p.config import DataConfig, LoRAConfig, ModelConfig, RunConfig, RunSection
from psyche_p2p.config.load import check_run_config
from psyche_p2p.errors import ModelError
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.nn.hf_config import read_values
from psyche_p2p.model.spec.hf_names import has_other_names
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision, choose_alpha
from psyche_p2p.text import round_off
from psyche_p2p.train.devices.memory import estimate_adapter_bytes

USUAL_RANK = 8
_USUAL_LENGTH = 1024
_LEARNING_RATE = 1.5e-2
"""With it a real model learned nearly as fast as with AdamW; with a third, half as fast."""
_VOTE_SIZE = 0.5
"""Small enough to say something in the first round: adapters lack the embeddings' larger steps."""
_MOMENTUM_DECAY = 0.95
"""What these two were found with. Whole models learn more with less."""


def is_adaptable(base: Checkpoint) -> bool:
    """Whether adapters of this model open elsewhere."""
    return not has_other_names(read_values(base.folder))


def add_adapters(config: RunConfig, base: Checkpoint, rank: int) -> RunConfig:
    """The run of a model as one of its adapters of this rank; there are no tiers."""
    if not is_adaptable(base):
        name = base.config.pretrained.name or base.folder.name
        raise ModelError(
            f"adapters of {name!r} would not open elsewhere",
            "train the model itself, without --lora-rank, or adapters of a newer one",
        )
    lora = LoRAConfig(
        rank=rank,
        alpha=choose_alpha(config.model, rank),
        files=describe_base(base),
    )
    model = config.model.model_copy(update={"lora": lora, "max_tier": 0})
    suited = {"sign_step_scale": _VOTE_SIZE, "momentum": _MOMENTUM_DECAY}
    optimizer = config.optimizer.model_copy(update=suited)
    values = config.model_copy(update={"model": model, "optimizer": optimizer}).model_dump()
    return check_run_config(values, "a run of adapters")


def suit_adapters(config: RunConfig) -> RunConfig:
    """A proposed run with the learning rate that adapters need, which is the same for any width."""
    schedule = config.schedule.model_copy(update={"learning_rate": _LEARNING_RATE})
    return config.model_copy(update={"schedule": schedule})


def describe_memory(config: RunConfig) -> str:
    """What a trainer needs at the least, for each way to hold the model."""
    needs = (
        (estimate_adapter_bytes(config, 1, BaseForm(one, recomputes=True)), one.value)
        for one in BasePrecision
    )
    return ", ".join(
        f"{round_off(need / 1e9)} GB with --base-precision {name}" for need, name in needs
    )


def estimate_least_bytes(model: ModelConfig) -> int:
    """What a trainer of adapters of this model needs at the least, before there is a run."""
    config = RunConfig(
        run=RunSection(name="run", total_rounds=1),
        model=model.model_copy(update={"lora": LoRAConfig(rank=USUAL_RANK)}),
        data=DataConfig(sequence_length=min(_USUAL_LENGTH, model.max_seq_len)),
    )
    return estimate_adapter_bytes(config, 1, BaseForm(BasePrecision.NF4, recomputes=True))
