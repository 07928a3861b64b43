"""Timing of each stage of a round, and the fraction spent on gradients."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from lab.gpu_check.runs import (
    RATE_BITS,
    Emit,
    Finding,
    Setting,
    load_batch,
    open_large_run,
    wait_for,
)
from lab.trainer.commands import make_train
from psyche_p2p.blobs import read_layout, read_update
from psyche_p2p.coordinator.state.schedule import learning_rate_from_bits
from psyche_p2p.model.spec.param_root import ParamTree
from psyche_p2p.optim.aggregation import Contribution
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ipc.messages import Snapshot
from psyche_p2p.train.trainer import Trainer

_EARLIER_ROUNDS = 8
"""Unmeasured rounds, because updates are sparse at the start of a window."""
_UPDATES = 8
_GRADIENT = "gradient of the batch"


def check_stages(setting: Setting, emit: Emit) -> None:
    """Time one round stage by stage, aggregating eight copies of the trainer's own update."""
    state = open_large_run(setting, emit)
    optimizer, rate = state.optimizer, learning_rate_from_bits(RATE_BITS)
    trainer, tree = Trainer(state, lambda _: None), ParamTree(state.config.model)
    tokens_bt = load_batch(state)
    for index in range(_EARLIER_ROUNDS):
        emit(f"round {index + 1} of {_EARLIER_ROUNDS} that are not measured")
        trainer.take_steps(tokens_bt[: state.micro_batch], make_train(index, 0, 1, RATE_BITS))
        optimizer.make_update(index)
        optimizer.forget_before(index + 1)
    clock = _Clock(state.device, emit)
    command = make_train(_EARLIER_ROUNDS, 0, len(tokens_bt), RATE_BITS)
    accumulator = GradientAccumulator(
        state.config, state.model, state.micro_batch, lambda _: None, state.precision, state.sums
    )
    with clock.stage("parameters to the device"):
        optimizer.begin_round(0, command.round, rate)
    with clock.stage(_GRADIENT):
        loss = accumulator.compute(command.round, tokens_bt)
    with clock.stage("local Muon step"):
        optimizer.step(accumulator.read())
    with clock.stage("selecting signs"):
        signs = optimizer.make_update(command.round)
    density = round(
        100 * len(signs) / sum(master.numel() for master in optimizer.masters.values()), 1
    )
    emit(Finding("sign density", density, "% of the parameters"))
    with clock.stage("sealing the update"):
        blob = state.store.add(trainer.seal(command, signs, tokens_bt[:, 1:].numel(), loss))
    with clock.stage(f"reading {_UPDATES} updates"):
        updates = [read_update(read_layout(state.store.read(blob))) for _ in range(_UPDATES)]
    with clock.stage("applying them"):
        optimizer.apply(
            command.round, [Contribution(state.tier, update.signs) for update in updates], rate
        )
    with clock.stage("root of the parameters"):
        tree.update(optimizer.masters)
        tree.root()
    share = clock.seconds[_GRADIENT] / sum(clock.seconds.values())
    unit = f"in a round of {tokens_bt[:, 1:].numel()} tokens"
    emit(Finding("share of the time that trains", round(share, 3), unit))
    with clock.stage("snapshot, in few rounds"):
        trainer.snapshot(Snapshot(command.round + 1, state.tier))


class _Clock:
    """A stage timer that synchronizes with the device."""

    def __init__(self, device: torch.device, emit: Emit) -> None:
        self.seconds: dict[str, float] = {}
        self._device = device
        self._emit = emit

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        self._emit(name)
        wait_for(self._device)
        began = time.monotonic()
        yield
        wait_for(self._device)
        self.seconds[name] = time.monotonic() - began
        self._emit(Finding(name, round(self.seconds[name], 4), "s"))
