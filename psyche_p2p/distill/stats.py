"""Distillation statistics. Imports no torch, so that the node can read its trainer's reports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from statistics import fmean


@dataclass(frozen=True, slots=True)
class DistillationStats:
    """The loss terms of a student's batch, each a mean over its positions."""

    ce: float
    """Cross-entropy."""
    kd_raw: float
    """The KL divergence from the teacher."""
    kd_scale: float
    """The factor that compensates for a low top-k mass of the teacher."""
    kd: float
    """`kd_raw * kd_scale`."""
    beta_requested: float
    """The scheduled weight of the distillation loss."""
    beta: float
    """The applied weight: 0 if the teacher's top-k mass was too low."""
    q_topk_mass: float
    """The teacher's probability of its top-k tokens."""
    p_topk_mass: float
    """The student's probability of the teacher's top-k tokens."""


def mean_statistics(parts: Sequence[tuple[DistillationStats, int]]) -> DistillationStats:
    """Average the statistics of micro-batches, weighted by their sample counts."""
    total = sum(samples for _, samples in parts)
    means = {
        field.name: sum(getattr(stats, field.name) * samples for stats, samples in parts) / total
        for field in fields(DistillationStats)
    }
    return DistillationStats(**means)


@dataclass(frozen=True, slots=True)
class RolloutStats:
    """Statistics of a batch's rollouts; each tuple has an entry per reasoning effort in use."""

    modes: tuple[str, ...]
    """Reasoning efforts: low, medium or high; `any` if the run leaves it to the data."""
    replies: tuple[int, ...]
    lengths: tuple[float, ...]
    """Mean lengths in tokens."""
    whole: float
    """The fraction of rollouts that ended, and were well-formed if the format is known."""


def summarize_rollouts(lengths: Mapping[str, Sequence[int]], whole: int) -> RolloutStats:
    """Summarize rollouts from their lengths by mode and the number of complete ones."""
    used = {mode: sizes for mode, sizes in lengths.items() if sizes}
    replies = tuple(map(len, used.values()))
    means = tuple(round(fmean(sizes), 1) for sizes in used.values())
    return RolloutStats(tuple(used), replies, means, whole / max(1, sum(replies)))
