"""The metrics of distillation: a student's loss terms, and the lengths of rollouts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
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

    def as_metrics(self) -> dict[str, float]:
        terms = {f"distillation/term={name}": value for name, value in asdict(self).items()}
        return {"teacher_divergence": self.kd_raw, **terms}


def summarize_rollouts(lengths: Mapping[str, Sequence[int]], whole: int) -> dict[str, float]:
    """Return the metrics of a batch of rollouts, from their lengths in tokens by mode.

    A mode is a reasoning effort, or `any` if the run leaves it to the data. `whole` rollouts ended,
    and were well-formed if the format is known.
    """
    metrics = {"rollouts_finished_ratio": whole / max(1, sum(map(len, lengths.values())))}
    for mode, sizes in lengths.items():
        if sizes:
            metrics[f"rollouts/mode={mode}"] = len(sizes)
            metrics[f"rollout_tokens/mode={mode}"] = round(fmean(sizes), 1)
    return metrics
