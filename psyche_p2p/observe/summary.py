"""Merge several peers' histories into one view of their run, for display (pure)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from psyche_p2p.events import DistillStatsMeasured, RolloutStatsMeasured, Sampled
from psyche_p2p.ids import PeerId
from psyche_p2p.observe.run_history import ClosedRound, Notice, PeerHistory, Point, RunHistory

_SILENT_MS = 15_000
"""A running peer emits an event every 5 s."""
_PHASES = {
    "WAITING_FOR_MEMBERS": "waiting for peers",
    "WARMUP": "waiting for peers to load the model",
    "TRAIN": "training",
    "COOLDOWN": "evaluating and saving",
    "PAUSED": "paused by its owner",
    "FINISHED": "finished",
}
_NEAR_ROUNDS = 2
_MAX_NOTICES = 50


@dataclass(frozen=True, slots=True)
class RunView:
    """The run, as seen by the best-informed peer."""

    run_id: str
    name: str
    description: str
    model: str
    data: str
    peak_learning_rate: float
    learning_rate: float | None
    """That of the newest closed round."""
    checkpoint: str
    """The directory of the newest checkpoint; empty if there is none."""
    phase: str
    doing: str
    """The phase in words."""
    epoch: int
    rounds: int
    tokens: int
    total_tokens: int
    tokens_per_s: float
    seconds_left: float | None
    invitation: str
    """The invite code; empty if there is none."""


@dataclass(frozen=True, slots=True)
class MemberView:
    """A current member of the run."""

    peer: PeerId
    name: str
    tier: int
    """-1 for a witness."""
    device: str
    tokens_per_s: int
    share: float
    """Its fraction of the newest round's samples."""
    points: int


@dataclass(frozen=True, slots=True)
class FormerView:
    """A contributor that has left the run."""

    peer: PeerId
    name: str
    points: int


@dataclass(frozen=True, slots=True)
class PeerView:
    """A local peer whose event log is watched."""

    peer: PeerId
    role: str
    tier: int
    state: str
    """starting, waiting (for the next epoch), running, silent or stopped."""
    sent_bytes: int
    received_bytes: int
    sent_per_s: float
    received_per_s: float
    forwarded_bytes: int
    """The bytes that it relayed for others, as a hub."""
    direct_paths: int
    relayed_paths: int
    free_bytes: int | None
    """Free memory on its trainer's device."""
    utilization: float
    distill_stats: DistillStatsMeasured | None
    """Its latest statistics as a student."""
    rollout_stats: RolloutStatsMeasured | None
    """Its latest rollout statistics as a teacher."""


@dataclass(frozen=True, slots=True)
class Summary:
    """The data behind the dashboard and the metrics."""

    time_ms: int
    seen_ms: int
    """The time of the newest event."""
    run: RunView | None
    loss: list[Point]
    last_loss: float | None
    """The newest round's loss, without downsampling."""
    heldout: dict[int, list[Point]]
    first_heldout: dict[int, Point]
    """The first point of each curve, without downsampling: before training if it has no tokens."""
    general: list[Point]
    """The loss of a pretrained model on general text; it rises as the model forgets."""
    samples: list[Sampled]
    names: dict[PeerId, str]
    """The display name of every peer that the rest of the summary mentions."""
    expert_loads: tuple[float, ...]
    """Deciles of MoE expert load."""
    members: list[MemberView]
    former: list[FormerView]
    """Sorted by points, highest first."""
    rounds: list[ClosedRound]
    notices: list[Notice]
    peers: list[PeerView]


def summarize(histories: Sequence[PeerHistory], now_ms: int) -> Summary:
    """Summarize the histories of peers in one run."""
    leader = _find_leader(histories)
    run_history = leader.run_history
    notices = [
        notice
        for history in histories
        for notice in history.run_history.notices
        if history is leader or notice.is_own
    ]
    notices = sorted(notices, key=lambda notice: notice.time_ms)[-_MAX_NOTICES:]
    members, former = _view_members(run_history), _view_former(run_history)
    peers = [_view_peer(history, now_ms) for history in histories]
    work = (work for closed in run_history.rounds for work in closed.work)
    mentioned = {row.peer for rows in (members, former, peers, notices, work) for row in rows}
    curves = sorted(run_history.heldout.items())
    return Summary(
        time_ms=now_ms,
        seen_ms=max(history.seen_ms for history in histories),
        run=_view_run(run_history),
        loss=run_history.loss.points(),
        last_loss=None if run_history.loss.last is None else run_history.loss.last.loss,
        heldout={tier: curve.points() for tier, curve in curves},
        first_heldout={tier: curve.first for tier, curve in curves if curve.first},
        general=run_history.general.points(),
        samples=list(run_history.samples),
        names={peer: run_history.name_of(peer) for peer in mentioned},
        expert_loads=run_history.expert_loads,
        members=members,
        former=former,
        rounds=list(run_history.rounds),
        notices=notices,
        peers=peers,
    )


def _find_leader(histories: Sequence[PeerHistory]) -> PeerHistory:
    """Return the history with the most tiers and loss points among those that are up to date."""
    furthest = max(history.run_history.rounds_closed for history in histories)
    near = [
        history
        for history in histories
        if history.run_history.rounds_closed >= furthest - _NEAR_ROUNDS
    ]
    return max(near, key=lambda seen: (len(seen.run_history.heldout), seen.run_history.loss.count))


def _view_run(run_history: RunHistory) -> RunView | None:
    if run_history.run is None:
        return None
    phase = run_history.phase.phase if run_history.phase else ""
    return RunView(
        run_id=run_history.run.run_id,
        name=run_history.run.name,
        description=run_history.run.description,
        model=run_history.run.model,
        data=run_history.run.data,
        peak_learning_rate=run_history.run.learning_rate,
        learning_rate=run_history.learning_rate,
        checkpoint=run_history.checkpoint.folder if run_history.checkpoint else "",
        phase=phase,
        doing=_PHASES.get(phase, "joining"),
        epoch=run_history.phase.epoch if run_history.phase else 0,
        rounds=run_history.rounds_closed,
        tokens=run_history.tokens,
        total_tokens=run_history.run.total_tokens,
        tokens_per_s=run_history.tokens_per_s,
        seconds_left=run_history.seconds_left,
        invitation=run_history.invitation,
    )


def _view_members(run_history: RunHistory) -> list[MemberView]:
    listed = run_history.members
    if listed is None:
        return []
    identities = zip(listed.peers, listed.names, listed.tiers, listed.devices, strict=False)
    work = zip(listed.tokens_per_s, listed.samples, listed.points, strict=False)
    samples = max(1, sum(listed.samples))
    return [
        MemberView(*identity, speed, size / samples, points)
        for identity, (speed, size, points) in zip(identities, work, strict=False)
    ]


def _view_former(run_history: RunHistory) -> list[FormerView]:
    present = () if run_history.members is None else run_history.members.peers
    left = [
        FormerView(peer, *credit)
        for peer, credit in run_history.credits.items()
        if peer not in present
    ]
    return sorted(left, key=lambda former: -former.points)


def _view_peer(history: PeerHistory, now_ms: int) -> PeerView:
    started, sent, received = history.started, history.sent, history.received
    return PeerView(
        peer=started.peer if started else PeerId(""),
        role=started.role if started else "",
        tier=started.tier if started else 0,
        state=_describe_state(history, now_ms),
        sent_bytes=sent.total,
        received_bytes=received.total,
        sent_per_s=sent.per_s,
        received_per_s=received.per_s,
        forwarded_bytes=history.forwarded.total,
        direct_paths=len(history.paths.direct),
        relayed_paths=len(history.paths.relayed),
        free_bytes=history.run_history.free_bytes,
        utilization=history.run_history.utilization,
        distill_stats=history.run_history.distill_stats,
        rollout_stats=history.run_history.rollout_stats,
    )


def _describe_state(history: PeerHistory, now_ms: int) -> str:
    if history.ended is not None:
        return "stopped"
    if history.started is None or history.is_starting:
        return "starting"
    if now_ms - history.seen_ms > _SILENT_MS:
        return "silent"
    phase, members = history.run_history.phase, history.run_history.members
    is_out = members is not None and history.started.peer not in members.peers
    return "waiting" if is_out and phase is not None and phase.phase == "TRAIN" else "running"
