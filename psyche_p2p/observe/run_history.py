"""What a peer's events come to, for whoever looks at it: curves, rounds, members (pure).

Memory does not grow with the run: old points of a curve are merged, old rounds are forgotten.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from statistics import fmean, median
from typing import NamedTuple

from psyche_p2p.events import (
    Audited,
    Continued,
    DeviceMemoryMeasured,
    DistillStatsMeasured,
    Diverged,
    Evaluated,
    Event,
    ExpertLoadMeasured,
    Finished,
    Invited,
    JoinRefused,
    MemberChanged,
    MembersListed,
    PeerFaulted,
    PhaseEntered,
    Received,
    Recorded,
    Restarted,
    Resynced,
    RolloutStatsMeasured,
    RoundClosed,
    RunFound,
    Started,
    Stopped,
    Traffic,
    Trained,
)
from psyche_p2p.ids import PeerId

_MOST_POINTS = 1000
_ROUNDS_SHOWN = 48
_OPEN_ROUNDS = 8
"""More than are ever open at once; what is told of others belongs to none."""
_HAPPENINGS = 50
_MOST_CREDITS = 1000
_RATE_S = 60.0


class Point(NamedTuple):
    """A loss, and when it was measured: by the clock, in tokens trained on, in rounds."""

    time_ms: int
    tokens: int
    round: int
    loss: float


class Curve:
    """At most so many points, equally fine from the beginning to the end."""

    def __init__(self) -> None:
        self.last: Point | None = None
        """The newest as it was; those in the curve may be means of several."""
        self._points: list[Point] = []
        self._newest: list[Point] = []
        self._merged = 1
        """How many points one of `_points` stands for."""

    def add(self, point: Point) -> None:
        """Append a point; one that is no number leaves a hole."""
        if not math.isfinite(point.loss):
            return
        self.last = point
        self._newest.append(point)
        if len(self._newest) < self._merged:
            return
        self._points.append(_merge(self._newest))
        self._newest = []
        if len(self._points) >= _MOST_POINTS:
            pairs = zip(self._points[::2], self._points[1::2], strict=True)
            self._points = [_merge(pair) for pair in pairs]
            self._merged *= 2

    @property
    def count(self) -> int:
        """How many points it was made of, about."""
        return len(self._points) * self._merged

    def points(self) -> list[Point]:
        """All of it, the newest included."""
        return [*self._points, _merge(self._newest)] if self._newest else list(self._points)

    def until(self, last_round: int) -> Curve:
        """The part of it up to a round."""
        part = Curve()
        for point in self.points():
            if point.round <= last_round:
                part.add(point)
        return part


def _merge(points: Sequence[Point]) -> Point:
    return points[-1]._replace(loss=fmean(point.loss for point in points))


class Outcome(str, Enum):
    """What became of a trainer's work in a round."""

    ACCEPTED = "accepted"
    MISSED = "missed"
    REFUSED = "refused"


@dataclass(slots=True)
class Work:
    """One trainer's part in a closed round."""

    peer: PeerId
    outcome: Outcome
    late_s: float | None
    """How long after the first update of the round its own was here; None if it never was."""


@dataclass(slots=True)
class ClosedRound:
    """A round of the timeline."""

    round: int
    time_ms: int
    seconds: float | None
    """Since the round before it was closed."""
    work: list[Work]


@dataclass(slots=True)
class Notice:
    """Something rare that people want to know."""

    time_ms: int
    what: str
    peer: PeerId
    reason: str
    is_own: bool
    """Whether only this peer can tell of it; the others tell of what is in the run's log, too."""


class Credit(NamedTuple):
    """What somebody did for the run."""

    name: str
    """What it called itself last."""
    points: int


@dataclass(slots=True)
class Bytes:
    """What went over the network, over all processes that the peer was."""

    total: int = 0
    per_s: float = 0.0
    _counted: int = 0
    """By the process that runs now."""
    _seen: deque[tuple[int, int]] = field(default_factory=deque)

    def on_count(self, time_ms: int, count: int) -> None:
        """A process counts from 0, so a count that fell is another's."""
        self.total += count - self._counted if count >= self._counted else count
        self._counted = count
        self._seen.append((time_ms, self.total))
        while len(self._seen) > 2 and time_ms - self._seen[0][0] > _RATE_S * 1000:
            self._seen.popleft()
        began_ms, earlier = self._seen[0]
        self.per_s = (self.total - earlier) * 1000 / max(1, time_ms - began_ms)


class RunHistory:
    """One run as a peer saw it."""

    def __init__(self) -> None:
        self.run: RunFound | None = None
        self.phase: PhaseEntered | None = None
        self.standing: MembersListed | None = None
        self.credits: dict[PeerId, Credit] = {}
        """Of all who earned points, those who left included, but for the ejected."""
        self.invitation = ""
        self.rounds_closed = 0
        """How many rounds are settled, as far as the peer knows."""
        self.tokens = 0
        """How many the run has been trained on."""
        self.loss = Curve()
        self.heldout: dict[int, Curve] = {}
        """By tier."""
        self.expert_loads: tuple[float, ...] = ()
        """Of a mixture of experts, as `ExpertLoadMeasured` has them."""
        self.taught: DistillStatsMeasured | None = None
        self.answered: RolloutStatsMeasured | None = None
        self.free_bytes: int | None = None
        """Of the trainer's device."""
        self.rounds: deque[ClosedRound] = deque(maxlen=_ROUNDS_SHOWN)
        self.happenings: deque[Notice] = deque(maxlen=_HAPPENINGS)
        self._said: dict[int, dict[PeerId, tuple[int, Trained | Received]]] = {}
        """By open round and trainer: when its update was here, and what it says of it."""
        self._accused: set[PeerId] = set()
        """Since the last round was closed."""
        self._earned: dict[PeerId, int] = {}
        """In the runs that this one goes on from."""

    def go_on(self, param_round: int) -> RunHistory:
        """What a run begins with that goes on from this one after so many rounds."""
        course = RunHistory()
        course.loss = self.loss.until(param_round - 1)
        course.heldout = {tier: curve.until(param_round) for tier, curve in self.heldout.items()}
        course.credits = dict(self.credits)
        course._earned = {peer: one.points for peer, one in self.credits.items()}
        return course

    @property
    def seconds_left(self) -> float | None:
        """Until the run's end, if rounds go on taking what the last ones took."""
        took = [one.seconds for one in self.rounds if one.seconds is not None]
        if self.run is None or not took:
            return None
        return max(0, self.run.total_rounds - self.rounds_closed) * median(took)

    def on_event(self, time_ms: int, event: Event, peer: PeerId) -> None:
        """Take in what `peer`, whose events these are, says of the run."""
        match event:
            case RunFound():
                self.run = event
            case PhaseEntered():
                self.phase = event
            case Invited():
                self.invitation = event.invitation if event.admission == "open" else ""
            case MembersListed():
                self._on_standing(event)
            case Trained():
                self._on_update(time_ms, peer, event)
            case Received():
                self._on_update(time_ms, event.peer, event)
            case RoundClosed():
                self._on_round_closed(time_ms, event)
            case Evaluated():
                curve = self.heldout.setdefault(event.tier, Curve())
                curve.add(Point(time_ms, self.tokens, event.param_round, event.loss))
            case ExpertLoadMeasured():
                self.expert_loads = event.loads
            case PeerFaulted() | MemberChanged(what="ejected"):
                self._on_fault(event)
        if happening := _as_happening(time_ms, event, peer):
            self.happenings.append(happening)

    def _on_fault(self, event: PeerFaulted | MemberChanged) -> None:
        if isinstance(event, PeerFaulted):
            self._accused.add(event.peer)
        else:
            self.credits.pop(event.peer, None)

    def _on_standing(self, standing: MembersListed) -> None:
        self.standing = standing
        earned = zip(standing.peers, standing.names, standing.points, strict=False)
        self.credits |= {
            peer: Credit(name, self._earned.get(peer, 0) + points)
            for peer, name, points in earned
            if points
        }
        while len(self.credits) > _MOST_CREDITS:
            del self.credits[min(self.credits, key=lambda peer: self.credits[peer].points)]

    def _on_update(self, time_ms: int, trainer: PeerId, update: Trained | Received) -> None:
        if update.round >= self.rounds_closed:
            said = self._said.setdefault(update.round, {})
            said.setdefault(trainer, (time_ms, update))
        while len(self._said) > _OPEN_ROUNDS:
            del self._said[min(self._said)]

    def _on_round_closed(self, time_ms: int, closed: RoundClosed) -> None:
        if closed.round < self.rounds_closed:
            return  # a log that is read again
        said = self._said.pop(closed.round, {})
        is_next = bool(self.rounds) and self.rounds[-1].round == closed.round - 1
        seconds = (time_ms - self.rounds[-1].time_ms) / 1000 if is_next else None
        self.rounds.append(ClosedRound(closed.round, time_ms, seconds, self._work(closed, said)))
        self.rounds_closed = closed.round + 1
        self._accused.clear()
        updates = [said[peer][1] for peer in closed.trainers if peer in said]
        self.tokens = max([self.tokens, *map(_count_tokens, updates)])
        losses = [one.loss for one in updates if math.isfinite(one.loss)]
        if losses:  # the median, so that one trainer that lies of its own cannot bend the curve
            self.loss.add(Point(time_ms, self.tokens, closed.round, median(losses)))

    def _work(
        self, closed: RoundClosed, said: Mapping[PeerId, tuple[int, Trained | Received]]
    ) -> list[Work]:
        first_ms = min((time_ms for time_ms, _ in said.values()), default=0)
        late_s = {peer: (time_ms - first_ms) / 1000 for peer, (time_ms, _) in said.items()}
        done = [Work(peer, Outcome.ACCEPTED, late_s.get(peer)) for peer in closed.trainers]
        for peer in closed.missed:
            outcome = Outcome.REFUSED if peer in self._accused else Outcome.MISSED
            done.append(Work(peer, outcome, late_s.get(peer)))
        return done


def _count_tokens(update: Trained | Received) -> int:
    """How many tokens there are up to the end of its batch."""
    samples = max(1, update.batch_end - update.batch_start)
    return update.batch_end * (update.tokens // samples)


def _as_happening(time_ms: int, event: Event, peer: PeerId) -> Notice | None:
    match event:
        case MemberChanged():
            return Notice(time_ms, event.what, event.peer, event.reason, False)
        case PeerFaulted():
            return Notice(time_ms, "is at fault", event.peer, event.reason, False)
        case Audited(verdict="fail"):
            reason = f"{event.rounds} rounds from {event.first_round} on, done again by {peer}"
            return Notice(time_ms, "did other work than it said", event.peer, reason, True)
        case JoinRefused():
            return Notice(time_ms, "was not let in", event.peer, event.reason, False)
        case Restarted():
            what = "began again" if event.what == "node" else f"began its {event.what} again"
            return Notice(time_ms, what, peer, event.reason, True)
        case Resynced():
            size = f"{event.bytes / 1e6:.1f} MB"
            return Notice(time_ms, "took the parameters from others", peer, size, True)
        case Diverged():
            what = "had other parameters than the run"
            return Notice(time_ms, what, peer, f"after {event.param_round} rounds", True)
        case Stopped():
            return Notice(time_ms, "stopped", peer, event.reason, True)
        case Finished():
            return Notice(time_ms, "finished", peer, f"{event.param_round} rounds", True)
    return None


class PeerHistory:
    """One peer's events, taken in as they were written."""

    def __init__(self) -> None:
        self.started: Started | None = None
        self.seen_ms = 0
        """When it last said anything."""
        self.ended: Stopped | None = None
        """The last words of its last process; None while one runs, or if it was killed."""
        self.sent, self.received = Bytes(), Bytes()
        self.course = RunHistory()
        """Of the run that it was in last."""

    def on_event(self, recorded: Recorded) -> None:
        """Take in the next line."""
        time_ms, event = recorded.time_ms, recorded.event
        self.seen_ms = time_ms
        match event:
            case Started():
                self.started = event
            case Continued():
                self.course = self.course.go_on(event.param_round)
            case RunFound():
                run = self.course.run
                if run is not None and run.run_id != event.run_id:
                    self.course = RunHistory()
            case Traffic():
                self.sent.on_count(time_ms, event.sent_bytes)
                self.received.on_count(time_ms, event.received_bytes)
            case DistillStatsMeasured():
                self.course.taught = event
            case RolloutStatsMeasured():
                self.course.answered = event
            case DeviceMemoryMeasured():
                self.course.free_bytes = event.free_bytes
        self.ended = event if isinstance(event, Stopped) else None
        peer = self.started.peer if self.started is not None else PeerId("")
        self.course.on_event(time_ms, event, peer)
