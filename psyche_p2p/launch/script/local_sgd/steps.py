"""Whole steps of a trainer outside its loop: a worker's, and those that the host makes up for."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from torch import Tensor

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.launch.script.exchange.messages import Part
from psyche_p2p.launch.script.local_sgd.messages import HYPERPARAMETERS, Result, Step
from psyche_p2p.launch.script.local_sgd.rule import scaled
from psyche_p2p.launch.script.passes import replaced
from psyche_p2p.launch.script.trainer_passes import TrainerPasses

_UNSCALABLE = re.compile("LBFGS|Rprop|Prodigy|DAdapt|ScheduleFree|Lomo|Dummy")
"""These find their own step size, keep weights of their own, or step in the backward pass."""


def require_supported(passes: TrainerPasses) -> None:
    """Raise ConfigError unless the trainer's steps can be scaled, and taken independently."""
    trainer = passes.trainer
    args = trainer.args
    scheduler = type(trainer.lr_scheduler).__name__
    has_lr = all(group.get("lr") is not None for group in trainer.optimizer.param_groups)
    if _UNSCALABLE.search(passes.optimizer_name) or not has_lr:
        cause = f"scale the learning rate of this {passes.optimizer_name}"
        remedy = "use an optimizer that follows a given learning rate, such as AdamW"
    elif scheduler in ("ReduceLROnPlateau", "GreedyLR"):
        cause = f"follow the scheduler {scheduler}"
        remedy = "use one that depends only on the step"
    elif passes.has_rollouts and args.gradient_accumulation_steps % (
        args.steps_per_generation * args.num_iterations
    ):
        cause = "use the same rollouts in several steps"
        remedy = "leave num_iterations and steps_per_generation at their defaults"
    elif getattr(args, "use_vllm", False) and getattr(args, "vllm_mode", None) == "server":
        cause = "share a vLLM server, since each machine has other weights"
        remedy = "turn use_vllm off"
    else:
        return
    raise ConfigError(f"Local SGD cannot {cause}", f"{remedy}, or launch without --local-sgd")


def describe_step(trainer: Any, machines: float) -> Step:
    """Return the step that the trainer's loop is at, still without its batches."""
    groups = [
        {key: _to_number(group[key]) for key in HYPERPARAMETERS if key in group}
        for group in trainer.optimizer.param_groups
    ]
    limit = trainer.args.max_grad_norm
    return Step([], groups, float(limit) if limit and limit > 0 else math.inf, machines)


def _to_number(value: Any) -> Any:
    if isinstance(value, tuple | list):
        return tuple(map(_to_number, value))
    return float(value) if isinstance(value, Tensor) or hasattr(value, "dtype") else value


def train_batch(passes: TrainerPasses, batch: Any, result: Result) -> None:
    """Train a micro-batch, and put all that it would log into its step's result."""
    state = passes.trainer.state
    with replaced(state, num_input_tokens_seen=(seen := state.num_input_tokens_seen)):
        result.outcomes.append(passes.compute(Part(batch)))
        result.tokens += int(state.num_input_tokens_seen - seen)


def take_step(passes: TrainerPasses, step: Step, load: Callable[[Any], Any]) -> Result:
    """Do what the trainer's loop does between `on_step_begin` and its scheduler.

    `load` moves a micro-batch from RAM to where the script expects it.
    """
    trainer = passes.trainer
    accelerator = trainer.accelerator
    was_last = accelerator.sync_gradients
    result = Result([])
    try:
        with replaced(trainer, current_gradient_accumulation_steps=len(step.batches)):
            for index, batch in enumerate(step.batches):
                accelerator.sync_gradients = index == len(step.batches) - 1
                # GRPO and RLOO decide by this counter when to sample.
                with replaced(trainer, _step=index) if passes.has_rollouts else nullcontext():
                    train_batch(passes, load(batch), result)
        # With fp16, these two also unscale the gradient, and skip a step that has overflowed.
        norm = accelerator.clip_grad_norm_(passes.model.parameters(), step.max_grad_norm)
        with scaled(trainer.optimizer, step.groups, step.machines):
            trainer.optimizer.step()
        result.grad_norm = float(norm)
    finally:
        passes.model.zero_grad()
        accelerator.sync_gradients = was_last
    return result
