"""A run that `run create` has planned, on virtual peers that come and go.

The peers' log has the planned run's rounds, steps and timeouts. A tiny model stands for the real
one, and each of its samples for `SAMPLE_SCALE` real ones.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from unittest.mock import patch

from lab.bench.goodput.account import Account, Accountant
from lab.bench.goodput.churn import HOUR_S, TRACE_S, Act
from lab.bench.goodput.usage import Meter
from lab.bench.scaling.utilization import JOBS, PREDICT_NS, make_planner
from lab.virtual.machine import Machine
from lab.virtual.scaled import (
    ENTROPY_RATIO,
    EVEN_MODEL,
    Scaled,
    merge_steps,
    scale_up,
    simplify_transfers,
)
from lab.virtual.scenes import tiny_run
from lab.virtual.trainer import Device
from lab.virtual.world import World, open_world
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import State, sizes
from psyche_p2p.data import samples
from psyche_p2p.member import voting
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.driver import Driver
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import Planner

SAMPLE_SCALE = 64
_MICRO_BATCH = 256
_POLLS_S = {"anti-entropy": 2.0, "directory": 30.0, "successor": 300.0}
"""The least intervals of these tasks. The shipped ones would take most of the CPU time."""
_IDLE_POLL_S = 120.0
"""Their interval in a halt that has outlasted every timeout, until the next act nears."""
_IDLE_AFTER_S = 700.0
_WARNING_S = 40.0
"""The longest interval between the calls of a scaled machine that is training."""
_DETECTION_S = 100.0
"""The time within which a voter that has vanished loses its vote."""


@dataclass(frozen=True, slots=True)
class Case:
    """A preset, and the GPUs for which `run create` plans it."""

    model: str
    speeds: tuple[float, ...]
    """Relative to an RTX 4090."""
    tokens_per_s: int
    """That GPU's speed in the tiny run. The log holds whole tokens per second, so this is chosen
    to give whole numbers for all speeds and for the sequence length."""
    chunk_mib: float
    """The size of a chunk with simplified transfers."""
    poll_s: float
    """The least interval of a peer's polls while no machine comes or goes."""
    night_s: float | None = None
    """The time that is measured of a run that takes days."""

    def make_planner(self) -> Planner:
        """Return the planner of `run create` on the organizer's machine, which is the first."""
        equal = make_planner(JOBS[self.model].slow_down(1 / self.speeds[0]), len(self.speeds))
        return replace(equal, choices=replace(equal.choices, speeds=self.speeds))


_UNEQUAL = (1, 1, 0.75, 0.75, 0.5, 0.5, 0.25, 0.25) * 2
CASES = {
    "124M-8": Case("124M", (1,) * 8, tokens_per_s=13, chunk_mib=10, poll_s=5),
    "605M-16": Case(
        "605M", _UNEQUAL, tokens_per_s=4, chunk_mib=40, poll_s=20, night_s=11.5 * HOUR_S
    ),
}


def _shrink(case: Case, planned: RunConfig, tokens: float) -> RunConfig:
    """Return a tiny run whose rounds take as long as the planned one's, until these tokens."""
    real_length = SAMPLE_SCALE * planned.data.sequence_length
    length = round(real_length * case.tokens_per_s / JOBS[case.model].tokens_per_s)
    tiny = tiny_run(*EVEN_MODEL, f"data.sequence_length={length}")
    sections = ("members", "rounds", "optimizer", "committee", "checkpoint")
    alike = tiny.model_copy(update={name: getattr(planned, name) for name in sections})
    changes = {
        "run.total_tokens": round(tokens / real_length) * length,
        "rounds.global_batch_size": planned.rounds.global_batch_size // SAMPLE_SCALE,
        "schedule.learning_rate": planned.schedule.learning_rate,
    }
    return with_changes(alike, changes)


class Night:
    """Plays a trace of churn on a run, in which nobody intervenes."""

    def __init__(self, world: World, case: Case, acts: Iterable[Act], meter: Meter) -> None:
        self.world = world
        self._case = case
        self._accountant = Accountant(world, case.tokens_per_s)
        self._meter = meter
        self._acts = deque(acts)
        self._acted_s = -math.inf
        self._organizer: Driver | None = None

    @property
    def state(self) -> State | None:
        """The organizer's replicated state; None before its peer has one."""
        return None if self._organizer is None else self._organizer.state

    def add_machines(self, scaled: Scaled) -> None:
        night = self

        class Organizer(Driver):
            def __init__(self, *arguments: Any) -> None:
                super().__init__(*arguments)
                night._organizer = self

        case = self._case
        real = make_planner(JOBS[case.model], len(case.speeds))
        for speed in case.speeds:
            machine = scaled.add(tokens_per_s=speed * case.tokens_per_s, micro_batch=_MICRO_BATCH)
            assert machine.stretch is not None, "a scaled machine"
            machine.stretch = partial(self._stretch, machine.stretch)
            _fit_device(machine.device, real.config, real.measured)
            machine.device.step_s /= speed
            machine.device.pauses_anywhere = True
        self.world.machines[0].driver_type = Organizer
        self.world.listeners += [self._accountant.on_event, self._meter.on_event]

    def play(self, is_done: Callable[[], bool] = lambda: False) -> None:
        """Pass time until a condition holds, or the organizer's peer has exited."""
        world = self.world
        organizer, *volunteers = world.machines
        while not is_done() and not _has_exited(organizer):
            world.until(lambda: self._needs_attention() or is_done(), TRACE_S - world.now_s)
            for machine in filter(_has_exited, volunteers):
                if machine.is_honest:
                    world.until_exit(machine)
                else:  # its peer ends with the news of its ejection
                    with suppress(PsycheError):
                        world.until_exit(machine)
            while self._is_act_due():
                self._perform(self._acts.popleft())

    def finish(self) -> Account:
        """Play until the organizer's peer has exported the model, and return the account."""
        world = self.world
        accountant = self._accountant
        assert world.config is not None, "the run has started"
        night_s = self._case.night_s
        self.play(lambda: night_s is not None and world.now_s >= night_s)
        last_round = world.last_round
        self.play(lambda: world.last_round > last_round)
        accountant.close(world.config.data.sequence_length)
        self._meter.close()
        accountant.account.usage = self._meter.usage
        self.play()
        assert world.until_exit(world.machines[0]).is_finished, "the organizer has the final model"
        assert accountant.ending_at_s is not None, "the budget is spent"
        accountant.account.end_s = world.now_s - accountant.ending_at_s
        return accountant.account

    def _needs_attention(self) -> bool:
        """Count the time that has passed; return True if a peer has exited or an act is due."""
        self._accountant.count(self.state)
        return self._is_act_due() or any(map(_has_exited, self.world.machines))

    def _is_act_due(self, within_s: float = 0.0) -> bool:
        return bool(self._acts) and self._acts[0].at_s <= self.world.now_s + within_s

    def _perform(self, act: Act) -> None:
        self._acted_s = self.world.now_s
        self._accountant.on_act(act)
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

    def _is_eventful(self) -> bool:
        """Return True around an act, when the failure detectors must work as fast as real ones."""
        return self.world.now_s < self._acted_s + _DETECTION_S or self._is_act_due(_WARNING_S)

    def _stretch(self, usual: Callable[[str, float], float], task: str, delay_s: float) -> float:
        if task not in _POLLS_S:
            return usual(task, delay_s)
        if task == "anti-entropy" and self._is_eventful():
            return max(delay_s, _POLLS_S[task])
        since_s = self._accountant.halted_at_s
        is_idle = since_s is not None and self.world.now_s > since_s + _IDLE_AFTER_S
        if is_idle and not self._is_act_due(within_s=2 * _IDLE_POLL_S):
            delay_s = max(delay_s, _IDLE_POLL_S)
        return usual(task, max(delay_s, self._case.poll_s, _POLLS_S[task]))


def _has_exited(machine: Machine) -> bool:
    return machine.process is not None and machine.process.done()


@contextmanager
def open_night(
    case: Case,
    planned: RunConfig,
    tokens: float,
    seed: int,
    acts: Iterable[Act],
    *,
    cheater: int | None = None,
    is_simplified: bool = True,
) -> Iterator[Night]:
    """Yield a run whose machines have just been started.

    Args:
        tokens: The part of the planned budget after which the run ends.
        cheater: The number of a machine that can attack.
        is_simplified: False for the shipped transfers, which take several times the CPU time.
    """
    config = _shrink(case, planned, tokens)
    parameters = ENTROPY_RATIO * count_parameters(planned.model)
    chunk_mib = case.chunk_mib if is_simplified else 1
    with (
        open_world(seed) as world,
        scale_up(world, config, parameters, chunk_mib) as scaled,
        patch.object(sizes, "MIN_ROUNDS", 1),  # a part of the budget has the rounds of the whole
        merge_steps(),
        patch.object(voting, "POLL_INTERVAL_MS", round(1000 * case.poll_s)),
        # Shuffling would take a tenth of the CPU time, and no figure depends on the loss.
        patch.object(samples, "Permutation", lambda size, *_: range(size)),
        ExitStack() as stack,
    ):
        meter = Meter(world, scaled.factor)
        stack.enter_context(meter.watch_disks())
        stack.enter_context(meter.limit_stores(planned))
        night = Night(world, case, acts, meter)
        night.add_machines(scaled)
        if is_simplified:
            stack.enter_context(simplify_transfers(world, scaled, chunk_mib))
        if cheater is not None:
            world.machines[cheater].turn_byzantine()
        world.start_run(config)
        yield night


def _fit_device(device: Device, config: RunConfig, measured: Measurement) -> None:
    """Give a virtual GPU the times of a measured one."""
    device.step_s = measured.step_s
    device.replay_factor = measured.replay_factor
    device.weights_s = measured.apply_s
    device.predict_s = PREDICT_NS * count_parameters(config.model) / 1e9
    device.evaluation_share /= SAMPLE_SCALE  # the held-out set does not shrink with the batch
