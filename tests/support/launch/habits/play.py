"""Train a habit's script in this process, which is one machine of a comparison."""

from __future__ import annotations

import multiprocessing
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from transformers import GenerationMixin

from tests.support.launch.habits.scripts import ARGUMENTS, SIZES, at_step
from tests.support.launch.script_rig import flatten, get_machine

STEPS = 14
"""Two epochs."""
AWAITING = "the host awaits a late worker"
_TOKEN_S = 0.0015
_ROLLOUT_S = 0.04
_LATE_STEP = 5


@dataclass(frozen=True)
class Result:
    before: Tensor
    after: Tensor
    buffers: list[Tensor]
    steps: int
    losses: list[float]


def train(
    script: Callable[[], Any], *, micro_batches: int = 4, slowdown: float = 1, is_late: bool = False
) -> Result:
    """Train with 16 rows in a step, unless the script has its own batch size."""
    multiprocessing.set_start_method("fork", force=True)  # a script's default, for its DataLoader
    sys.modules["bitsandbytes"] = None  # type: ignore[assignment]  # peft would load it for seconds
    ARGUMENTS.update(
        max_steps=STEPS,
        logging_steps=2,
        per_device_train_batch_size=16 // micro_batches,
        gradient_accumulation_steps=micro_batches,
    )
    if get_machine() != "single":
        _simulate_compute(slowdown * _TOKEN_S)
    trainer = script()
    if hasattr(trainer, "reward_funcs"):
        (_replay_rollouts if get_machine() == "single" else _record_rollouts)(trainer)
    if is_late:
        at_step(trainer, "on_step_end", _LATE_STEP, _await_worker)
    before: list[Tensor] = []
    at_step(trainer, "on_train_begin", 0, lambda: before.append(flatten(trainer.model)))
    steps = trainer.train().global_step
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    return Result(before[0], flatten(trainer.model), list(trainer.model.buffers()), steps, losses)


def _simulate_compute(token_s: float) -> None:
    """Make the passes long enough that a worker saves time, even on a busy machine."""

    def sleep(module: nn.Module, inputs: Any) -> None:
        embeds_tokens = getattr(module, "num_embeddings", None) == SIZES["vocab_size"]
        if embeds_tokens and torch.is_grad_enabled():
            time.sleep(token_s * inputs[0].numel())

    nn.modules.module.register_module_forward_pre_hook(sleep)


def _await_worker() -> None:
    print(AWAITING, flush=True)  # noqa: T201
    log = Path("../worker/log")
    while not (log.exists() and "joined the host" in log.read_text()):
        time.sleep(0.05)


def read_rollouts(folder: Path, step: int) -> list[tuple[Tensor, Tensor]]:
    """Return the prompts and completions that a machine has generated in a step."""
    path = folder / f"rollouts-{step}"
    return list(torch.load(path)) if path.exists() else []


def _record_rollouts(trainer: Any) -> None:
    generate = GenerationMixin.generate

    @wraps(generate)
    def record(model: Any, input_ids: Tensor, **named: Any) -> Any:
        time.sleep(_ROLLOUT_S * len(input_ids))
        ids_bt = generate(model, input_ids=input_ids, **named)
        rollouts = zip(input_ids, ids_bt[:, input_ids.shape[1] :], strict=True)
        step = trainer.state.global_step
        torch.save([*read_rollouts(Path(), step), *rollouts], f"rollouts-{step}")
        return ids_bt

    GenerationMixin.generate = record


def _replay_rollouts(trainer: Any) -> None:
    def replay(_model: Any, input_ids: Tensor, **_: Any) -> Tensor:
        step = trainer.state.global_step
        rollouts = read_rollouts(Path("../host"), step)
        if len(rollouts) < len(input_ids):  # else the worker's were late, or not asked for
            rollouts += read_rollouts(Path("../worker"), step)
        assert torch.equal(torch.stack([prompt for prompt, _ in rollouts]), input_ids)
        return pad_sequence([torch.cat(rollout) for rollout in rollouts], batch_first=True)

    GenerationMixin.generate = replay
