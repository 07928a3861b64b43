"""Several peers' chronicles as one picture of their run, ready to be shown (pure)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from psyche_p2p.events import DistillStatsMeasured, RolloutStatsMeasured
from psyche_p2p.ids import PeerId
from psyche_p2p.observe.run_history import ClosedRound, Notice, PeerHistory, Point, RunHistory

_SILENT_MS = 15_000
"""Who runs says something every 5 s."""
_NEAR_ROUNDS = 2
_HAPPENINGS = 50


@dataclass(frozen=True, slots=True)
class RunView:
    """The run, as the peer sees it that knows most of it."""

    run_id: str
    name: str
    phase: str
    epoch: int
    rounds: int
    total_rounds: int
    tokens: int
    seconds_left: float | None
    invitation: str
    """With which others join; empty if there is none."""


@dataclass(frozen=True, slots=True)
class MemberView:
    """Somebody who is in the run."""

    peer: PeerId
    name: str
    tier: int
    """-1 for who only witnesses."""
    device: str
    tokens_per_s: int
    share: float
    """Of the samples of the newest round."""
    points: int


@dataclass(frozen=True, slots=True)
class FormerView:
    """Somebody who worked on the run and has left."""

    peer: PeerId
    name: str
    points: int


@dataclass(frozen=True, slots=True)
class PeerView:
    """One of the peers whose events these are."""

    peer: PeerId
    role: str
    tier: int
    state: str
    """starting, waiting (for the next epoch), running, silent or stopped."""
    sent_bytes: int
    received_bytes: int
    sent_per_s: float
    received_per_s: float
    free_bytes: int | None
    """Of its trainer's device."""
    taught: DistillStatsMeasured | None
    """What it learned from a teacher last."""
    answered: RolloutStatsMeasured | None
    """What it had the run's model answer last, as a teacher."""


@dataclass(frozen=True, slots=True)
class Summary:
    """All that the page and the metrics show."""

    time_ms: int
    run: RunView | None
    loss: list[Point]
    last_loss: float | None
    """Of the newest round alone."""
    heldout: dict[int, list[Point]]
    expert_loads: tuple[float, ...]
    """Of a mixture of experts, by tenths of these."""
    members: list[MemberView]
    former: list[FormerView]
    """The most points first."""
    rounds: list[ClosedRound]
    happenings: list[Notice]
    peers: list[PeerView]


def summarize(chronicles: Sequence[PeerHistory], now_ms: int) -> Summary:
    """What these peers, of one run, know of it and of themselves."""
    leader = _find_leader(chronicles)
    course = leader.course
    happenings = [
        happening
        for one in chronicles
        for happening in one.course.happenings
        if one is leader or happening.is_own
    ]
    return Summary(
        time_ms=now_ms,
        run=_view_run(course),
        loss=course.loss.points(),
        last_loss=None if course.loss.last is None else course.loss.last.loss,
        heldout={tier: curve.points() for tier, curve in sorted(course.heldout.items())},
        expert_loads=course.expert_loads,
        members=_view_members(course),
        former=_view_former(course),
        rounds=list(course.rounds),
        happenings=sorted(happenings, key=lambda one: one.time_ms)[-_HAPPENINGS:],
        peers=[_view_peer(one, now_ms) for one in chronicles],
    )


def _find_leader(chronicles: Sequence[PeerHistory]) -> PeerHistory:
    """Of those that are about as far as the furthest, the one that saw the most rounds."""
    furthest = max(one.course.rounds_closed for one in chronicles)
    near = [one for one in chronicles if one.course.rounds_closed >= furthest - _NEAR_ROUNDS]
    return max(near, key=lambda one: one.course.loss.count)


def _view_run(course: RunHistory) -> RunView | None:
    if course.run is None:
        return None
    return RunView(
        run_id=course.run.run_id,
        name=course.run.name,
        phase=course.phase.phase if course.phase else "",
        epoch=course.phase.epoch if course.phase else 0,
        rounds=course.rounds_closed,
        total_rounds=course.run.total_rounds,
        tokens=course.tokens,
        seconds_left=course.seconds_left,
        invitation=course.invitation,
    )


def _view_members(course: RunHistory) -> list[MemberView]:
    told = course.standing
    if told is None:
        return []
    who = zip(told.peers, told.names, told.tiers, told.devices, strict=False)
    work = zip(told.tokens_per_s, told.samples, told.points, strict=False)
    samples = max(1, sum(told.samples))
    return [
        MemberView(*one, speed, size / samples, points)
        for one, (speed, size, points) in zip(who, work, strict=False)
    ]


def _view_former(course: RunHistory) -> list[FormerView]:
    present = () if course.standing is None else course.standing.peers
    left = [FormerView(peer, *one) for peer, one in course.credits.items() if peer not in present]
    return sorted(left, key=lambda one: -one.points)


def _view_peer(chronicle: PeerHistory, now_ms: int) -> PeerView:
    started, sent, received = chronicle.started, chronicle.sent, chronicle.received
    return PeerView(
        peer=started.peer if started else PeerId(""),
        role=started.role if started else "",
        tier=started.tier if started else 0,
        state=_describe_state(chronicle, now_ms),
        sent_bytes=sent.total,
        received_bytes=received.total,
        sent_per_s=sent.per_s,
        received_per_s=received.per_s,
        free_bytes=chronicle.course.free_bytes,
        taught=chronicle.course.taught,
        answered=chronicle.course.answered,
    )


def _describe_state(chronicle: PeerHistory, now_ms: int) -> str:
    if chronicle.ended is not None:
        return "stopped"
    if chronicle.started is None:
        return "starting"
    if now_ms - chronicle.seen_ms > _SILENT_MS:
        return "silent"
    phase, standing = chronicle.course.phase, chronicle.course.standing
    is_out = standing is not None and chronicle.started.peer not in standing.peers
    return "waiting" if is_out and phase is not None and phase.phase == "TRAIN" else "running"
