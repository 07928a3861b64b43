"""Do peers on a card and on a processor hold the same parameters, and believe each other's work?"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch

from lab.gpu_check.runs import (
    RATE_BITS,
    SMALL,
    TINY,
    Finding,
    Say,
    Setting,
    have_same_roots,
    make_run,
    make_setup,
)
from psyche_p2p.config import ModelConfig
from psyche_p2p.train.audit import HONEST_DISTANCE, SAME, AuditExecutor
from psyche_p2p.train.devices.select import describe_devices
from psyche_p2p.train.ipc.messages import Apply, Beginning, Repeat, Repeated, Snapshot, Train, Work
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer


@dataclass(frozen=True, slots=True)
class _Plan:
    """A model, and how long it is trained by two peers of every tier."""

    model: ModelConfig
    tiers: tuple[int, ...]
    rounds: int
    reset_interval_rounds: int
    samples: int
    """Of each peer in a round."""
    has_offloading: bool = False
    """Whether there is one more, whose optimizer is in main memory, and its model on all cards."""


_ROUNDED = SMALL.model_copy(update={"hidden_size": 256, "intermediate_size": 1024})
"""Just large enough that cards train it in half the precision, which audits have to see through."""
_TINY = (_Plan(TINY, (0, 1, 2), rounds=4, reset_interval_rounds=2, samples=2),)
_WHOLE = (
    _Plan(SMALL, (0, 1, 2), rounds=50, reset_interval_rounds=16, samples=4),
    _Plan(_ROUNDED, (0,), rounds=8, reset_interval_rounds=4, samples=2, has_offloading=True),
)


def check_bits(setting: Setting, say: Say) -> None:
    """Compare all parameters after every round, then have each device repeat the other's work."""
    for plan in _TINY if setting.is_tiny else _WHOLE:
        run = _Run(setting, plan)
        equal = 0
        for index in range(plan.rounds):
            say(f"round {index + 1} of {plan.rounds}")
            equal += run.play(index)
        unit = f"of {plan.rounds} rounds ended alike on both devices"
        say(Finding(run.name, equal, unit, equal == plan.rounds))
        for number in range(len(run.states)):
            _audit(run, number, say)


class _Run:
    """Peers in one process, two of every tier: one on the device, the next on the processor."""

    def __init__(self, setting: Setting, plan: _Plan) -> None:
        config = make_run(
            plan.model, plan.samples, reset_interval_rounds=plan.reset_interval_rounds
        )
        places = [(tier, device) for tier in plan.tiers for device in (setting.device, "cpu")]
        setups = [
            make_setup(setting, config, tier, device, number=number)
            for number, (tier, device) in enumerate(places)
        ]
        if plan.has_offloading:
            cards = _list_cards(setting.device)
            another = make_setup(setting, config, 0, cards, number=len(places))
            setups.append(replace(another, offload="on"))
        self.states = [open_training_state(setup) for setup in setups]
        self._trainers = [Trainer(state, lambda _: None) for state in self.states]
        self._samples = plan.samples
        begin = (plan.rounds // plan.reset_interval_rounds - 1) * plan.reset_interval_rounds
        self._window = range(begin, begin + plan.reset_interval_rounds)
        """The rounds that are repeated: the last between two moments at which all memory ends."""
        self._works: dict[int, list[Work]] = {}
        """Of each peer in turn, by round."""
        self._snapshot = ""
        """The parameters before the window."""

    @property
    def name(self) -> str:
        masters = self.states[0].optimizer.masters.values()
        return f"{sum(master.numel() for master in masters) / 1e6:.2g}M parameters"

    def play(self, index: int) -> bool:
        """Train and apply a round; whether all have the same parameters then."""
        if index == self._window.start:
            self._snapshot = self._trainers[0].snapshot(Snapshot(index, 0)).blob
        batches = [
            (start * self._samples, (start + 1) * self._samples)
            for start in range(index * len(self.states), (index + 1) * len(self.states))
        ]
        blobs = tuple(
            trainer.train(Train(0, index, *batch, RATE_BITS)).blob
            for trainer, batch in zip(self._trainers, batches, strict=True)
        )
        self._works[index] = [
            Work(0, Apply(index, blobs, RATE_BITS), *batch, blob)
            for batch, blob in zip(batches, blobs, strict=True)
        ]
        applied = [trainer.apply(Apply(index, blobs, RATE_BITS)) for trainer in self._trainers]
        return have_same_roots([one.roots for one in applied])

    def audit(self, number: int, auditor: int) -> list[Repeated]:
        """What one peer finds that repeats another's window, up to where it finds a lie."""
        audits, found = AuditExecutor(self.states[auditor]), []
        replay_start: Beginning | None = Beginning(self._snapshot, settled=())
        for index in self._window:
            found.append(audits.repeat(Repeat(self._works[index][number], replay_start)))
            if not found[-1].is_same:
                break
            replay_start = None
        return found


def _list_cards(device: str) -> str:
    """All graphics cards, if the device is one."""
    count = torch.cuda.device_count() if device.startswith("cuda") else 0
    return ",".join(f"cuda:{number}" for number in range(count)) or device


def _audit(run: _Run, number: int, say: Say) -> None:
    """Have a peer's work done again by the full trainer on the other device."""
    auditor = 1 - number % 2
    trained, repeated = run.states[number], run.states[auditor]
    where = describe_devices(trained.devices) + (" without its optimizer" if trained.sums else "")
    name = f"{run.name}, tier {trained.tier} on {where}, repeated on {repeated.device}"
    say(name)
    found = run.audit(number, auditor)
    is_kept = all(one.is_same for one in found)
    distances = [one.distance for one in found if one.distance is not None]
    percent, unit = round(100 * max(one.differing for one in found), 4), "% of the votes differ"
    if distances:  # then they decide
        say(Finding(name, percent, unit))
        unit = f"times as far as half the precision gets, up to {HONEST_DISTANCE:g} is honest"
        say(Finding(name, round(max(distances), 2), unit, is_kept))
    else:
        say(Finding(name, percent, f"{unit}, up to {100 * SAME:g} is rounding", is_kept))
