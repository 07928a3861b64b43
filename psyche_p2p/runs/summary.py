"""Describe a new run's time, memory, disk and traffic, and the options that lower them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from psyche_p2p.config import LoRAConfig, RunConfig
from psyche_p2p.coordinator import rules_of
from psyche_p2p.data.samples import SampleSource, SlotSamples
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.hf_decoder import read_hf_config
from psyche_p2p.model.spec.hf_names import has_other_names
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.model.spec.memory import estimate_audit_bytes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.footprint import estimate_peer_bytes
from psyche_p2p.node.storage.capacity import choose_store_bytes, estimate_round_bytes
from psyche_p2p.runs.lora_defaults import DEFAULT_RANK
from psyche_p2p.runs.measure import InitialLoss, Measurement
from psyche_p2p.text import round_off, show_duration

_LINK_MBIT, _USUAL_MEMBERS = 10, 4
_SHORTER_MINUTES = (60, 10)
_STEP_BYTES, _WORTHWHILE = 50_000_000, 0.9


@dataclass(frozen=True, slots=True)
class Summary:
    """The estimates for a new run, on machines like this one."""

    initial_loss: float | None
    duration_s: float
    memory_bytes: int
    """The peak of all of a peer's processes, with the default options on a CPU."""
    lines: tuple[str, ...]
    """All of it for a reader."""


def summarize(
    config: RunConfig,
    samples: SampleSource,
    measured: Measurement,
    before: InitialLoss | None,
    duration_s: float,
) -> Summary:
    """Describe a planned run."""
    rows = [
        *_describe_plan(config, samples, before),
        ("time", _describe_time(config, measured, duration_s)),
        *_describe_memory(config),
        ("disk", _describe_disk(config)),
        ("traffic", _describe_traffic(config)),
    ]
    lines = tuple(f"{label + ':' * bool(label):<9}{text}" for label, text in rows)
    return Summary(
        None if before is None else before.loss,
        duration_s,
        _round_up(estimate_peer_bytes(config, UNIVERSAL)),
        lines,
    )


def _describe_plan(
    config: RunConfig, samples: SampleSource, before: InitialLoss | None
) -> Iterator[tuple[str, str]]:
    length, batch = config.data.sequence_length, config.rounds.global_batch_size_end
    total, rank, passes = config.run.total_tokens, config.model.lora.rank, ""
    if isinstance(samples, SlotSamples):
        passes = f" ({round_off(total / length / samples.train_count)} passes)"
        held_out = f"and {samples.heldout_count:,} held out"
        yield "data", f"{samples.train_count:,} samples of {length:,} tokens, {held_out}"
    if before is not None:
        yield "before", f"loss {before.loss:.3f} on {before.samples * length:,} held-out tokens"
    rounds, rate = math.ceil(total / length / batch), config.schedule.learning_rate
    what = f"LoRA of rank {rank}" if rank else "all weights"
    yield "plan", f"{what}, {rounds:,} rounds of {batch} samples{passes}, learning rate {rate:g}"


def _describe_time(config: RunConfig, measured: Measurement, duration_s: float) -> str:
    trainers = config.members.init_min_members
    where = "this machine" if trainers == 1 else f"{trainers} machines like this"
    shorter = next((minutes for minutes in _SHORTER_MINUTES if duration_s > 120 * minutes), None)
    options = f"--minutes {shorter}, or more machines" if shorter else "more machines"
    return f"about {show_duration(duration_s)} on {where} ({measured.device}); less with {options}"


def _describe_memory(config: RunConfig) -> Iterator[tuple[str, str]]:
    model, usual = config.model, estimate_peer_bytes(config, UNIVERSAL)
    audit = estimate_audit_bytes(config, UNIVERSAL, BasePrecision.FLOAT32)
    audits = f"; {_show_gb(audit)} GB more to audit other trainers, if it is free"
    has_audits = rules_of(config).audit_permille > 0
    yield "memory", f"{_show_gb(usual)} GB for each peer on a CPU{audits * has_audits}"
    for need, how in _list_savings(config):
        if need < _WORTHWHILE * usual:
            yield "", f"{_show_gb(need)} GB with {how}"
    if model.pretrained.config and not (model.lora.rank or has_other_names(read_hf_config(model))):
        lora = model.model_copy(update={"lora": LoRAConfig(rank=DEFAULT_RANK)})
        need = estimate_peer_bytes(config.model_copy(update={"model": lora}), UNIVERSAL)
        yield "", f"{_show_gb(need)} GB with run create --lora-rank {DEFAULT_RANK}"


def _list_savings(config: RunConfig) -> Iterator[tuple[int, str]]:
    """Yield a peer's memory with each option of `start` and `join` that lowers it."""
    least = partial(estimate_peer_bytes, config, micro_batch=1, recomputes=True)
    need = least(UNIVERSAL)
    if config.model.lora.rank:
        limit = f"--max-memory {_show_gb(need)}"
        yield need, f"{limit} --base-precision float32 (slower)"
        need = least(UNIVERSAL, BasePrecision.NF4)
        yield need, f"--max-memory {_show_gb(need)} (slower, and a quantized base model)"
    else:
        yield need, f"--max-memory {_show_gb(need)} (slower)"
    for tier in map(Tier, range(1, config.model.max_tier + 1)):
        yield estimate_peer_bytes(config, tier), f"--tier {tier}, beside a peer at tier 0"


def _round_up(size_bytes: int) -> int:
    """Round to the printed precision; upwards, so that the figure suffices as --max-memory."""
    return -(-size_bytes // _STEP_BYTES) * _STEP_BYTES


def _show_gb(size_bytes: int) -> str:
    return f"{_round_up(size_bytes) / 1e9:g}"


def _describe_disk(config: RunConfig) -> str:
    checkpoints_gb = 4 * config.checkpoint.keep * count_parameters(config.model) / 1e9
    return (
        f"up to {round_off(choose_store_bytes(config) / 1e9)} GB of updates and weights "
        f"(--store-gb), and {round_off(checkpoints_gb)} GB of checkpoints"
    )


def _describe_traffic(config: RunConfig) -> str:
    members = max(_USUAL_MEMBERS, config.members.init_min_members)
    traffic_mb = estimate_round_bytes(config, members) / 1e6
    return (
        f"with {members} members, each sends and receives {round_off(traffic_mb)} MB a round: "
        f"{round_off(8 * traffic_mb / _LINK_MBIT)} s at {_LINK_MBIT} Mbit/s"
    )
