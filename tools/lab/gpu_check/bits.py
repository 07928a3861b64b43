"""Check that GPU and CPU peers hold bit-identical weights and pass each other's audits."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch

from lab.gpu_check.runs import (
    RATE_BITS,
    SMALL,
    TINY,
    Emit,
    Finding,
    Setting,
    have_same_roots,
    make_run,
    make_setup,
)
from lab.trainer.commands import make_apply, make_train, make_work
from psyche_p2p.config import ModelConfig
from psyche_p2p.ids import BlobHash
from psyche_p2p.train.audit import HONEST_DISTANCE, SAME, AuditExecutor
from psyche_p2p.train.devices.select import describe_devices
from psyche_p2p.train.ipc.messages import (
    Reexecute,
    Reexecuted,
    ReplayStart,
    Snapshot,
    Work,
)
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer


@dataclass(frozen=True, slots=True)
class _Plan:
    """A model and its training schedule, for two peers per tier."""

    model: ModelConfig
    tiers: tuple[int, ...]
    rounds: int
    reset_interval_rounds: int
    samples: int
    """Samples per peer and round."""
    has_offloading: bool = False
    """Add a peer with its optimizer state in host memory and its layers on all GPUs."""


_ROUNDED = SMALL.model_copy(update={"hidden_size": 256, "intermediate_size": 1024})
"""Just large enough for GPUs to train it in bf16, which audits have to tolerate."""
_TINY = (_Plan(TINY, (0, 1, 2), rounds=4, reset_interval_rounds=2, samples=2),)
_WHOLE = (
    _Plan(SMALL, (0, 1, 2), rounds=50, reset_interval_rounds=16, samples=4),
    _Plan(_ROUNDED, (0,), rounds=8, reset_interval_rounds=4, samples=2, has_offloading=True),
)


def check_bits(setting: Setting, emit: Emit) -> None:
    """Compare all weights after every round, then let each device audit the other."""
    for plan in _TINY if setting.is_tiny else _WHOLE:
        run = _Run(setting, plan)
        equal = 0
        for index in range(plan.rounds):
            emit(f"round {index + 1} of {plan.rounds}")
            equal += run.play(index)
        unit = f"of {plan.rounds} rounds ended alike on both devices"
        emit(Finding(run.name, equal, unit, equal == plan.rounds))
        for number in range(len(run.states)):
            _audit(run, number, emit)


class _Run:
    """Two in-process peers per tier: one on the device under test, one on the CPU."""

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
            gpus = _list_gpus(setting.device)
            another = make_setup(setting, config, 0, gpus, number=len(places))
            setups.append(replace(another, offload="on"))
        self.states = [open_training_state(setup) for setup in setups]
        self._trainers = [Trainer(state, lambda _: None) for state in self.states]
        self._samples = plan.samples
        begin = (plan.rounds // plan.reset_interval_rounds - 1) * plan.reset_interval_rounds
        self._window = range(begin, begin + plan.reset_interval_rounds)
        """The audited rounds: the last full optimizer reset interval."""
        self._works: dict[int, list[Work]] = {}
        """Every peer's work, by round."""
        self._snapshot = BlobHash(b"")
        """The weights at the start of the window."""

    @property
    def name(self) -> str:
        masters = self.states[0].optimizer.masters.values()
        return f"{sum(master.numel() for master in masters) / 1e6:.2g}M parameters"

    def play(self, index: int) -> bool:
        """Train and apply one round; return True if all peers' roots agree."""
        if index == self._window.start:
            self._snapshot = self._trainers[0].snapshot(Snapshot(index, 0)).offer.blob_hash
        batches = [
            (start * self._samples, (start + 1) * self._samples)
            for start in range(index * len(self.states), (index + 1) * len(self.states))
        ]
        blobs = tuple(
            trainer.train(make_train(index, *batch, RATE_BITS)).commitment.blob_hash
            for trainer, batch in zip(self._trainers, batches, strict=True)
        )
        self._works[index] = [
            make_work(make_apply(index, blobs, RATE_BITS), *batch, blob)
            for batch, blob in zip(batches, blobs, strict=True)
        ]
        applied = [trainer.apply(make_apply(index, blobs, RATE_BITS)) for trainer in self._trainers]
        return have_same_roots([result.roots for result in applied])

    def audit(self, number: int, auditor: int) -> list[Reexecuted]:
        """Let `auditor` re-execute peer `number`'s window, up to the first mismatch."""
        audits, results = AuditExecutor(self.states[auditor]), []
        replay_start: ReplayStart | None = ReplayStart(self._snapshot, settled=())
        for index in self._window:
            results.append(audits.reexecute(Reexecute(self._works[index][number], replay_start)))
            if not results[-1].is_same:
                break
            replay_start = None
        return results


def _list_gpus(device: str) -> str:
    """Return all CUDA devices if `device` is a CUDA device, otherwise `device`."""
    count = torch.cuda.device_count() if device.startswith("cuda") else 0
    return ",".join(f"cuda:{number}" for number in range(count)) or device


def _audit(run: _Run, number: int, emit: Emit) -> None:
    """Audit a peer with the tier-0 trainer on the other device."""
    auditor = 1 - number % 2
    trained, repeated = run.states[number], run.states[auditor]
    where = describe_devices(trained.devices) + (" with offloading" if trained.sums else "")
    name = f"{run.name}, tier {trained.tier} on {where}, re-executed on {repeated.device}"
    emit(name)
    results = run.audit(number, auditor)
    is_kept = all(result.is_same for result in results)
    distances = [result.distance for result in results if result.distance is not None]
    percent, unit = (
        round(100 * max(result.differing for result in results), 4),
        "% of the signs differ",
    )
    if distances:  # then they decide
        emit(Finding(name, percent, unit))
        unit = f"times the bf16 rounding error, up to {HONEST_DISTANCE:g} is honest"
        emit(Finding(name, round(max(distances), 2), unit, is_kept))
    else:
        emit(Finding(name, percent, f"{unit}, up to {100 * SAME:g} is rounding", is_kept))
