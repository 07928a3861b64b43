"""A `transformers.Trainer`, or one of TRL's, as a peer.

The trainer keeps its loop, callbacks and logging. For the time of `train()`, a few of its public
methods are replaced: the run chooses its rows, counts its steps and epochs, and is its optimizer.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import wraps
from typing import Any

import torch

from psyche_p2p.errors import ConfigError
from psyche_p2p.script.child_node import say
from psyche_p2p.script.loaders import Batches, DealtLoader, Part
from psyche_p2p.script.optimizer import RunOptimizer
from psyche_p2p.script.parts import seeded
from psyche_p2p.script.peer import ScriptPeer, Share, open_peer
from psyche_p2p.script.placement import Placement, find_placement
from psyche_p2p.script.recipe import Recipe, Schedule, read_recipe, refuse_scheduler

_COMPARED_ARGUMENTS = (
    *("seed", "data_seed", "train_sampling_strategy", "dataloader_drop_last"),
    *("beta", "loss_type", "label_smoothing", "label_smoothing_factor"),
    *("num_generations", "temperature", "max_completion_length", "scale_rewards"),
)
"""The arguments that decide the order of the rows, the loss and the rollouts."""
_TOKEN_MEAN_LOSSES = ("dapo", "cispo", "vespo")
"""GRPO's losses that are a mean over all of a step's tokens, and not over its rollouts."""
_ABSENT = object()


def attach(
    trainer: Any,
    *,
    join: str | None = None,
    machines: int | None = None,
    options: Sequence[str] | None = None,
) -> None:
    """Make `trainer.train()` share its work with other machines, as `psyche-peer launch` does.

    Batch, order and steps stay those of one machine, and each machine trains a share of each batch.
    `train()` raises ConfigError or ModelError for a setting that peers cannot replicate, or that
    differs from the host's.

    Args:
        trainer: A `transformers.Trainer` with AdamW, and a constant, linear or cosine schedule.
        join: The host's invite code. Default: $PSYCHE_JOIN; without that, this machine hosts.
        machines: The number of machines that the host's first step waits for. Default: 1.
        options: Options of `psyche-peer start`, such as `--home`. Default: $PSYCHE_OPTIONS.
    """
    placement = find_placement(join, machines, trainer.args.output_dir, options)
    train_alone = type(trainer).train

    @wraps(train_alone)
    def train(resume_from_checkpoint: object = None, *arguments: Any, **named: Any) -> Any:
        with attached(trainer, placement, resume_from_checkpoint):
            return train_alone(trainer, resume_from_checkpoint, *arguments, **named)

    trainer.train = train


def is_attached(trainer: Any) -> bool:
    """Return True within `attached`."""
    return isinstance(trainer.lr_scheduler, _RunsRate)


@contextmanager
def attached(trainer: Any, placement: Placement, resume_from_checkpoint: object) -> Iterator[None]:
    """Make a trainer a peer for one call of its `train`, and leave the run afterwards."""
    if resume_from_checkpoint:
        cure = "leave it out: the same command resumes an unfinished run"
        raise ConfigError("peers cannot replicate resume_from_checkpoint", cure)
    recipe, loader, steps = read_trainer(trainer)
    if (cause := loader.explain_indivisible()) is not None:
        say(f"warning: a step cannot be divided, so further machines save no time: {cause}")
    with ExitStack() as stack:
        peer = stack.enter_context(closing(open_peer(trainer.model, recipe, steps, placement)))
        if not placement.is_host:
            _leave_the_hub_to_the_host(trainer)
        _DealtLoop(trainer, peer, loader).install(stack)
        yield


def read_trainer(trainer: Any) -> tuple[Recipe, DealtLoader, int]:
    """Return a trainer's recipe, batches and steps, or raise ConfigError for what is refused."""
    args = trainer.args
    _require_replicable(trainer)
    with seeded(args.seed):  # without a data_seed, accelerate takes the global generator's
        own_loader = trainer.get_train_dataloader()
    *_, steps = trainer.set_initial_training_values(args, own_loader)
    loader = DealtLoader(trainer, own_loader)
    step_rows = args.train_batch_size * args.gradient_accumulation_steps
    settings = {
        "the trainer": type(trainer).__name__,
        "the batch size with accumulation": step_rows,
    }
    if loader.part is not Part.ROW:
        settings["per_device_train_batch_size"] = args.train_batch_size
    settings |= {name: getattr(args, name) for name in _COMPARED_ARGUMENTS if hasattr(args, name)}
    optimizer = trainer.create_optimizer()
    optimizer = getattr(optimizer, "optimizer", optimizer)  # accelerate's wrapper, if it trained
    schedule = _read_schedule(args, float(optimizer.param_groups[0]["lr"]))
    data = loader.describe_data()
    recipe = read_recipe(trainer.model, optimizer, schedule, args.max_grad_norm, settings, data)
    return recipe, loader, steps


def _require_replicable(trainer: Any) -> None:
    args = trainer.args
    if trainer.lr_scheduler is not None:
        raise refuse_scheduler()
    if args.world_size > 1 or args.deepspeed or args.fsdp:
        raise ConfigError(
            "peers cannot replicate torchrun, DeepSpeed or FSDP",
            "launch one peer for each GPU, each with its own --home and CUDA_VISIBLE_DEVICES",
        )
    if trainer.model_init is not None:
        raise ConfigError("peers cannot replicate model_init", "pass model=model_init() instead")
    if args.auto_find_batch_size:
        cure = "choose per_device_train_batch_size, and gradient_accumulation_steps to match"
        raise ConfigError("peers cannot replicate auto_find_batch_size", cure)


def _read_schedule(args: Any, learning_rate: float) -> Schedule:
    kind = args.lr_scheduler_type.value
    given = dict(args.lr_scheduler_kwargs or {})
    min_lr = given.pop("min_lr", None) or 0.0
    min_lr_rate = given.pop("min_lr_rate", None) or 0.0
    if given:
        cure = "leave it out: of lr_scheduler_kwargs, only min_lr and min_lr_rate work"
        raise ConfigError(f"peers cannot replicate the schedule's {next(iter(given))}", cure)
    warmup_steps = 0 if kind == "constant" else args.warmup_steps
    return Schedule(kind, warmup_steps, min_lr or min_lr_rate * learning_rate)


def _leave_the_hub_to_the_host(trainer: Any) -> None:
    """Keep a joiner from publishing the model, as only rank 0 does under torchrun."""
    trainer.args.push_to_hub = False
    trainer.push_to_hub = lambda *_, **__: say("only the host pushes the model to the hub")


@contextmanager
def _replaced(owner: Any, **values: Any) -> Iterator[None]:
    """Give an object other attributes for a block."""
    before = {name: vars(owner).get(name, _ABSENT) for name in values}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is _ABSENT:
                del vars(owner)[name]
            else:
                vars(owner)[name] = value


class _RunsRate:
    """A scheduler that only tells the rate, which the run sets."""

    def __init__(self, peer: ScriptPeer) -> None:
        self._peer = peer

    def step(self) -> None:
        pass

    def get_last_lr(self) -> list[float]:
        return [self._peer.learning_rate]

    def state_dict(self) -> dict[str, Any]:
        return {}


class _DealtLoop:
    """The replacements of a trainer's methods, with which its loop follows the run."""

    def __init__(self, trainer: Any, peer: ScriptPeer, loader: DealtLoader) -> None:
        self._trainer = trainer
        self._peer = peer
        self._loader = loader
        self._optimizer = RunOptimizer(peer)
        self._own_counts = trainer.set_initial_training_values
        self._own_get_batch_samples = trainer.get_batch_samples
        self._own_training_step = trainer.training_step
        self._own_call_event = trainer.callback_handler.call_event
        self._batches = Batches([], [])
        self._trained_batches = 0
        self._epoch = 0

    def install(self, stack: ExitStack) -> None:
        trainer = self._trainer
        methods = _replaced(
            trainer,
            optimizer=self._optimizer,
            lr_scheduler=_RunsRate(self._peer),
            set_initial_training_values=self._count_steps,
            get_batch_samples=self._get_batch_samples,
            training_step=self._training_step,
        )
        stack.enter_context(methods)
        stack.enter_context(_replaced(trainer.callback_handler, call_event=self._call_event))
        stack.enter_context(_replaced(trainer.args, max_grad_norm=trainer.args.max_grad_norm or 0))

    def _count_steps(self, args: Any, loader: Any) -> tuple[int, ...]:
        """Make epochs endless in length and number. `_end_step` ends each when the run does."""
        _epochs, _steps_per_epoch, rows, all_rows, batch_size, *_ = self._own_counts(args, loader)
        endless = sys.maxsize
        return endless, endless, rows, all_rows, batch_size, endless, self._peer.steps

    # The rows of a step

    def _get_batch_samples(self, _iterator: Any, _count: int, device: Any) -> tuple[list[Any], Any]:
        if (share := self._wait_for_step()) is None:
            self._trainer.control.should_training_stop = True
            return [], None
        inputs, items = self._read(share, device)
        # The loop counts micro-batches to find a step's end, so it gets as many as alone.
        name = getattr(self._trainer.model, "main_input_name", "input_ids")
        missing = self._trainer.args.gradient_accumulation_steps - len(inputs)
        return [*inputs, *({name: torch.empty(0)} for _ in range(missing))], items

    def _read(self, share: Share, device: Any) -> tuple[list[Any], Any]:
        """Return a share's micro-batches, and the tokens that their loss is a mean over, if so."""
        self._peer.begin_passes()
        self._batches = self._loader.read(share.parts)
        self._trained_batches = 0
        count = len(self._batches.inputs)
        inputs, items = self._own_get_batch_samples(iter(self._batches.inputs), count, device)
        if not inputs:  # the epoch's last batch is too short for all, but a GradScaler needs these
            for parameter in self._peer.recipe.parameters.values():
                parameter.grad = torch.zeros_like(parameter)
        weight = sum(self._batches.rows) if items is None else torch.as_tensor(items).sum()
        self._optimizer.weight = float(weight)
        self._optimizer.loss = 0.0
        self._optimizer.param_groups[0]["lr"] = self._peer.learning_rate
        return inputs, items

    def _training_step(self, model: Any, inputs: Any, items: Any = None) -> Any:
        trainer = self._trainer
        rows = self._batches.rows
        index = self._trained_batches
        self._trained_batches += 1
        if index >= len(rows):  # padding
            return torch.zeros((), device=trainer.args.device)
        if self._loader.part is Part.GROUP:
            loss = self._train_rollouts(model, inputs, items, index)
        else:
            # A loss that is a mean over a micro-batch is divided by this, so rows weigh alike.
            is_recut = self._loader.part is Part.ROW
            divisor = sum(rows) / rows[index] if is_recut else len(rows)
            trainer.current_gradient_accumulation_steps = divisor
            loss = self._own_training_step(model, inputs, items)
        self._optimizer.loss += loss
        return loss

    def _train_rollouts(self, model: Any, prompts: Any, items: Any, index: int) -> Any:
        """Train a micro-batch as if the share were the whole step.

        The trainer samples anew whenever its `_step` is a multiple of `steps_per_generation`.
        """
        trainer = self._trainer
        count = len(self._batches.rows)
        trainer._step = index
        trainer.current_gradient_accumulation_steps = count
        with _replaced(trainer.args, steps_per_generation=count, gradient_accumulation_steps=count):
            loss = self._own_training_step(model, prompts, items)
        if getattr(trainer.args, "loss_type", None) in _TOKEN_MEAN_LOSSES:
            self._optimizer.weight = float(trainer._buffered_inputs[0]["num_items_in_batch"])
        return loss

    def _wait_for_step(self) -> Share | None:
        """Return the next step's share, after any rehearsals, of which callbacks see nothing."""
        trainer = self._trainer
        while (share := self._peer.wait_for_share()) is not None and share.is_rehearsal:
            inputs, items = self._read(share, trainer.args.device)
            for batch in inputs:
                self._training_step(trainer.model_wrapped, batch, items)
            self._peer.submit(self._optimizer.weight, 0.0)
            trainer.model.zero_grad()
        return share

    # Steps and epochs, as callbacks see them

    def _call_event(self, event: str, args: Any, state: Any, control: Any, **named: Any) -> Any:
        if event == "on_train_begin":
            self._begin_training(state, control)
        elif event == "on_step_end":
            if self._optimizer.has_overflowed:  # no step was taken, and its rows come again
                state.global_step = self._peer.steps_done
                return control
            self._end_step(state, control)
        control = self._own_call_event(event, args, state, control, **named)
        if self._peer.is_finished:
            return control
        if control.should_training_stop:  # all scripts end at the same step, which the run names
            control.should_training_stop = False
            self._peer.end_run()
        ends_something = event in ("on_step_end", "on_epoch_end")
        if ends_something and (control.should_evaluate or control.should_save):
            self._peer.load_agreed_weights()
        return control

    def _begin_training(self, state: Any, control: Any) -> None:
        peer = self._peer
        self._wait_for_step()
        self._epoch = peer.epoch
        state.num_train_epochs = math.ceil(peer.steps / (peer.steps_per_epoch or peer.steps))
        self._follow_run(state, control)
        self._trainer._globalstep_last_logged = state.global_step
        self._trainer._initial_global_step = state.global_step

    def _end_step(self, state: Any, control: Any) -> None:
        self._wait_for_step()
        self._follow_run(state, control)
        if self._peer.epoch > self._epoch:
            self._epoch = self._peer.epoch
            control.should_epoch_stop = True

    def _follow_run(self, state: Any, control: Any) -> None:
        peer = self._peer
        state.global_step = peer.steps_done
        state.epoch = peer.steps_done / (peer.steps_per_epoch or peer.steps)
        if peer.is_finished:
            control.should_training_stop = True
        else:  # the run makes up for the rows of a machine that failed
            state.max_steps = max(state.max_steps, peer.steps_done + 1)
