"""The metrics of peers' histories, for Prometheus, OpenTelemetry and trackers (pure).

Metrics are mappings from keys to numbers, as in `events.Metrics`. Whatever such an event holds is
exported, and needs no declaration here.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from psyche_p2p.observe.run_history import PeerHistory, RunHistory, find_best_informed

HELP: Mapping[str, str] = {
    "psyche_rounds_total": "Completed rounds.",
    "psyche_run_tokens": "The run's token budget.",
    "psyche_tokens_total": "Tokens that the run has trained on.",
    "psyche_tokens_per_second": "The run's throughput, median over recent rounds.",
    "psyche_remaining_seconds": "Estimated time until the run ends.",
    "psyche_halted": "1 while this peer sees the run halted, as without a quorum; otherwise 0.",
    "psyche_loss": "Training loss of the last round, median over trainers; or 1 minus reward.",
    "psyche_heldout_loss": "Latest held-out loss, by tier; or 1 minus reward.",
    "psyche_heldout_span_loss": "Loss of reasoning and of answers, on a trainer's held-out share.",
    "psyche_general_loss": "Latest loss on --canary, or on the built-in general text.",
    "psyche_trainers": "Trainers whose updates the last round accepted.",
    "psyche_members": "Members of the run.",
    "psyche_member_tokens_per_second": "Training throughput of a member.",
    "psyche_member_points": "Points credited to a member for its work.",
    "psyche_sent_bytes_total": "Bytes sent by this peer.",
    "psyche_received_bytes_total": "Bytes received by this peer.",
    "psyche_forwarded_bytes_total": "Bytes relayed for other peers.",
    "psyche_paths": "Connections to other peers, by kind: direct or relayed.",
    "psyche_free_memory_bytes": "Free memory on a trainer's device.",
    "psyche_device_utilization_ratio": "Fraction of time in training steps.",
    "psyche_expert_load": "Tokens per MoE expert over the mean, by quantile.",
    "psyche_reward": "By kind: the accuracy and the margin (DPO) or mean (GRPO) of the last batch.",
    "psyche_heldout_reward": "The same, on a trainer's share of the held-out samples.",
    "psyche_completion_tokens": "Mean length of the rollouts in the last batch.",
    "psyche_groups_without_signal_ratio": "Fraction of GRPO groups whose rewards are all equal.",
    "psyche_groups_skipped_total": "Groups whose prompt was unusable, or whose reward failed.",
    "psyche_suffix_gate_ratio": "The scheduled scale of the full model's FFN suffix.",
    "psyche_teacher_divergence": "Distillation loss in nats per token; also by span.",
    "psyche_distillation": "The parts and weights of a student's loss, by term.",
    "psyche_anchor_loss": "Cross-entropy of the anchors in on-policy distillation.",
    "psyche_teacher_s": "Seconds that the teacher took to score the last batch.",
    "psyche_rollouts_valid_ratio": "Fraction of rollouts that end their turn, after one answer.",
    "psyche_rollouts": "Rollouts in the last batch, by mode (reasoning effort).",
    "psyche_rollout_tokens": "Mean rollout length in tokens, by mode.",
}
"""Optional descriptions, for a scrape and the reference."""


@dataclass(slots=True)
class MetricFamily:
    """The labelled values of one metric."""

    name: str
    samples: list[tuple[dict[str, str], float]] = field(default_factory=list)

    @property
    def kind(self) -> Literal["counter", "gauge"]:
        return "counter" if self.name.endswith("_total") else "gauge"


def measure_run(history: RunHistory) -> dict[str, float]:
    """Return the metrics of the run's progress, which change with every round."""
    if history.run is None:
        return {}
    values = {
        "rounds_total": history.rounds_closed,
        "run_tokens": history.run.total_tokens,
        "tokens_total": history.tokens,
        "tokens_per_second": history.tokens_per_s,
        "remaining_seconds": history.seconds_left,
        "loss": history.loss.last.loss if history.loss.last else None,
        "trainers": history.last_closed.accepted if history.last_closed else None,
        "members": len(history.members),
    }
    return {key: value for key, value in values.items() if value is not None}


def measure_heldout(history: RunHistory, tier: int) -> dict[str, float]:
    """Return the latest held-out loss of a tier that was evaluated."""
    last = history.heldout[tier].last
    return {f"heldout_loss/tier={tier}": last.loss} if last else {}


def measure_network(history: PeerHistory) -> dict[str, float]:
    """Return the metrics of a peer's traffic and connections."""
    return {
        "sent_bytes_total": history.sent.total,
        "received_bytes_total": history.received.total,
        "forwarded_bytes_total": history.forwarded.total,
        "paths/kind=direct": len(history.paths.direct),
        "paths/kind=relayed": len(history.paths.relayed),
    }


def collect_metrics(histories: Sequence[PeerHistory]) -> list[MetricFamily]:
    """Return the current values of all metrics of these peers and their run."""
    families: dict[str, MetricFamily] = {}
    for common, values in _measure_all(histories):
        for key, value in values.items():
            name, labels = _parse_key(key)
            families.setdefault(name, MetricFamily(name)).samples.append((common | labels, value))
    return list(families.values())


def render_metrics(histories: Sequence[PeerHistory]) -> str:
    """Render the response to a scrape, in Prometheus' text format."""
    lines = []
    for family in collect_metrics(histories):
        name = family.name
        if name in HELP:
            lines.append(f"# HELP {name} {HELP[name]}")
        lines.append(f"# TYPE {name} {family.kind}")
        lines += (f"{name}{_render_labels(labels)} {value}" for labels, value in family.samples)
    return "\n".join([*lines, ""])


def _measure_all(
    histories: Sequence[PeerHistory],
) -> Iterator[tuple[dict[str, str], dict[str, float]]]:
    """Yield groups of metrics, each with the labels that it has in common."""
    run_history = find_best_informed(histories).run_history
    yield {}, measure_run(run_history)
    for tier in sorted(run_history.heldout):
        yield {}, measure_heldout(run_history, tier)
    for peer, member in run_history.members.items():
        yield (
            {"peer": peer, "tier": str(member.tier)},
            {"member_tokens_per_second": member.tokens_per_s, "member_points": member.points},
        )
    for history in histories:
        if history.peer:
            # In a partition, only the peers on one side may see a halt.
            own = measure_network(history) | {"halted": int(history.run_history.halt is not None)}
            yield {"peer": history.peer}, own | history.run_history.metrics


def _parse_key(key: str) -> tuple[str, dict[str, str]]:
    """Split a key into a name and labels that are valid, since one bad line fails a scrape."""
    # "reward/kind=mean" splits into ["reward", "kind", "mean"]: the name, then label and value in
    # turn.
    name, *labels = re.split(r"/([a-z][a-z0-9_]*)=", key)
    name = re.sub(r"\W", "_", name, flags=re.ASCII)
    return f"psyche_{name}", dict(zip(labels[::2], labels[1::2], strict=True))


def _render_labels(labels: Mapping[str, str]) -> str:
    if not labels:
        return ""
    return "{" + ",".join(f'{name}="{_escape(text)}"' for name, text in labels.items()) + "}"


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
