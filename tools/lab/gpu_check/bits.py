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
    OptimizerName,
    Setting,
    have_same_roots,
    make_run,
    make_setup,
)
from lab.trainer.audited_run import replay_in_turns
from lab.trainer.commands import make_apply, make_train, make_work
from psyche_p2p.config import ModelConfig
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.devices.select import describe_devices
from psyche_p2p.training.ipc.messages import Reexecuted, Snapshot, Work
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.trainer import Trainer


@dataclass(frozen=True, slots=True)
class _Plan:
    """A model and its training schedule, for two peers per tier."""

    model: ModelConfig
    tiers: tuple[int, ...]
    rounds: int
    optimizer: OptimizerName
    samples: int
    """Samples per peer and round."""
    local_steps: int = 1
    has_offloading: bool = False
    """Add a peer with its optimizer state in host memory and its layers on all GPUs."""


_ROUNDED = SMALL.model_copy(update={"hidden_size": 256, "intermediate_size": 1024})
"""Just large enough for GPUs to train it in bf16, which audits have to tolerate."""
_TINY = (
    _Plan(TINY, (0, 1, 2), rounds=2, optimizer="muloco", samples=2, local_steps=2),
    _Plan(TINY, (0,), rounds=2, optimizer="adamw", samples=2),
)
_WHOLE = (
    _Plan(SMALL, (0, 1, 2), rounds=25, optimizer="muloco", samples=4, local_steps=2),
    _Plan(_ROUNDED, (0,), rounds=8, optimizer="adamw", samples=2, has_offloading=True),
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
        config = make_run(plan.model, plan.samples, optimizer=plan.optimizer)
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
        self._plan = plan
        self._works: list[Work] = []
        """Every peer's work of the last round."""

    @property
    def name(self) -> str:
        count = sum(master.numel() for master in self.states[0].masters.values())
        return f"{count / 1e6:.2g}M parameters, {self._plan.optimizer}"

    def play(self, index: int) -> bool:
        """Train and apply one round; return True if all peers' roots agree."""
        samples, steps, count = self._plan.samples, self._plan.local_steps, len(self.states)
        batches = [
            (i * samples, (i + 1) * samples) for i in range(index * count, (index + 1) * count)
        ]
        trained = (
            trainer.train(make_train(index, *batch, RATE_BITS, local_steps=steps))
            for trainer, batch in zip(self._trainers, batches, strict=True)
        )
        blobs = [result.commitment.blob_hash for result in trained]
        command = make_apply(index, blobs, RATE_BITS, steps)
        if index == self._plan.rounds - 1:
            snapshot = self._trainers[0].snapshot(Snapshot(index, 0)).offer.blob_hash
            pairs = zip(batches, blobs, strict=True)
            self._works = [make_work(command, *batch, blob, snapshot) for batch, blob in pairs]
        return have_same_roots([trainer.apply(command).roots for trainer in self._trainers])

    def audit(self, number: int, auditor: int) -> Reexecuted:
        """Let `auditor` re-execute the last round of peer `number`."""
        state = self.states[auditor]
        return replay_in_turns(AuditExecutor(state), self._works[number], state.precision)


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
    result = run.audit(number, auditor)
    unit = f"is the distance, up to {result.limit:.2g} is rounding"
    emit(Finding(name, round(result.distance, 3), unit, result.outcome != "fail"))
