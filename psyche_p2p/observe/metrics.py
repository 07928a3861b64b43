"""The metrics of a peer's summary of its run, and their Prometheus text format (pure)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple

from psyche_p2p.observe.summary import Summary


class MetricSpec(NamedTuple):
    """The Prometheus type and help text of a metric."""

    kind: Literal["counter", "gauge"]
    help: str


METRICS: Mapping[str, MetricSpec] = {
    "psyche_rounds_total": MetricSpec("counter", "Settled rounds."),
    "psyche_run_tokens": MetricSpec("gauge", "The run's token budget."),
    "psyche_tokens_total": MetricSpec("counter", "Tokens that the run has trained on."),
    "psyche_remaining_seconds": MetricSpec("gauge", "Estimated time until the run ends."),
    "psyche_loss": MetricSpec("gauge", "Training loss of the last round, median over trainers."),
    "psyche_heldout_loss": MetricSpec("gauge", "Latest held-out loss, by tier."),
    "psyche_expert_load": MetricSpec("gauge", "Tokens per MoE expert over the mean, by quantile."),
    "psyche_members": MetricSpec("gauge", "Members of the run."),
    "psyche_member_tokens_per_second": MetricSpec("gauge", "Training throughput of a member."),
    "psyche_member_points": MetricSpec("gauge", "Points credited to a member for its work."),
    "psyche_sent_bytes_total": MetricSpec("counter", "Bytes sent by this peer."),
    "psyche_received_bytes_total": MetricSpec("counter", "Bytes received by this peer."),
    "psyche_forwarded_bytes_total": MetricSpec("counter", "Bytes relayed for others, as a hub."),
    "psyche_paths": MetricSpec("gauge", "Paths to other peers, by kind: direct or relayed."),
    "psyche_free_memory_bytes": MetricSpec("gauge", "Free memory on a trainer's device."),
    "psyche_device_utilization_ratio": MetricSpec("gauge", "Fraction of time in training steps."),
    "psyche_teacher_divergence": MetricSpec("gauge", "Distillation loss, in nats per token."),
    "psyche_rollouts_finished_ratio": MetricSpec("gauge", "Fraction of rollouts not truncated."),
    "psyche_rollouts": MetricSpec("gauge", "Rollouts in a teacher's last batch, by mode."),
    "psyche_rollout_tokens": MetricSpec("gauge", "Mean rollout length in tokens, by mode."),
}
"""All exported metrics by name, in the order of rendering."""


class Sample(NamedTuple):
    """One labelled value of a metric in `METRICS`."""

    name: str
    labels: Mapping[str, str]
    value: float


def sample_metrics(summary: Summary) -> Iterator[Sample]:
    """Yield the current values of all metrics."""
    for sampler in (_sample_run, _sample_members, _sample_peers, _sample_distillation):
        yield from sampler(summary)


def render_metrics(summary: Summary) -> str:
    """Render the response to a scrape. Metrics without a sample are omitted."""
    series: dict[str, list[str]] = {name: [] for name in METRICS}
    for name, labels, value in sample_metrics(summary):
        series[name].append(f"{name}{_render_labels(labels)} {value}")
    lines = []
    for name, spec in METRICS.items():
        if series[name]:
            lines += [f"# HELP {name} {spec.help}", f"# TYPE {name} {spec.kind}", *series[name]]
    return "\n".join([*lines, ""])


def _sample_run(summary: Summary) -> Iterator[Sample]:
    run = summary.run
    if run is None:
        return
    yield Sample("psyche_rounds_total", {}, run.rounds)
    yield Sample("psyche_run_tokens", {}, run.total_tokens)
    yield Sample("psyche_tokens_total", {}, run.tokens)
    if run.seconds_left is not None:
        yield Sample("psyche_remaining_seconds", {}, run.seconds_left)
    if summary.last_loss is not None:
        yield Sample("psyche_loss", {}, summary.last_loss)
    for tier, points in summary.heldout.items():
        if points:
            yield Sample("psyche_heldout_loss", {"tier": str(tier)}, points[-1].loss)
    for decile, load in enumerate(summary.expert_loads):
        yield Sample("psyche_expert_load", {"quantile": str(decile / 10)}, load)


def _sample_members(summary: Summary) -> Iterator[Sample]:
    yield Sample("psyche_members", {}, len(summary.members))
    for member in summary.members:
        labels = {"peer": member.peer, "tier": str(member.tier)}
        yield Sample("psyche_member_tokens_per_second", labels, member.tokens_per_s)
        yield Sample("psyche_member_points", labels, member.points)


def _sample_peers(summary: Summary) -> Iterator[Sample]:
    for peer in summary.peers:
        if not peer.peer:
            continue
        labels = {"peer": peer.peer}
        yield Sample("psyche_sent_bytes_total", labels, peer.sent_bytes)
        yield Sample("psyche_received_bytes_total", labels, peer.received_bytes)
        yield Sample("psyche_forwarded_bytes_total", labels, peer.forwarded_bytes)
        yield Sample("psyche_paths", {**labels, "kind": "direct"}, peer.direct_paths)
        yield Sample("psyche_paths", {**labels, "kind": "relayed"}, peer.relayed_paths)
        if peer.free_bytes is not None:
            yield Sample("psyche_free_memory_bytes", labels, peer.free_bytes)
            yield Sample("psyche_device_utilization_ratio", labels, peer.utilization)


def _sample_distillation(summary: Summary) -> Iterator[Sample]:
    for peer in summary.peers:
        if not peer.peer:
            continue
        labels = {"peer": peer.peer}
        if peer.distill_stats:
            yield Sample("psyche_teacher_divergence", labels, peer.distill_stats.kd_raw)
        if stats := peer.rollout_stats:
            yield Sample("psyche_rollouts_finished_ratio", labels, stats.whole)
            for mode, count, length in zip(stats.modes, stats.replies, stats.lengths, strict=False):
                yield Sample("psyche_rollouts", {**labels, "mode": mode}, count)
                yield Sample("psyche_rollout_tokens", {**labels, "mode": mode}, length)


def _render_labels(labels: Mapping[str, str]) -> str:
    if not labels:
        return ""
    return "{" + ",".join(f'{name}="{_escape(text)}"' for name, text in labels.items()) + "}"


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
