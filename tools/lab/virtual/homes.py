"""Random homes: a few unequal machines that come late, sleep, die, fill up and lose each other."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial

from lab.virtual.machine import Machine
from lab.virtual.promises import Promises, require_each_sample_once, require_final_model
from lab.virtual.scenes import ADAMW, SHORT_EPOCHS, tiny_run
from lab.virtual.world import World
from psyche_p2p.common import events
from psyche_p2p.common.errors import DiskFull, Unavailable
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import check_run_config, with_changes
from psyche_p2p.data.load import load_samples
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.runs.defaults import FULL_OPTIMIZER, with_default_rate
from psyche_p2p.runs.measure import Measurement
from psyche_p2p.runs.plan import BASE_BATCH, Planner, count_rounds
from psyche_p2p.runs.request import BATCH_KEY, Choices

FAULTS = (
    "sleep",
    "kill",
    "interrupt",
    "full disk",
    "partition",
    "paused uptime",
    "clock step",
    "power cut",
)
_CLOCK_STEPS_S = (-3600, -60, 60, 3600, 86_400)
_SAMPLE_TOKENS = 32
_ROUND_TOKENS = BASE_BATCH * _SAMPLE_TOKENS
_PLANNED_ROUNDS = (14, 14, 18, 24)
_JOINING_ROUNDS = 4
_PRESET_ROUNDS = 10
_GPU_ROUND_S = 2.0
_ROUNDS_S = (_GPU_ROUND_S, 5.0, 12.0)
"""The times that the founder may need for a round by itself."""
_SPEEDS = (0.25, 0.5, 1.0, 1.0, 2.0)
"""Those of friends, relative to the founder's."""
_UPDATE_BITS = 4
_LONGEST_S = 1500.0
"""Guards against a hang: a round whose trainers have gone waits for a deadline of 300 s."""
_PHONE_CALL_S = 40.0
"""The time after which an owner who has missed the end asks the friends to start their peers."""


@dataclass
class Household:
    """The people of a home, who start a peer again unless they have stopped it, or it is done."""

    world: World
    machines: list[Machine]
    """Those that have joined so far."""
    struck: dict[Machine, str] = field(default_factory=dict)
    results: dict[Machine, TrainedModel | None] = field(default_factory=dict)
    """What each peer has returned that ended with the run."""

    def strike(self, machine: Machine, fault: str) -> None:
        self._note(machine, f"begins: {fault}")
        self.struck[machine] = fault
        begin: dict[str, Callable[[], None]] = {
            "sleep": machine.close_lid,
            "kill": machine.kill,
            "interrupt": machine.interrupt,
            "full disk": machine.fill_disk,
            "partition": self._split,
            "paused uptime": partial(machine.close_lid, pauses_uptime=True),
            "clock step": lambda: machine.step_clock(self.world.rng.choice(_CLOCK_STEPS_S)),
            "power cut": partial(self.world.cut_power, machine),
        }
        begin[fault]()

    def heal(self, machine: Machine) -> None:
        fault = self.struck.pop(machine)
        self._note(machine, f"ends: {fault}")
        match fault:
            case "sleep" | "paused uptime":
                machine.open_lid()
            case "full disk":
                machine.free_disk()
            case "partition":
                self._split()
            case "clock step":
                machine.step_clock(-machine.clock.ahead_s)

    def until(self, condition: Callable[[], object], within_s: float) -> None:
        def tend() -> object:
            for machine in self.machines:
                self._tend(machine)
            return condition()

        self.world.until(tend, within_s)

    def _tend(self, machine: Machine) -> None:
        if machine.process is not None and machine.process.done():
            with suppress(Unavailable, DiskFull):  # of a peer that has not found its run yet
                result = machine.process.result()
                has_result = bool(machine.seen(events.Finished)) and machine not in self.struck
                if has_result or not machine.is_interrupted:  # perhaps it came after the end
                    self.results[machine] = result
            machine.kill()
        if machine.process is None and machine not in self.struck and machine not in self.results:
            machine.start()

    def _split(self) -> None:
        self.world.partition(*(m for m, fault in self.struck.items() if fault == "partition"))

    def _note(self, machine: Machine, text: str) -> None:
        machine.log.append(f"{self.world.now_s:8.3f} FAULT {text}")


Story = Iterator[Callable[[], object]]
"""A generator that acts, and yields each condition that it waits for. Stories run side by side."""


def play_home(world: World) -> None:
    """Play a short run of two to five machines with up to five faults, drawn from the world's seed.

    Three quarters begin as in the README, and the others all at once, with a preset and tiers.

    Raises:
        AssertionError: An invariant of the world is broken, or a promise of `promises.py`.
        TimeoutError: The run does not finish, or its owner does not get the model.
    """
    rng = world.rng
    (friends,) = rng.choices((1, 2, 3, 4), weights=(10, 7, 2, 1))
    if rng.random() < 0.75:
        config = _found_alone(world, friends)
        home = Household(world, world.machines[:1])
        stories = [_join_later(home, friend) for friend in world.machines[1:]]
    else:
        config = _start_together(world, friends)
        home = Household(world, list(world.machines))
        stories = []
    stories += [_suffer(home, count_rounds(config)) for _ in range(rng.randint(1, 5))]
    stories.append(_fetch_result(home))
    _play(home, stories, Promises(world, config, home.struck))
    require_final_model(world, home.results[world.machines[0]])
    require_each_sample_once(world, config)


def _play(home: Household, stories: Sequence[Story], promises: Promises) -> None:
    """Play until the owner's peer has ended with the run."""
    awaited = {story: next(story) for story in stories}

    def is_over() -> bool:
        return home.machines[0] in home.results

    def is_due() -> bool:
        promises.check()
        return is_over() or any(condition() for condition in awaited.values())

    while not is_over():
        home.until(is_due, _LONGEST_S - home.world.now_s)
        for story, condition in awaited.items():
            if condition():
                awaited[story] = next(story, lambda: False)


# Beginnings


def _found_alone(world: World, friends: int) -> RunConfig:
    founder = world.add(assume_yes=False)
    for tier in world.rng.choices((0, None), weights=(7, 1), k=friends):
        world.add(tier, assume_yes=False)
    for machine in world.machines:
        machine.operator = partial(_consent_once, machine)
    round_s = world.rng.choice(_ROUNDS_S)
    config = world.create_run(plan_home_run(world.rng.choice(_PLANNED_ROUNDS), round_s), founder)
    _draw_hardware(world, config, round_s)
    founder.start()
    return config


def _consent_once(machine: Machine, _question: str) -> str | None:
    """Answer the question before the run, and then leave the terminal."""
    return None if machine.seen(events.RunFound) else "y"


@cache
def plan_home_run(rounds: int, round_s: float) -> RunConfig:
    """Return what `run create --from ... --data ...` plans for a tiny model of this pace."""
    tiny = tiny_run(f"data.sequence_length={_SAMPLE_TOKENS}", "model.max_tier=0")
    defaults = check_run_config(tiny.model_dump(include={"run", "model", "data"}), "the home")
    changes = {BATCH_KEY: BASE_BATCH}  # so small a budget would get less than the usual batch
    budget = Choices(tokens=rounds * _ROUND_TOKENS, changes=changes)
    config = with_changes(defaults, {"optimizer.name": FULL_OPTIMIZER, **changes})
    config = with_default_rate(config, budget, is_pretrained=True)
    sample_s = round_s / BASE_BATCH
    measured = Measurement(
        device="cpu",
        is_on_cpu=True,
        load_s=0,
        sample_s=sample_s,
        step_s=0,
        encode_s=0,
        store_s=0,
        apply_s=0,
        receive_s=0,
        evaluate_s=sample_s,
        save_s=0,
    )
    return Planner(config, load_samples(config, None), measured, budget).plan_fine_tuning()


def _start_together(world: World, friends: int) -> RunConfig:
    rng = world.rng
    for tier in (0, *rng.choices((0, 0, 1), k=friends)):
        world.add(tier)
    template = tiny_run(
        *rng.choice((ADAMW, ())),
        *rng.choice((SHORT_EPOCHS, ())),
        "model.max_tier=1",
        f"data.sequence_length={_SAMPLE_TOKENS}",
        f"rounds.global_batch_size={BASE_BATCH}",
        f"run.total_tokens={_PRESET_ROUNDS * _ROUND_TOKENS}",
        f"checkpoint.every_rounds={_PRESET_ROUNDS}",  # for a small, cheap evaluation
    )
    _draw_hardware(world, template, _GPU_ROUND_S)
    return world.start_run(template)


def _draw_hardware(world: World, config: RunConfig, round_s: float) -> None:
    """Draw speeds. In half of the fastest homes, the exchange outlasts the training."""
    founder, *friends = world.machines
    founder.device.tokens_per_s = _ROUND_TOKENS / round_s
    for friend in friends:
        friend.device.tokens_per_s = founder.device.tokens_per_s * world.rng.choice(_SPEEDS)
    if round_s == _GPU_ROUND_S and world.rng.random() < 0.5:
        trainers = [machine for machine in world.machines if not machine.options.is_witness]
        training_s = _ROUND_TOKENS / sum(machine.device.tokens_per_s for machine in trainers)
        sent_mbit = len(friends) * _UPDATE_BITS * count_parameters(config.model) / 1e6
        for machine in world.machines:
            machine.link.mbit = sent_mbit / (training_s * world.rng.uniform(1, 2))


# Stories


def _join_later(home: Household, friend: Machine) -> Story:
    yield from _await_moment(home.world, _JOINING_ROUNDS)
    home.machines.append(home.world.join(friend))


def _suffer(home: Household, rounds: int) -> Story:
    """Strike a machine for a moment, for some rounds or a long stall, or perhaps beyond the end."""
    world = home.world
    yield from _await_moment(world, rounds)
    victims = [m for m in home.machines if m.is_running and m not in home.struck]
    if not victims:
        return
    machine = world.rng.choice(victims)
    home.strike(machine, world.rng.choice(FAULTS))
    back_s = world.now_s + world.rng.uniform(0, world.rng.choice((10, 100)))
    back_round = world.last_round + world.rng.choice((3, 6, math.inf))
    yield lambda: world.now_s >= back_s or world.last_round >= back_round
    home.heal(machine)


def _await_moment(world: World, rounds: int) -> Story:
    """Wait until a random moment within the first rounds, the start-up included."""
    closed = world.rng.randrange(-1, rounds)
    yield lambda: world.last_round >= closed
    at_s = world.now_s + world.rng.uniform(0, 5)
    yield lambda: world.now_s >= at_s


def _fetch_result(home: Household) -> Story:
    """Do as the peers advise if the run has ended, and the owner still waits for its model."""
    world = home.world
    owner = home.machines[0]
    yield lambda: any(m.seen(events.Finished) for m in home.machines) and not home.struck
    call_s = world.now_s + _PHONE_CALL_S
    yield lambda: world.now_s >= call_s and not home.struck
    for friend in home.results:
        friend.start(serves_result=True)  # as in a terminal
    yield lambda: owner.seen(events.Finished)
    read_s = world.now_s + _PHONE_CALL_S
    yield lambda: world.now_s >= read_s
    owner.interrupt()  # a peer that is started on a finished run serves it until Ctrl-C
