"""Throughput and peak memory of our trainer against a plain PyTorch loop on the same model."""

from __future__ import annotations

import time
from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor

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
from psyche_p2p.model.nn.precision import best_precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.training.gradients import is_out_of_memory
from psyche_p2p.training.state import TrainingState
from psyche_p2p.training.step import compute_update
from psyche_p2p.training.trainer import Trainer

_STEPS = 3
_GIGABYTE = 1e9


def check_speed(setting: Setting, emit: Emit) -> None:
    """Report tokens/s of both loops, and the trainer's peak memory against its estimate."""
    state = open_large_run(setting, emit)
    tokens_bt = load_batch(state)
    ours = _measure_trainer(state, tokens_bt, emit)
    model, micro_batch = state.model, 0 if state.sums else state.micro_batch
    del state  # the optimizer's memory is needed
    emit("steps of a plain loop")
    plain = _measure_plain(model, tokens_bt, micro_batch)
    if not plain:
        emit(Finding("a plain loop with AdamW", "does not fit"))
        return
    emit(Finding("a plain loop with AdamW", round(plain), "tokens/s"))
    emit(Finding("our trainer against it", round(ours / plain, 3), "times as fast"))


def _measure_trainer(state: TrainingState, tokens_bt: Tensor, emit: Emit) -> float:
    trainer = Trainer(state, lambda _: None)
    command = make_train(0, 0, len(tokens_bt), RATE_BITS)
    emit("steps of our trainer")
    speed = _measure(
        lambda: compute_update(state, command, trainer.gradients, as_text(tokens_bt)), tokens_bt
    )
    emit(Finding("our trainer", round(speed), "tokens/s"))
    if state.device.type == "cuda":
        taken = torch.cuda.max_memory_allocated(state.device) / _GIGABYTE
        expected = trainer.ready(0.0).memory_bytes / _GIGABYTE
        emit(Finding("its memory", round(taken, 2), f"GB, where it expected {expected:.2f}"))
    return speed


def _measure(step: Callable[[], object], tokens_bt: Tensor) -> float:
    """Return tokens/s after one warm-up step."""
    step()
    wait_for(tokens_bt.device)
    began = time.monotonic()
    for _ in range(_STEPS):
        step()
    wait_for(tokens_bt.device)
    return _STEPS * tokens_bt[:, 1:].numel() / (time.monotonic() - began)


def _measure_plain(model: Transformer, tokens_bt: Tensor, micro_batch: int) -> float:
    """Return the plain loop's tokens/s, or 0 if it does not fit.

    It materializes all logits, so the micro-batch size is halved on out-of-memory errors.
    """
    while micro_batch:
        try:
            return _measure(_make_plain_step(model, tokens_bt, micro_batch), tokens_bt)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
        micro_batch //= 2
    return 0.0


def _make_plain_step(model: Transformer, tokens_bt: Tensor, micro_batch: int) -> Callable[[], None]:
    """Build a standard AdamW step with the same precision and micro-batch size."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    precision = best_precision(model)

    def step() -> None:
        optimizer.zero_grad()
        for part_bt in torch.split(tokens_bt, micro_batch):
            with precision.autocast(part_bt.device):
                logits_btv = model(part_bt[:, :-1])
                loss = F.cross_entropy(logits_btv.flatten(0, 1), part_bt[:, 1:].flatten())
            torch.autograd.backward(loss * len(part_bt) / len(tokens_bt))
        optimizer.step()

    return step
