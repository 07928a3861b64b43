"""A simulated trainer: its steps only take time, and it delivers the prefix that fits its clock."""

from collections import deque
from dataclasses import dataclass
from typing import Any, Protocol

from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.member.effects import StopTraining, Train
from psyche_p2p.member.member import MemberCore

_MICRO_BATCHES = 8
"""The parts of a gradient's batch, after each of which the trainer looks at its clock."""
_MOST_EARLY = 5 / 6


class Host(Protocol):
    """The part of `SimPeer` that its trainer uses."""

    @property
    def now_ms(self) -> int: ...
    @property
    def member(self) -> MemberCore: ...
    def later(self, delay_ms: int, call: Any, *arguments: Any) -> None: ...
    def training_ms(self, train: Train) -> int: ...
    def resting_ms(self, trained_ms: int) -> int: ...
    def deliver(self, train: Train, untrained: int) -> None: ...


@dataclass(slots=True)
class _Job:
    """An offer, and how far the trainer has come in it."""

    train: Train
    offered_steps: int
    offer_ms: int
    most_early_steps: int
    weights_ms: int | None = None
    """When the weights that its last step needs are there; None while that is unknown."""
    steps: int = 0
    has_seen_weights: bool = False

    def time_steps_ms(self, steps: int) -> int:
        return self.offer_ms * steps // self.offered_steps


class SimTrainer:
    """Works on its offers in order, by the rules of `training/clock.py`."""

    def __init__(self, host: Host, apply_ms: int) -> None:
        self._host = host
        self._apply_ms = apply_ms
        self._jobs = deque[_Job]()
        self._is_busy = False
        self._applied_ms = 0
        self._stop: tuple[RoundIndex, int] | None = None

    def add(self, train: Train) -> None:
        """Queue an offer. If its predecessor is open, it may begin with early steps."""
        opened = train.opened
        steps = opened.offered_steps if opened.local_steps > 1 else _MICRO_BATCHES
        steps = min(steps, train.slot.batch.size)
        is_early = opened.needs_predecessor and opened.round > self._host.member.state.closed_count
        most_early_steps = int(_MOST_EARLY * steps) if is_early else 0
        job = _Job(train, steps, self._host.training_ms(train), most_early_steps)
        self._jobs.append(job)
        if not is_early:
            self._apply_for(job)
        self._work()

    def on_closed(self, closed_count: int) -> None:
        """Apply the round for which an offer waits. Its early steps go on meanwhile."""
        for job in self._jobs:
            if job.weights_ms is None and job.train.opened.round <= closed_count:
                self._apply_for(job)
        self._work()

    def stop(self, effect: StopTraining) -> None:
        self._stop = effect.round, self._host.now_ms + effect.left_ms

    def find_stop_ms(self, index: RoundIndex) -> int | None:
        """Return when the member wants a round's update; None if it has not said so."""
        return self._stop[1] if self._stop is not None and self._stop[0] == index else None

    def _apply_for(self, job: _Job) -> None:
        self._applied_ms = max(self._host.now_ms, self._applied_ms) + self._apply_ms
        job.weights_ms = self._applied_ms
        self._host.later(self._applied_ms - self._host.now_ms, self._work)

    def _work(self) -> None:
        """Take the next step, deliver, or wait for the weights."""
        while self._jobs and not self._is_busy and not self._is_wanted(self._jobs[0]):
            self._jobs.popleft()
        if self._is_busy or not self._jobs:
            return
        job = self._jobs[0]
        now_ms = self._host.now_ms
        has_weights = job.weights_ms is not None and job.weights_ms <= now_ms
        step_ms = job.time_steps_ms(job.steps + 1) - job.time_steps_ms(job.steps)
        stop_ms = self.find_stop_ms(job.train.opened.round)
        is_over = job.steps == job.offered_steps or (
            stop_ms is not None and now_ms + step_ms >= stop_ms
        )
        if job.has_seen_weights and is_over:
            self._jobs.popleft()
            self._occupy(self._host.resting_ms(job.time_steps_ms(job.steps)))
            size = job.train.slot.batch.size
            self._host.deliver(job.train, size - size * job.steps // job.offered_steps)
        elif has_weights or job.steps < job.most_early_steps:
            job.steps += 1
            job.has_seen_weights = has_weights
            self._occupy(step_ms)

    def _is_wanted(self, job: _Job) -> bool:
        member = self._host.member
        index = job.train.opened.round
        return member.is_open(index) and (job.steps > 0 or member.is_worth_beginning(index))

    def _occupy(self, duration_ms: int) -> None:
        self._is_busy = True
        self._host.later(duration_ms, self._release)

    def _release(self) -> None:
        self._is_busy = False
        self._work()
