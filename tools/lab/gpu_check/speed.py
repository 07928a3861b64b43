"""How fast and how large a step of our trainer is, beside a plain loop over the same model."""

from __future__ import annotations

import time
from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor

from lab.gpu_check.runs import (
    RATE_BITS,
    Finding,
    Say,
    Setting,
    load_batch,
    open_large_run,
    wait_for,
)
from psyche_p2p.model.nn.gradients import best_precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.train.gradients import is_out_of_memory
from psyche_p2p.train.ipc.messages import Train
from psyche_p2p.train.state import TrainingState
from psyche_p2p.train.trainer import Trainer

_STEPS = 3
_GIGABYTE = 1e9


def check_speed(setting: Setting, say: Say) -> None:
    """Tokens a second of both, and the memory that the trainer took against what it expected."""
    state = open_large_run(setting, say)
    tokens_bt = load_batch(state)
    ours = _measure_trainer(state, tokens_bt, say)
    model, micro_batch = state.model, 0 if state.sums else state.micro_batch
    del state  # the optimizer's memory is needed
    say("steps of a plain loop")
    plain = _measure_plain(model, tokens_bt, micro_batch)
    if not plain:
        say(Finding("a plain loop with AdamW", "does not fit"))
        return
    say(Finding("a plain loop with AdamW", round(plain), "tokens/s"))
    say(Finding("our trainer against it", round(ours / plain, 3), "times as fast"))


def _measure_trainer(state: TrainingState, tokens_bt: Tensor, say: Say) -> float:
    trainer = Trainer(state, lambda _: None)
    command = Train(0, 0, 0, len(tokens_bt), RATE_BITS)
    say("steps of our trainer")
    speed = _measure(lambda: trainer.take_steps(tokens_bt, command), tokens_bt)
    say(Finding("our trainer", round(speed), "tokens/s"))
    if state.device.type == "cuda":
        taken = torch.cuda.max_memory_allocated(state.device) / _GIGABYTE
        expected = trainer.ready(0.0).memory_bytes / _GIGABYTE
        say(Finding("its memory", round(taken, 2), f"GB, where it expected {expected:.2f}"))
    return speed


def _measure(step: Callable[[], object], tokens_bt: Tensor) -> float:
    """Tokens a second, after a first step in which libraries load."""
    step()
    wait_for(tokens_bt.device)
    began = time.monotonic()
    for _ in range(_STEPS):
        step()
    wait_for(tokens_bt.device)
    return _STEPS * tokens_bt[:, 1:].numel() / (time.monotonic() - began)


def _measure_plain(model: Transformer, tokens_bt: Tensor, micro_batch: int) -> float:
    """Its logits take many times our memory: then with fewer samples at once. 0 if none fits."""
    while micro_batch:
        try:
            return _measure(_make_plain_step(model, tokens_bt, micro_batch), tokens_bt)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
        micro_batch //= 2
    return 0.0


def _make_plain_step(model: Transformer, tokens_bt: Tensor, micro_batch: int) -> Callable[[], None]:
    """What most people would write, in the same precision and portions."""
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
