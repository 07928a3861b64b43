"""Describe a new run's time, memory, disk and traffic, and the options that lower them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from psyche_p2p.config import LoRAConfig, RunConfig
from psyche_p2p.data.samples import SampleSource, SlotSamples
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.hf_decoder import read_hf_config
from psyche_p2p.model.spec.hf_names import has_other_names
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.storage.capacity import choose_store_bytes, estimate_update_bytes
from psyche_p2p.runs.lora_defaults import DEFAULT_RANK
from psyche_p2p.runs.measure import Measurement
from psyche_p2p.text import round_off, show_duration
from psyche_p2p.train.devices.memory import estimate_adapter_bytes, estimate_bytes

_LINK_MBIT, _USUAL_MEMBERS = 10, 4
_SHORTER_MINUTES = (60, 10)


@dataclass(frozen=True, slots=True)
class Summary:
    """The estimates for a new run, on machines like this one."""

    measured: Measurement
    duration_s: float
    memory_bytes: int
    """The peak of all of a peer's processes, with the default options on a CPU."""
    lines: tuple[str, ...]
    """All of it for a reader."""


def summarize(
    config: RunConfig, samples: SampleSource, measured: Measurement, duration_s: float
) -> Summary:
    """Describe a planned run."""
    rows = [
        *_describe_plan(config, samples, measured),
        ("time", _describe_time(config, measured, duration_s)),
        *_describe_memory(config),
        ("disk", _describe_disk(config)),
        ("traffic", _describe_traffic(config)),
    ]
    lines = tuple(f"{label + ':' * bool(label):<9}{text}" for label, text in rows)
    return Summary(measured, duration_s, _estimate_memory(config), lines)


def _describe_plan(
    config: RunConfig, samples: SampleSource, measured: Measurement
) -> Iterator[tuple[str, str]]:
    length, batch = config.data.sequence_length, config.rounds.global_batch_size_end
    total, rank, passes = config.run.total_tokens, config.model.lora.rank, ""
    if isinstance(samples, SlotSamples):
        passes = f" ({round_off(total / length / samples.train_count)} passes)"
        held_out = f"and {samples.heldout_count:,} held out"
        yield "data", f"{samples.train_count:,} samples of {length:,} tokens, {held_out}"
    if measured.loss is not None:
        tokens = measured.evaluated_samples * length
        yield "before", f"loss {measured.loss:.2f} on {tokens:,} held-out tokens"
    rounds, rate = math.ceil(total / length / batch), config.schedule.learning_rate
    what = f"LoRA of rank {rank}" if rank else "all weights"
    yield "plan", f"{what}, {rounds:,} rounds of {batch} samples{passes}, learning rate {rate:g}"


def _describe_time(config: RunConfig, measured: Measurement, duration_s: float) -> str:
    trainers = config.members.init_min_members
    where = "this machine" if trainers == 1 else f"{trainers} machines like this"
    shorter = next((minutes for minutes in _SHORTER_MINUTES if duration_s > 120 * minutes), None)
    options = f"--minutes {shorter}, or more machines" if shorter else "more machines"
    return f"about {show_duration(duration_s)} on {where} ({measured.device}); less with {options}"


def _estimate_memory(config: RunConfig) -> int:
    if config.model.lora.rank:
        return estimate_adapter_bytes(config, 1, BaseForm(BasePrecision.FLOAT32, recomputes=False))
    return estimate_bytes(config, Tier(0), 1)


def _describe_memory(config: RunConfig) -> Iterator[tuple[str, str]]:
    model = config.model
    yield "memory", f"{_show_gb(_estimate_memory(config))} GB for each peer"
    if model.pretrained.config and not (model.lora.rank or has_other_names(read_hf_config(model))):
        lora = model.model_copy(update={"lora": LoRAConfig(rank=DEFAULT_RANK)})
        need = _estimate_memory(config.model_copy(update={"model": lora}))
        yield "", f"{_show_gb(need)} GB if the run is created with --lora-rank {DEFAULT_RANK}"


def _show_gb(size_bytes: int) -> str:
    """Round up, so that the figure is a sufficient --max-memory."""
    return f"{math.ceil(size_bytes / 1e8) / 10:g}"


def _describe_disk(config: RunConfig) -> str:
    checkpoints_gb = 4 * config.checkpoint.keep * count_parameters(config.model) / 1e9
    return (
        f"up to {round_off(choose_store_bytes(config.model) / 1e9)} GB of updates and weights "
        f"(--store-gb), and {round_off(checkpoints_gb)} GB of checkpoints"
    )


def _describe_traffic(config: RunConfig) -> str:
    members = max(_USUAL_MEMBERS, config.members.init_min_members)
    traffic_mb = (members - 1) * estimate_update_bytes(config) / 1e6
    return (
        f"with {members} members, each sends and receives {round_off(traffic_mb)} MB a round: "
        f"{round_off(8 * traffic_mb / _LINK_MBIT)} s at {_LINK_MBIT} Mbit/s"
    )
