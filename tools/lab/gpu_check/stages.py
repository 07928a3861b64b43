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
from lab.trainer.commands import make_apply, make_train
from psyche_p2p.blobs import read_layout
from psyche_p2p.blobs.update import check_update_values
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.optim.aggregation import ROUNDING, list_stripes
from psyche_p2p.training.ipc.messages import Snapshot
from psyche_p2p.training.ipc.rounds import list_shards
from psyche_p2p.training.step import (
    apply_round,
    compute_update,
    load_start,
    quantize_update,
)
from psyche_p2p.training.trainer import Trainer

_UPDATES = 8
_LOCAL = "gradient or local step"


def check_stages(setting: Setting, emit: Emit) -> None:
    """Time one round stage by stage, aggregating eight copies of the trainer's own update."""
    state = open_large_run(setting, emit)
    trainer, tokens_bt, model = (
        Trainer(state, lambda _: None),
        load_batch(state),
        state.config.model,
    )
    command, clock = make_train(0, 0, len(tokens_bt), RATE_BITS), _Clock(state.device, emit)
    bound = state.replica.optimizer.compute_norm_bound(command.local_steps)
    emit("a step that is not measured")
    compute_update(state, command, trainer.gradients, as_text(tokens_bt[: state.micro_batch]))
    with clock.stage("parameters to the device"):
        load_start(state, command)
    with clock.stage(_LOCAL):
        update = compute_update(state, command, trainer.gradients, as_text(tokens_bt))
    with clock.stage(f"quantizing to {command.bits} bits"):
        parts = quantize_update(update, list_stripes(model), state.tier, command.bits, bound)
    with clock.stage("sealing the update"):
        blob = trainer.store_update(command, parts, as_text(tokens_bt).count(), 0.0, 0).blob_hash
    with clock.stage(f"validating {_UPDATES} updates"):
        for _ in range(_UPDATES):
            view, whole = read_layout(state.store.read(blob)), list_shards(model, 1)[0]
            check_update_values(view, whole, command.bits, ROUNDING * bound)
    with clock.stage("applying them"):
        apply_round(state, make_apply(0, [blob] * _UPDATES, RATE_BITS).closed)
    with clock.stage("root of the state"):
        state.replica.compute_roots(torch.get_num_threads())
    share = clock.seconds[_LOCAL] / sum(clock.seconds.values())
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
