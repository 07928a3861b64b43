"""A `transformers.Trainer`, or one of TRL's, as a peer."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from transformers import TrainerCallback

from psyche_p2p.api.optimizer import Optimizer
from psyche_p2p.errors import ConfigError

_LOSS_ARGUMENTS = ("beta", "loss_type", "label_smoothing", "label_smoothing_factor")
_INTERVALS = ("logging_steps", "eval_steps", "save_steps")


def attach(
    trainer: Any,
    *,
    join: str | None = None,
    machines: int = 1,
    options: Sequence[str] | None = None,
) -> Optimizer:
    """Make a trainer one of several machines that train its model, each on data of its own.

    Call it before `trainer.train()`. As in DDP, a step's batch is that of all machines together.
    The host's initial weights and number of steps hold for all. Batch size and precision may
    differ, and any other difference is refused.

    Args:
        trainer: A `transformers.Trainer` with AdamW, and a constant, linear or cosine schedule.
        join: The host's invite code. Default: $PSYCHE_JOIN; without that, this machine hosts.
        machines: The number of machines that the host's first step waits for.
        options: Options of `psyche-peer start`, such as `--home`. Default: $PSYCHE_OPTIONS.

    Returns:
        The optimizer that the trainer now has.

    Raises:
        ConfigError: Peers cannot replicate a setting, or the run has another value of one.
        ModelError: The run has another model, or trains other parameters.
    """
    args = trainer.args
    for name, is_used in (
        ("a scheduler object", trainer.lr_scheduler is not None),
        ("lr_scheduler_kwargs", args.lr_scheduler_kwargs),
        ("load_best_model_at_end", args.load_best_model_at_end),
        ("several processes on one machine", args.world_size > 1 or args.deepspeed),
    ):
        if is_used:
            raise ConfigError(f"peers cannot replicate {name}", "train without it")
    steps, schedule = args.max_steps, args.lr_scheduler_type.value
    if steps <= 0:
        an_epoch = math.ceil(len(trainer.get_train_dataloader()) / args.gradient_accumulation_steps)
        steps = math.ceil(args.num_train_epochs * an_epoch)
    settings = (f"{name}={getattr(args, name)}" for name in _LOSS_ARGUMENTS if hasattr(args, name))
    optimizer = Optimizer(
        trainer.model,
        trainer.create_optimizer(),
        steps=steps,
        schedule=schedule,
        warmup_steps=0 if schedule == "constant" else args.warmup_steps,
        max_grad_norm=args.max_grad_norm,
        join=join,
        machines=machines,
        folder=args.output_dir,
        options=options,
        description=" ".join((type(trainer).__name__, *settings)),
    )
    trainer.optimizer, trainer.lr_scheduler = optimizer, _RunsRate(optimizer)
    trainer.accelerator.dataloader_config.data_seed = args.data_seed = optimizer.seed
    for name in _INTERVALS:
        if 0 < (getattr(args, name) or 0) < 1:
            setattr(args, name, math.ceil(getattr(args, name) * optimizer.steps))
    args.max_steps = 2 * optimizer.steps + 100  # data for missed steps, which are made up
    trainer.callback_handler.callbacks.insert(0, _RunsSteps(trainer, optimizer))
    _report_batches(trainer, optimizer)
    return optimizer


class _RunsRate:
    """A scheduler that only tells the rate, which the run sets."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer

    def step(self) -> None:
        pass

    def get_last_lr(self) -> list[float]:
        return [self._optimizer.param_groups[0]["lr"]]

    def state_dict(self) -> dict[str, Any]:
        return {}


class _RunsSteps(TrainerCallback):  # type: ignore[misc]
    """Makes the trainer count the run's steps, before any other callback looks at them."""

    def __init__(self, trainer: Any, optimizer: Optimizer) -> None:
        self._trainer = trainer
        self._optimizer = optimizer

    def on_train_begin(self, args: Any, state: Any, _control: Any, **_: Any) -> None:
        if state.global_step or self._optimizer.is_finished:
            cause = "this trainer has resumed from a checkpoint, or its run is over"
            raise ConfigError(cause, "call train() once, without resume_from_checkpoint")
        args.max_steps = state.max_steps = self._optimizer.steps
        state.global_step = self._trainer._globalstep_last_logged = self._optimizer.steps_done

    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        state.global_step = self._optimizer.steps_done
        control.should_training_stop |= self._optimizer.is_finished

    def on_train_end(self, *_arguments: Any, **_: Any) -> None:
        self._optimizer.close()


def _report_batches(trainer: Any, optimizer: Optimizer) -> None:
    """Tell the optimizer each step's loss, and its tokens or else its samples."""
    get_batch_samples, training_step = trainer.get_batch_samples, trainer.training_step

    def get_batches(*arguments: Any) -> Any:
        batches, tokens = get_batch_samples(*arguments)
        samples = len(batches) * trainer.args.train_batch_size
        optimizer.weight, optimizer.loss = samples if tokens is None else int(tokens), 0.0
        return batches, tokens

    def take_step(*arguments: Any, **named: Any) -> Any:
        loss = training_step(*arguments, **named)
        optimizer.loss += float(loss)
        return loss

    trainer.get_batch_samples, trainer.training_step = get_batches, take_step
