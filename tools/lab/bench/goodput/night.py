"""One run of `fineweb-124m` on virtual peers, with an account of every online GPU's time."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from lab.bench.goodput.churn import TRACE_S, Act
from lab.virtual.machine import Machine
from lab.virtual.scaled import ENTROPY_RATIO, EVEN_MODEL, Scaled, scale_up
from lab.virtual.scenes import tiny_run
from lab.virtual.world import World, open_world
from psyche_p2p.common import events
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import State, committee_at, compute_quorum, planner
from psyche_p2p.coordinator.state import rules
from psyche_p2p.data import samples
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.driver import Driver
from psyche_p2p.wire import Phase

PRESET = "fineweb-124m"
BUDGET_SHARE = 1 / 3
_GPU_TOKENS_PER_S = 85_000
"""The estimated speed of a compiled RTX 4090."""
_REPLAY_FACTOR = 1.6
"""A replay is not compiled."""
_STEPS_S = 32 * 0.029
"""The time of a round's 32 Muon steps."""
_MAX_GROWTH = 64
"""The default limit of 131,072 samples in a round, pinned so that the figures stay comparable."""
_PINNED_RECIPE = {
    "model.architecture": "llama",
    "optimizer.weight_decay": 0.0,
    "schedule.learning_rate": 1.7e-3,
}
"""Pinned likewise, because the recipe changes the size of the updates."""

# The tiny run. The log holds whole tokens per second, so its speed and sequence length are chosen
# such that a round takes as long as the preset's.
_TOKENS_PER_S = 11
_SEQUENCE_LENGTH = 17
_BATCH_SIZE = 16
_LOCAL_STEPS = 2
_MICRO_BATCH = 256
_CHUNK_MIB = 3.0

_POLLS_S = {"anti-entropy": 2.0, "directory": 30.0, "successor": 300.0}
"""The least intervals of these tasks. The shipped ones would take most of the CPU time."""
_IDLE_POLL_S = 120.0
"""Their interval in a halt that has outlasted every timeout, until the next act nears."""
_IDLE_AFTER_S = 700.0
_WARNING_S = 40.0
"""The longest interval between the calls of a scaled machine that is training."""
_DETECTION_S = 100.0
"""The time within which a voter that has vanished loses its vote."""


class Use(Enum):
    """What an online GPU's time goes into."""

    GOODPUT = "goodput"
    LOST = "lost work"
    """Training whose update is not in the model."""
    TRAINER = "waiting for a trainer"
    """Not training, while another trainer of the round is."""
    EXCHANGE = "exchange"
    """The rest of a round, which includes any wait for a machine that has vanished."""
    REJOINING = "rejoining"
    """Having no samples in the round."""
    MEMBERSHIP = "membership changes"
    HALT = "halts"
    START = "start"
    END = "end"


@dataclass
class Account:
    """The outcome of a run."""

    gpu_s: dict[Use, float] = field(default_factory=lambda: dict.fromkeys(Use, 0.0))
    """The seconds of all online GPUs, by their use."""
    halts_s: list[float] = field(default_factory=list)
    """The duration of each period in which too few machines were online for the run to continue."""
    run_s: float = 0.0
    """The time from the start to the export."""
    audited_s: float = 0.0
    """The GPU time of all completed audits, which is part of the uses that are not training."""
    audits: int = 0
    """The number of completed audits."""
    updates: int = 0
    """The number of accepted updates."""

    def compute_percent(self, seconds: float) -> float:
        """Return some GPU time in percent of all."""
        return 100 * seconds / sum(self.gpu_s.values())


def _load_job() -> RunConfig:
    return with_changes(load_run_config(Path(PRESET)), _PINNED_RECIPE)


def shrink_preset(budget_share: float, *, owner_decides: bool) -> RunConfig:
    """Return a tiny run whose rounds take as long as the preset's, and are as many."""
    preset = _load_job()
    tiny = tiny_run(*EVEN_MODEL, f"data.sequence_length={_SEQUENCE_LENGTH}")
    sections = ("members", "rounds", "optimizer", "committee", "checkpoint")
    alike = tiny.model_copy(update={name: getattr(preset, name) for name in sections})
    gpu_s = budget_share * preset.run.total_tokens / _GPU_TOKENS_PER_S
    sizes = {
        "run.total_tokens": round(gpu_s * _TOKENS_PER_S),
        "rounds.global_batch_size": _BATCH_SIZE,
        "rounds.max_batch_growth": _MAX_GROWTH,
        "optimizer.local_steps": _LOCAL_STEPS,
        "schedule.learning_rate": preset.schedule.learning_rate,
        "committee.owner_decides": owner_decides,
    }
    return with_changes(alike, sizes)


class Night:
    """Plays a trace of churn on a run, in which nobody intervenes."""

    def __init__(self, world: World, acts: Iterable[Act]) -> None:
        self.world = world
        self.account = Account()
        self._acts = deque(acts)
        self._acted_s = -math.inf
        self._organizer: Driver | None = None
        self._uses: list[Use] = []
        """What each online GPU has been doing since `_counted_s`."""
        self._counted_s = 0.0
        self._halted_at_s: float | None = None

    def start(self, scaled: Scaled, config: RunConfig, peers: int) -> None:
        """Start a run of equal machines."""
        night = self

        class Organizer(Driver):
            def __init__(self, *arguments: Any) -> None:
                super().__init__(*arguments)
                night._organizer = self

        real_sample_s = load_run_config(Path(PRESET)).data.sequence_length / _GPU_TOKENS_PER_S
        for _ in range(peers):
            machine = scaled.add(tokens_per_s=_TOKENS_PER_S, micro_batch=_MICRO_BATCH)
            assert machine.stretch is not None, "a scaled machine"
            machine.stretch = partial(self._stretch, machine.stretch)
            device = machine.device
            device.step_s = _STEPS_S / _LOCAL_STEPS
            device.replay_factor = _REPLAY_FACTOR
            device.pauses_anywhere = True
            # The held-out set does not shrink with the batch.
            device.evaluation_share *= real_sample_s * _TOKENS_PER_S / _SEQUENCE_LENGTH
        self.world.machines[0].driver_type = Organizer
        self.world.start_run(config)

    def finish(self) -> Account:
        """Pass time until the organizer's peer has exported the model and exited."""
        world = self.world
        organizer, *volunteers = world.machines
        while True:
            world.until(self._needs_attention, TRACE_S - world.now_s)
            if _has_exited(organizer):
                break
            for machine in filter(_has_exited, volunteers):
                world.until_exit(machine)
            while self._is_act_due():
                self._perform(self._acts.popleft())
        assert world.until_exit(organizer).is_finished, "the organizer has the final model"
        assert not organizer.seen(events.Rewound), "all closed rounds are in the model"

        account = self.account
        account.run_s = world.now_s
        good_s = count_kept_tokens(world.rounds.values()) / _TOKENS_PER_S
        account.gpu_s[Use.GOODPUT] = good_s
        account.gpu_s[Use.LOST] -= good_s  # so far, all training has counted as lost
        audits = [audit for machine in world.machines for audit in machine.seen(events.Audited)]
        account.audited_s = sum(audit.seconds for audit in audits)
        account.audits = sum(audit.verdict != "abstain" for audit in audits)
        account.updates = sum(closed.accepted for closed in world.rounds.values())
        return account

    def _needs_attention(self) -> bool:
        """Count the time that has passed; return True if a peer has exited or an act is due."""
        self._count()
        return self._is_act_due() or any(map(_has_exited, self.world.machines))

    def _is_act_due(self, within_s: float = 0.0) -> bool:
        return bool(self._acts) and self._acts[0].at_s <= self.world.now_s + within_s

    def _perform(self, act: Act) -> None:
        self._acted_s = self.world.now_s
        machine = self.world.machines[act.machine]
        machine.log.append(f"{self.world.now_s:8.3f} CHURN this machine {act.verb}")
        if machine.process is None:  # its peer has exited, or has seen the run's end
            if act.verb == "returns":
                machine.start()
            return
        match act.verb:
            case "is suspended":
                machine.close_lid()
            case "quits":
                machine.interrupt()
            case "crashes":
                machine.kill()
            case "returns" if machine.is_running:  # it is still trying to leave a halted run
                machine.kill()
                machine.start()
            case "returns":
                machine.open_lid()

    def _count(self) -> None:
        now_s = self.world.now_s
        for use in self._uses:
            self.account.gpu_s[use] += now_s - self._counted_s
        self._counted_s = now_s
        online = [m for m in self.world.machines if m.is_running and not m.is_interrupted]
        state = None if self._organizer is None else self._organizer.state
        shared = _find_shared_use(state, online)
        self._uses = _list_uses(state, online, shared)
        if shared is Use.HALT:
            if self._halted_at_s is None:
                self._halted_at_s = now_s
        elif self._halted_at_s is not None:
            self.account.halts_s.append(now_s - self._halted_at_s)
            self._halted_at_s = None

    def _is_eventful(self) -> bool:
        """Return True around an act, when the failure detectors must work as fast as real ones."""
        return self.world.now_s < self._acted_s + _DETECTION_S or self._is_act_due(_WARNING_S)

    def _stretch(self, usual: Callable[[str, float], float], task: str, delay_s: float) -> float:
        if task not in _POLLS_S:
            return usual(task, delay_s)
        if task == "anti-entropy" and self._is_eventful():
            return max(delay_s, _POLLS_S[task])
        since_s = self._halted_at_s
        is_idle = since_s is not None and self.world.now_s > since_s + _IDLE_AFTER_S
        if is_idle and not self._is_act_due(within_s=2 * _IDLE_POLL_S):
            delay_s = max(delay_s, _IDLE_POLL_S)
        return usual(task, max(delay_s, _POLLS_S[task]))


def count_kept_tokens(rounds: Iterable[events.RoundClosed]) -> float:
    """Return the tokens of these rounds, without the share of any shard that took no step."""
    kept = 0.0
    earlier = 0
    for closed in sorted(rounds, key=lambda closed: closed.round):
        kept += (closed.tokens - earlier) * (1 - len(closed.void_shards) / closed.shards)
        earlier = closed.tokens
    return kept


def _has_exited(machine: Machine) -> bool:
    return machine.process is not None and machine.process.done()


def _find_shared_use(state: State | None, online: Sequence[Machine]) -> Use | None:
    """Return the use of all idle GPUs, or None while the run is in a round that can close."""
    if state is None or not state.next_round:
        return Use.START
    if state.phase is Phase.FINISHED:
        return Use.END
    committee = committee_at(state)
    if sum(machine.id in committee for machine in online) < compute_quorum(len(committee)):
        return Use.HALT
    if state.phase is Phase.TRAIN:
        return None
    if state.trained_samples >= state.rules.total_samples:
        return Use.END
    return Use.HALT if len(online) < state.rules.min_members else Use.MEMBERSHIP


def _list_uses(state: State | None, online: Sequence[Machine], shared: Use | None) -> list[Use]:
    opened = None if state is None else state.head_round
    trainers = set() if opened is None else {slot.trainer for slot in opened.slots}
    training = {machine.id for machine in online if machine.training_left_s}
    uses = []
    for machine in online:
        if machine.id in training:
            uses.append(Use.LOST)
        elif shared is not None:
            uses.append(shared)
        elif machine.id not in trainers:
            uses.append(Use.REJOINING)
        else:
            uses.append(Use.TRAINER if training & trainers else Use.EXCHANGE)
    return uses


@contextmanager
def open_night(config: RunConfig, peers: int, seed: int, acts: Iterable[Act]) -> Iterator[Night]:
    """Yield a run of `shrink_preset`, whose machines have just been started."""
    parameters = ENTROPY_RATIO * count_parameters(_load_job().model)
    with (
        open_world(seed) as world,
        scale_up(world, config, parameters, _CHUNK_MIB) as scaled,
        # A part of the budget has the rounds of the whole, and two local steps stand for 32.
        patch.object(planner, "MIN_ROUNDS", 1),
        patch.object(rules, "MAX_AUDITED_STEPS", _LOCAL_STEPS),
        # Shuffling would take a tenth of the CPU time, and no figure depends on the loss.
        patch.object(samples, "Permutation", lambda size, *_: range(size)),
    ):
        night = Night(world, acts)
        night.start(scaled, config, peers)
        yield night
