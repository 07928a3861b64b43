"""Random homes: a few machines that sleep, die, are interrupted, fill up and lose each other."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise

from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, ROUND_TOKENS, SHORT_EPOCHS, lasting, start_run
from lab.virtual.world import World
from psyche_p2p import events
from psyche_p2p.coordinator import State
from psyche_p2p.errors import DiskFull, Unavailable
from psyche_p2p.ids import BatchInterval
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.node.sync.catch_up import replay_own

FAULTS = ("sleep", "kill", "interrupt", "full disk", "partition")
_ROUNDS, _SAMPLE_TOKENS = 10, 32
_FAULTY_S, _MEAN_OUTAGE_S = 25.0, 15.0
_RECOVERY_S = 900.0
"""Three of the longest rounds: a round whose trainers have all gone waits for its deadline."""


@dataclass
class Household:
    """The people of a home, who start a peer again unless they have stopped it themselves."""

    world: World
    machines: Sequence[Machine]
    struck: dict[Machine, str] = field(default_factory=dict)

    def strike(self, machine: Machine, fault: str) -> None:
        if machine in self.struck or machine.process is None:
            return
        self.struck[machine] = fault
        begin = {
            "sleep": machine.close_lid,
            "kill": machine.kill,
            "interrupt": machine.interrupt,
            "full disk": machine.fill_disk,
            "partition": self._split,
        }
        begin[fault]()

    def heal(self, machine: Machine, fault: str) -> None:
        if self.struck.get(machine) != fault:
            return
        del self.struck[machine]
        if fault == "sleep":
            machine.open_lid()
        elif fault == "full disk":
            machine.free_disk()
        self._split()

    def until(self, condition: Callable[[], object], within_s: float) -> None:
        def tend() -> object:
            for machine in self.machines:
                self._tend(machine)
            return condition()

        self.world.until(tend, within_s)

    def wait_until(self, time_s: float) -> None:
        self.until(lambda: self.world.now_s >= time_s, time_s - self.world.now_s + 1)

    def _tend(self, machine: Machine) -> None:
        if machine.process is not None and machine.process.done():
            with suppress(Unavailable, DiskFull):  # of a peer that has not found its run yet
                machine.process.result()
            machine.kill()
        if (
            machine.process is None
            and machine not in self.struck
            and not machine.seen(events.Finished)
        ):
            machine.start()

    def _split(self) -> None:
        self.world.partition(*(m for m, fault in self.struck.items() if fault == "partition"))


def play_home(world: World) -> None:
    """Play a short run of two to five machines with up to six faults, drawn from the world's seed.

    The world checks that no round has two roots. Raises TimeoutError if the run does not finish
    once all machines are back, and AssertionError unless each sample was trained exactly once.
    """
    rng = world.rng
    tiers = [0, *rng.choices((0, 0, 1), k=rng.randint(1, 4))]
    changes = (*rng.choice((ADAMW, ())), *rng.choice((SHORT_EPOCHS, ())), lasting(_ROUNDS))
    home = Household(world, start_run(world, tiers, *changes))
    steps = []
    for _ in range(rng.randint(1, 6)):
        machine, fault, at_s = (
            rng.choice(home.machines),
            rng.choice(FAULTS),
            rng.uniform(0, _FAULTY_S),
        )
        back_s = at_s + rng.expovariate(1 / _MEAN_OUTAGE_S)
        steps += [(at_s, home.strike, machine, fault), (back_s, home.heal, machine, fault)]
    for at_s, act, machine, fault in sorted(steps, key=lambda step: step[0]):
        home.wait_until(at_s)
        machine.log.append(f"{world.now_s:8.3f} FAULT {act.__name__}: {fault}")
        act(machine, fault)
    home.until(lambda: any(m.seen(events.Finished) for m in home.machines), _RECOVERY_S)
    trained = sorted(
        i for batch in _list_trained(home.machines) for i in range(batch.start, batch.end)
    )
    assert trained == list(range(_ROUNDS * ROUND_TOKENS // _SAMPLE_TOKENS)), f"trained {trained}"


def _list_trained(machines: Sequence[Machine]) -> list[BatchInterval]:
    """List the budget's accepted batches, from all logs: one may have skipped an epoch."""
    by_round = {}
    for path in (path for m in machines for path in m.options.home.glob("runs/*/log")):
        states: list[State] = []
        with copied_log(path) as log:
            replay_own(log, states.append)
        for before, after in pairwise(states):
            if after.closed_count > before.closed_count:
                accepted = {blob.batch for blob in after.closed_rounds[-1].accepted}
                slots = (slot for slot in before.open_rounds[0].slots if not slot.is_spare)
                by_round[before.closed_count] = [s.batch for s in slots if s.batch in accepted]
    return [batch for batches in by_round.values() for batch in batches]
