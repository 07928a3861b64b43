"""The account of a simulated night: the use of every online GPU's time, and what went wrong."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from statistics import fmean, median

from lab.bench.goodput.churn import HOUR_S, Act
from lab.bench.goodput.usage import Usage
from lab.virtual.machine import Machine
from lab.virtual.world import World
from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import State, committee_at, compute_quorum
from psyche_p2p.wire import Phase

_SAMPLING_S = 0.25
"""The shortest time between two looks at the machines."""
_REPORTING_S = 180.0
"""A machine that has been back for less time may still be dropped for its absence."""


class Use(Enum):
    """What an online GPU's time goes into."""

    GOODPUT = "goodput"
    LOST = "lost work"
    """Training whose update is not in the model, optimizer steps, and predicting the weights."""
    AUDITS = "audits"
    """Replays before the end."""
    WAITING = "waiting"
    """For the exchange or for another trainer, with samples in an open round."""
    REJOINING = "rejoining"
    """Having no samples in an open round."""
    MEMBERSHIP = "membership changes"
    HALT = "halts"
    START = "start"
    END = "end"
    """From the last round to the export, including the last audits."""


@dataclass(frozen=True, slots=True)
class Return:
    """A machine's way back into the run."""

    away_s: float
    waited_s: float
    """The time until a round accepted its next update, or until it left or the night ended."""
    is_accepted: bool


@dataclass
class Account:
    """The outcome of a night."""

    gpu_s: dict[Use, float] = field(default_factory=lambda: dict.fromkeys(Use, 0.0))
    """The seconds of all online GPUs by their use, each weighted by its relative speed."""
    fleets_s: dict[tuple[float, ...], float] = field(default_factory=lambda: defaultdict(float))
    """The machines' seconds online, by the speeds of all those online, the organizer's first."""
    usage: Usage = field(default_factory=Usage)
    halts_s: list[float] = field(default_factory=list)
    """The duration of each period in which too few machines were online for the run to continue."""
    returns: list[Return] = field(default_factory=list)
    mishaps: list[str] = field(default_factory=list)
    """A line for each lost update and each dropped peer."""
    lost_updates: int = 0
    """Those of machines that were online from the assignment of their samples to the close."""
    dropped_peers: int = 0
    """The times that an online machine was dropped, other than for the rounds of an absence."""
    audits: int = 0
    """The number of completed audits before the end."""
    failed_replays: int = 0
    """The number of audits before the end that abstained for lack of inputs."""
    rounds: int = 0
    early_share: float = 0.0
    """The fraction of the local steps that were early steps."""
    step_samples: float = 0.0
    """The samples of a local step, over all trainers. Like `early_share`, a mean over samples."""
    night_s: float = 0.0
    """The time that the other figures cover."""
    end_s: float = 0.0
    """The time from the last round to the export."""

    @property
    def online_s(self) -> float:
        return sum(self.fleets_s.values())

    def compute_percent(self, use: Use) -> float:
        return 100 * self.gpu_s[use] / sum(self.gpu_s.values())

    def compute_daily_gb(self, size_bytes: int) -> float:
        """Convert the bytes of all machines into GB per machine and day online."""
        return size_bytes / 1e9 * 24 * HOUR_S / self.online_s


def find_median_wait_s(returns: Sequence[Return]) -> float:
    """Return the median time to a first accepted update; infinity if there is none.

    A wait that was cut short counts as endless, unless it was too short to tell anything.
    """
    waits_s = [each.waited_s for each in returns if each.is_accepted]
    if not waits_s:
        return math.inf
    usual_s = median(waits_s)
    endless = [math.inf for each in returns if not each.is_accepted and each.waited_s > usual_s]
    return median(waits_s + endless)


@dataclass
class _Returner:
    """A machine that has returned, and has no accepted update yet."""

    left_s: float
    returned_s: float
    trained_rounds: set[int] = field(default_factory=set)


class Accountant:
    """Watches a world whose first machine stays on, and keeps its `Account` until `close`."""

    def __init__(self, world: World, tokens_per_s: float) -> None:
        """`tokens_per_s` is the speed of a GPU whose seconds count in full."""
        self.account = Account()
        self.is_closed = False
        self.halted_at_s: float | None = None
        self.ending_at_s: float | None = None
        self._world = world
        self._tokens_per_s = tokens_per_s
        self._uses: list[tuple[Use, float]] = []
        """What each online GPU has been doing since `_counted_s`, with its relative speed."""
        self._counted_s = 0.0
        self._acted_s = defaultdict[PeerId, float](float)
        self._assigned_s: dict[tuple[int, PeerId], float] = {}
        self._returners: dict[PeerId, _Returner] = {}

    def count(self, state: State | None) -> None:
        """Book the time that has passed, and note what the GPUs do now."""
        now_s = self._world.now_s
        if now_s < self._counted_s + _SAMPLING_S:
            return
        fleet = tuple(speed for _, speed in self._uses)
        for use, weight in self._uses:
            self.account.gpu_s[use] += weight * (now_s - self._counted_s)
            self.account.fleets_s[fleet] += now_s - self._counted_s
        self._counted_s = now_s
        online = list(filter(_is_online, self._world.machines))
        shared = _find_shared_use(state, online)
        self._note_phase(shared)
        trainers = set()
        for opened in () if state is None else state.open_rounds:
            for slot in opened.slots:
                trainers.add(slot.trainer)
                self._assigned_s.setdefault((opened.round, slot.trainer), now_s)
        self._uses = [
            (_find_use(machine, shared, trainers), machine.device.tokens_per_s / self._tokens_per_s)
            for machine in online
            if not self.is_closed
        ]

    def _note_phase(self, shared: Use | None) -> None:
        now_s = self._world.now_s
        if shared is Use.END and self.ending_at_s is None:
            self.ending_at_s = now_s
        if shared is Use.HALT:
            if self.halted_at_s is None:
                self.halted_at_s = now_s
        elif self.halted_at_s is not None:
            self.account.halts_s.append(now_s - self.halted_at_s)
            self.halted_at_s = None

    def on_act(self, act: Act) -> None:
        peer = self._world.machines[act.machine].id
        self._settle_return(peer, is_accepted=False)
        if act.verb == "returns" and self.ending_at_s is None and not self.is_closed:
            self._returners[peer] = _Returner(self._acted_s[peer], self._world.now_s)
        self._acted_s[peer] = self._world.now_s

    def on_event(self, machine: Machine, event: events.Event) -> None:
        is_organizers = machine is self._world.machines[0]
        match event:
            case events.Trained() if machine.id in self._returners:
                self._returners[machine.id].trained_rounds.add(event.round)
            case events.RoundClosed() if is_organizers:
                self._on_closed(event)
            case events.MemberChanged(what="dropped") if is_organizers and not self.is_closed:
                stayer = self._find_stayer(event.peer, self._world.now_s - _REPORTING_S)
                if stayer and event.peer not in self._returners:
                    self.account.dropped_peers += 1
                    self._note_mishap(f"{stayer} was dropped")
            case events.Audited() if self.ending_at_s is None and not self.is_closed:
                if event.distance is None:
                    self.account.failed_replays += 1
                elif event.verdict != "abstain":
                    self.account.audits += 1

    def _on_closed(self, closed: events.RoundClosed) -> None:
        for peer in closed.trainers:
            if peer in self._returners and closed.round in self._returners[peer].trained_rounds:
                self._settle_return(peer, is_accepted=True)
        for peer in () if self.is_closed else closed.missed:
            assigned_s = self._assigned_s.get((closed.round, peer), self._counted_s)
            returner = self._returners.get(peer)
            if returner and closed.round not in returner.trained_rounds:
                continue  # it gets an offer before it has the weights, and has no work to lose
            if stayer := self._find_stayer(peer, assigned_s):
                self.account.lost_updates += 1
                self._note_mishap(f"round {closed.round} lacks the update of {stayer}")

    def _find_stayer(self, peer: PeerId, since_s: float) -> Machine | None:
        """Return a peer's machine if it is honest, and has been online since that time."""
        (machine,) = (machine for machine in self._world.machines if machine.id == peer)
        has_stayed = _is_online(machine) and self._acted_s[peer] <= since_s
        return machine if has_stayed and machine.is_honest else None

    def _note_mishap(self, text: str) -> None:
        self.account.mishaps.append(f"after {self._world.now_s:.0f} s, {text}")

    def _settle_return(self, peer: PeerId, *, is_accepted: bool) -> None:
        if returner := self._returners.pop(peer, None):
            away_s = returner.returned_s - returner.left_s
            waited_s = self._world.now_s - returner.returned_s
            self.account.returns.append(Return(away_s, waited_s, is_accepted))

    def close(self, sequence_length: int) -> None:
        """Complete the account. Work on rounds that are still open counts as lost."""
        self.is_closed = True
        self._uses = []
        account = self.account
        account.night_s = self._world.now_s
        for peer in list(self._returners):
            self._settle_return(peer, is_accepted=False)
        kept = count_kept_tokens(self._world.rounds.values())
        good_s = sum(kept.values()) / self._tokens_per_s
        account.gpu_s[Use.GOODPUT] = good_s
        account.gpu_s[Use.LOST] -= good_s  # so far, all training has counted as lost
        account.rounds = len(kept)
        trained = [closed for closed in self._world.rounds.values() if kept[closed.round] > 0]
        tokens = [kept[closed.round] for closed in trained]
        counts = [self._count_steps(closed) for closed in trained]
        by_step = (count / steps for count, (_, steps) in zip(tokens, counts, strict=True))
        account.step_samples = _weigh(by_step, tokens) / sequence_length
        account.early_share = _weigh((early / steps for early, steps in counts), tokens)

    def _count_steps(self, closed: events.RoundClosed) -> tuple[float, float]:
        """Return the early steps and all steps of a round's trainers, in the mean by speed."""
        devices = [each.device for each in self._world.machines if each.id in closed.trainers]
        speeds = [device.tokens_per_s for device in devices]
        early, steps = zip(*(device.steps[closed.round] for device in devices), strict=True)
        return _weigh(early, speeds), _weigh(steps, speeds)


def count_kept_tokens(rounds: Iterable[events.RoundClosed]) -> dict[int, float]:
    """Return each round's tokens, without the share of any shard that took no step."""
    kept = {}
    earlier = 0
    for closed in sorted(rounds, key=lambda closed: closed.round):
        kept[closed.round] = (closed.tokens - earlier) * (
            1 - len(closed.void_shards) / closed.shards
        )
        earlier = closed.tokens
    return kept


def _weigh(values: Iterable[float], weights: Sequence[float]) -> float:
    return fmean(value * weight for value, weight in zip(values, weights, strict=True)) / fmean(
        weights
    )


def _is_online(machine: Machine) -> bool:
    return machine.is_running and not machine.is_interrupted


def _find_shared_use(state: State | None, online: Sequence[Machine]) -> Use | None:
    """Return the use of all idle GPUs, or None while the run is in a round that can close."""
    if state is None or not state.next_round:
        return Use.START
    if state.phase is Phase.FINISHED or state.trained_samples >= state.rules.total_samples:
        return Use.END
    committee = committee_at(state)
    if sum(machine.id in committee for machine in online) < compute_quorum(len(committee)):
        return Use.HALT
    if state.phase is Phase.TRAIN:
        return None
    return Use.HALT if len(online) < state.rules.min_members else Use.MEMBERSHIP


def _find_use(machine: Machine, shared: Use | None, trainers: set[PeerId]) -> Use:
    if machine.training_left_s:
        return Use.LOST
    if machine.is_replaying and shared is not Use.END:
        return Use.AUDITS
    if shared is not None:
        return shared
    return Use.WAITING if machine.id in trainers else Use.REJOINING
