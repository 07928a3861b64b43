"""A `transformers.Trainer`, or one of TRL's, as a peer.

The trainer keeps its loop, callbacks and logging. For the time of `train()`, a few of its public
methods are replaced: the run chooses its rows, counts its steps and epochs, and is its optimizer.
With local steps, the stand-ins for optimizer and scheduler lead to the trainer's own.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial, wraps
from typing import Any

import torch
from accelerate.utils import send_to_device
from torch.optim.lr_scheduler import LambdaLR
from transformers import Trainer

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.script.child_node import say
from psyche_p2p.script.edits import CHANGES_OPTIMIZER, refuse_edit
from psyche_p2p.script.environment import ExchangeName
from psyche_p2p.script.exchanges.exchange import Share, Training
from psyche_p2p.script.exchanges.own_optimizer import OwnOptimizer, require_scalable
from psyche_p2p.script.loaders import Batches, DealtLoader, Part
from psyche_p2p.script.optimizer import RunOptimizer
from psyche_p2p.script.parts import seeded
from psyche_p2p.script.peer import ScriptPeer, open_peer
from psyche_p2p.script.placement import Placement, find_placement
from psyche_p2p.script.publishing import mute_trainer
from psyche_p2p.script.recipe import (
    OR_WEIGHTS,
    Recipe,
    Schedule,
    read_local_recipe,
    read_recipe,
    refuse_scheduler,
)
from psyche_p2p.script.second_device import exit_after_training, redirect_checkpoints
from psyche_p2p.script.speedup import TimeSheet

_COMPARED_ARGUMENTS = (
    *("seed", "data_seed", "train_sampling_strategy", "dataloader_drop_last"),
    *("beta", "loss_type", "label_smoothing", "label_smoothing_factor", "loss_weights"),
    *("desirable_weight", "undesirable_weight", "epsilon", "epsilon_high", "reward_weights"),
    *("num_generations", "temperature", "max_completion_length", "scale_rewards"),
)
"""The arguments that decide the order of the rows, the loss and the rollouts."""
_TOKEN_MEAN_LOSSES = ("dapo", "cispo", "vespo")
"""GRPO's losses that are a mean over all of a step's tokens, and not over its rollouts."""
_IGNORED_LABEL = -100
_ABSENT = object()


def attach(
    trainer: Any,
    *,
    join: str | None = None,
    machines: int | None = None,
    own_data: bool = False,
    exchange: ExchangeName | None = None,
    options: Sequence[str] | None = None,
) -> None:
    """Make `trainer.train()` share its work with other machines, as `psyche-peer launch` does.

    Batch, order and steps stay those of one machine, and each machine trains a share of each batch.
    `train()` raises ConfigError or ModelError for a setting that peers cannot replicate, or that
    differs from the host's, and DataError for other rows. Unlike `launch`, this comes too late to
    seed the script's splits and shuffles, so give them a seed.

    Args:
        trainer: A `transformers.Trainer` with AdamW, and a constant, linear or cosine schedule.
        join: The host's invite code. Default: $PSYCHE_JOIN; without that, this machine hosts.
        machines: The number of machines that the host's first step waits for. Default: 1.
        own_data: Join with other rows than the host's, as `launch --own-data` does.
        exchange: On the host: `weights` for local steps, as `launch --exchange` has it. Other
            optimizers and schedules then work too.
        options: Options of `psyche-peer start`, such as `--home`. Default: $PSYCHE_OPTIONS.
    """
    placement = find_placement(
        join, machines, trainer.args.output_dir, options, own_data=own_data, exchange=exchange
    )
    train_alone = type(trainer).train

    @wraps(train_alone)
    def train(resume_from_checkpoint: object = None, *arguments: Any, **named: Any) -> Any:
        with attached(trainer, placement, resume_from_checkpoint, time.monotonic()):
            return train_alone(trainer, None, *arguments, **named)

    trainer.train = train


def is_attached(trainer: Any) -> bool:
    """Return True within `attached`."""
    return isinstance(trainer.lr_scheduler, _RunsRate)


@contextmanager
def attached(
    trainer: Any, placement: Placement, resume_from_checkpoint: object, began_s: float
) -> Iterator[None]:
    """Make a trainer a peer for one call of its `train`, which must not resume by itself."""
    if resume_from_checkpoint:
        if placement.is_host and not (placement.is_unfinished or placement.is_serving):
            cure = "leave it out, or load that checkpoint as the model"
            raise ConfigError("a new run cannot begin with resume_from_checkpoint", cure)
        say("resume_from_checkpoint is ignored: the run has the weights and the step")
    loaders = []

    def read_training(exchange: ExchangeName) -> Training:
        recipe, loader, steps, own = read_trainer(trainer, exchange)
        loaders.append(loader)
        for warning in _list_warnings(trainer.args, loader, divides_steps=own is None):
            say(f"warning: {warning}")
        times = TimeSheet(began_s, recipe.data, loader.count_passes, loader.reading)
        return Training(trainer.model, _get_optimizer(trainer), recipe, steps, times, own)

    with ExitStack() as stack:
        peer = stack.enter_context(closing(open_peer(read_training, placement)))
        (loader,) = loaders
        stack.callback(loader.close)
        if not placement.is_host:
            mute_trainer(trainer)
            redirect_checkpoints(trainer.args)
        _DealtLoop(trainer, peer, loader).install(stack)
        yield
    exit_after_training()


def _list_warnings(args: Any, loader: DealtLoader, *, divides_steps: bool) -> Iterator[str]:
    """Yield what will differ from one machine, though the training can go on."""
    if divides_steps and (cause := loader.explain_indivisible()) is not None:
        yield f"a step cannot be divided, so further machines save no time: {cause}; {OR_WEIGHTS}"
    elif divides_steps and getattr(args, "scale_rewards", None) == "batch":
        yield 'scale_rewards="batch" scales within each machine\'s share; "group" is as alone'
    if loader.ignores_workers:
        yield (
            "a stream is read without dataloader_num_workers, which may be slower than alone and "
            "give another order; load the dataset without streaming"
        )
    if getattr(args, "sync_ref_model", False):
        yield "with sync_ref_model, a machine that misses steps has another reference model"


def read_trainer(
    trainer: Any, exchange: ExchangeName = "gradients"
) -> tuple[Recipe, DealtLoader, int, OwnOptimizer | None]:
    """Return a trainer's recipe, batches and steps, and for local steps what takes them.

    Raises ConfigError for what is refused.
    """
    args = trainer.args
    _forget_earlier_training(trainer)
    _require_replicable(trainer)
    with seeded(args.seed):  # without a data_seed, accelerate takes the global generator's
        own_loader = trainer.get_train_dataloader()
    *_, steps = trainer.set_initial_training_values(args, own_loader)
    loader = DealtLoader(trainer, own_loader, deals_steps=exchange == "weights")
    step_rows = args.train_batch_size * args.gradient_accumulation_steps
    settings = {
        "the trainer": type(trainer).__name__,
        "the batch size with accumulation": step_rows,
    }
    if loader.part is not Part.ROW:
        settings["per_device_train_batch_size"] = args.train_batch_size
    settings |= {name: getattr(args, name) for name in _COMPARED_ARGUMENTS if hasattr(args, name)}
    trainer.create_optimizer()
    optimizer = _get_optimizer(trainer)
    data = loader.describe_data()
    own = None
    if exchange == "weights":
        require_scalable(optimizer)
        trainer.create_scheduler(num_training_steps=steps)
        # The trainer clips by itself.
        own = OwnOptimizer(optimizer, trainer.lr_scheduler, None, sees_all_steps=True)
        settings.update(own.describe(steps))
        recipe = read_local_recipe(trainer.model, optimizer, args.max_grad_norm, settings, data)
        recipe = replace(recipe, sync_steps=_list_sync_steps(args, steps, data.steps_per_epoch))
    elif trainer.lr_scheduler is None:
        schedule = _read_schedule(args, float(optimizer.param_groups[0]["lr"] or 0))
        recipe = read_recipe(trainer.model, optimizer, schedule, args.max_grad_norm, settings, data)
        _require_named_schedule(trainer, steps)
    else:
        raise refuse_scheduler()
    return replace(recipe, gpus=args.n_gpu), loader, steps, own


def _list_sync_steps(args: Any, steps: int, steps_per_epoch: int | None) -> tuple[int, ...]:
    """Return the intervals, in steps, at which a trainer evaluates or saves."""
    intervals = set()
    for strategy, every in (
        (args.eval_strategy, args.eval_steps),
        (args.save_strategy, args.save_steps),
    ):
        if strategy == "steps" and every:
            intervals.add(math.ceil(every if every >= 1 else steps * every))
        elif strategy == "epoch" and steps_per_epoch:
            intervals.add(steps_per_epoch)
    return tuple(sorted(intervals))


def _get_optimizer(trainer: Any) -> Any:
    """Return a trainer's optimizer without accelerate's wrapper, which it has once it trained."""
    return getattr(trainer.optimizer, "optimizer", trainer.optimizer)


def _require_named_schedule(trainer: Any, steps: int) -> None:
    """Refuse a `create_scheduler` of the script's own, unless it does what the arguments say."""
    if getattr(trainer.create_scheduler, "__func__", None) is Trainer.create_scheduler:
        return

    def list_factors(create: Callable[..., Any]) -> list[float]:
        # A scheduler writes to its optimizer's groups, so it gets copies.
        copy = torch.optim.AdamW([dict(group) for group in trainer.optimizer.param_groups])
        with _replaced(trainer, optimizer=copy, lr_scheduler=None, _created_lr_scheduler=False):
            create(num_training_steps=steps)
            scheduler = trainer.lr_scheduler
        if type(scheduler) is not LambdaLR:  # as all of the named schedules are
            raise refuse_scheduler()
        return [factor(step) for factor in scheduler.lr_lambdas for step in range(steps)]

    named = partial(Trainer.create_scheduler, trainer)
    if list_factors(trainer.create_scheduler) != list_factors(named):
        raise refuse_scheduler()


def _forget_earlier_training(trainer: Any) -> None:
    """Remove the scheduler that an earlier `train()` has made, as in a notebook."""
    if getattr(trainer, "_created_lr_scheduler", False):
        trainer._created_lr_scheduler = False
        trainer.lr_scheduler = None
        for group in trainer.optimizer.param_groups:
            group["lr"] = group.pop("initial_lr", group["lr"])


def _require_replicable(trainer: Any) -> None:
    args = trainer.args
    if args.world_size > 1 or args.deepspeed or args.fsdp:
        raise ConfigError(
            "peers cannot replicate torchrun, DeepSpeed or FSDP",
            "run the script without them, and add each further GPU as in launch --on cuda:1",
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
        raise ConfigError(
            f"peers cannot replicate the schedule's {next(iter(given))}", f"{cure}; {OR_WEIGHTS}"
        )
    warmup_steps = 0 if kind == "constant" else args.warmup_steps
    return Schedule(kind, warmup_steps, min_lr or min_lr_rate * learning_rate)


def _count_labels(trainer: Any, batch: Any) -> int | None:
    """Return the labels that a micro-batch's loss is a mean over; None unless they are classes."""
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    if not isinstance(labels, torch.Tensor) or labels.is_floating_point():
        return None
    if labels.ndim > 1 and getattr(trainer, "_loss_shifts_labels", False):
        labels = labels[..., 1:]  # nothing predicts the first token
    return int((labels != _IGNORED_LABEL).sum())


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
        own = self._peer.own_optimizer
        return {} if own is None else own.scheduler.state_dict()


class _TrainersOptimizer(RunOptimizer):
    """A trainer's loop also passes through the steps that the run takes without this machine."""

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        return None if self.peer.share is None else super().step(closure)

    def _explain_edit(self) -> ConfigError:
        return refuse_edit(CHANGES_OPTIMIZER, OR_WEIGHTS)


class _DealtLoop:
    """The replacements of a trainer's methods, with which its loop follows the run."""

    def __init__(self, trainer: Any, peer: ScriptPeer, loader: DealtLoader) -> None:
        self._trainer = trainer
        self._peer = peer
        self._loader = loader
        self._optimizer = _TrainersOptimizer(peer)
        self._own_counts = trainer.set_initial_training_values
        self._own_get_batch_samples = trainer.get_batch_samples
        self._own_training_step = trainer.training_step
        self._own_clip = trainer.accelerator.clip_grad_norm_
        self._own_call_event = trainer.callback_handler.call_event
        self._weights: list[int] = []
        """The labels or rows that the loss of each of the share's micro-batches is a mean over."""
        self._is_unlabelled: list[bool] = []
        self._has_warned = False
        self._stretch = 1.0
        """The micro-batches of the whole step over those of the share.

        Some losses, such as BERT's, ignore the count of tokens and add up a mean for each
        micro-batch. So divisors and the gradient are both multiplied by this. That changes no other
        loss, and gives these the size that they have alone, whatever the share.
        """
        self._trained_batches = 0
        self._epoch = 0
        self._shown_step = 0
        """The run's progress when the callbacks last saw a step's end."""
        self._is_idle = False
        """True while the loop passes through a step without a share."""
        self._takes_whole_steps = peer.own_optimizer is not None
        self._last_norm: Any = None

    def install(self, stack: ExitStack) -> None:
        trainer = self._trainer
        methods = _replaced(
            trainer,
            optimizer=self._optimizer,
            lr_scheduler=_RunsRate(self._peer),
            _created_lr_scheduler=False,  # or the trainer would drop it
            # A subclass's might make new ones, and so train this machine's rows apart.
            create_optimizer=lambda *_, **__: trainer.optimizer,
            create_scheduler=lambda *_, **__: trainer.lr_scheduler,
            set_initial_training_values=self._count_steps,
            get_batch_samples=self._get_batch_samples,
            training_step=self._training_step,
        )
        stack.enter_context(methods)
        stack.enter_context(_replaced(trainer.callback_handler, call_event=self._call_event))
        stack.enter_context(_replaced(trainer.args, max_grad_norm=trainer.args.max_grad_norm or 0))
        stack.enter_context(_replaced(trainer.accelerator, clip_grad_norm_=self._clip))

    def _clip(self, parameters: Any, max_norm: float, *more: Any, **named: Any) -> Any:
        """Clip a whole step's gradient. A share's is only measured: the run clips their mean."""
        if self._takes_whole_steps:
            if not self._is_idle or self._last_norm is None:  # a log may be due at another's step
                self._last_norm = self._own_clip(parameters, max_norm, *more, **named)
            return self._last_norm
        is_the_runs = max_norm == self._trainer.args.max_grad_norm
        return self._own_clip(parameters, math.inf if is_the_runs else max_norm, *more, **named)

    def _count_steps(self, args: Any, loader: Any) -> tuple[int, ...]:
        """Make epochs endless in length and number. `_end_step` ends each when the run does."""
        _epochs, _steps_per_epoch, rows, all_rows, batch_size, *_ = self._own_counts(args, loader)
        endless = sys.maxsize
        return endless, endless, rows, all_rows, batch_size, endless, self._peer.steps

    # The rows of a step

    def _get_batch_samples(self, _iterator: Any, _count: int, device: Any) -> tuple[list[Any], Any]:
        trainer = self._trainer
        share = self._wait_for_step()
        if self._peer.is_finished and self._peer.steps_done == self._shown_step:
            trainer.control.should_training_stop = True
            return [], None
        self._is_idle = share is None
        inputs: list[Any] = []
        items = None
        if share is None:
            self._weights = []
        else:
            trainer.state.global_step = self._peer.steps_done
            inputs, items = self._read(share, device)
        if not inputs:  # a GradScaler refuses a step without gradients
            parameters = list(self._peer.recipe.parameters.values())
            if self._takes_whole_steps:  # every other step is idle, and must cost little
                parameters = [min(parameters, key=torch.numel)]
            for parameter in parameters:
                parameter.grad = torch.zeros_like(parameter)
        # The loop counts micro-batches to find a step's end, so it gets as many as alone.
        name = getattr(trainer.model, "main_input_name", "input_ids")
        missing = trainer.args.gradient_accumulation_steps - len(inputs)
        return [*inputs, *({name: torch.empty(0)} for _ in range(missing))], items

    def _read(self, share: Share, device: Any) -> tuple[list[Any], Any]:
        """Return a share's micro-batches, and the tokens that their loss is a mean over, if so."""
        trainer = self._trainer
        if _get_optimizer(trainer) is not self._optimizer or not is_attached(trainer):
            self._peer.refuse(refuse_edit("replaces its optimizer or scheduler"))
        self._optimizer.follow_rate()
        step_batches = self._loader.seek(share.parts)
        self._peer.begin_passes()
        batches = self._loader.read(share.parts, share.expected)
        if share.is_rehearsal and self._loader.reading is not None:
            self._peer.begin_passes()  # in a real step, the workers have read ahead
        kept = self._weigh(batches, share)
        placed = send_to_device(kept, device)  # as accelerate's loader does
        inputs, items = self._own_get_batch_samples(iter(placed), len(placed), device)
        self._stretch = step_batches / max(1, len(kept))
        self._trained_batches = 0
        self._optimizer.loss = 0.0
        if items is None:
            self._optimizer.weight = sum(self._weights)
        else:
            # With several GPUs there is an entry for each: the whole count, or else its part.
            counts = torch.as_tensor(items, dtype=torch.float32)
            is_whole = trainer.args.average_tokens_across_devices
            self._optimizer.weight = float(counts.mean() if is_whole else counts.sum())
        return inputs, items

    def _weigh(self, batches: Batches, share: Share) -> list[Any]:
        """Note the weights of a share's micro-batches, and return those that are to be trained."""
        # An unknown loss may have terms that need no labels, and a rehearsal must take its time.
        goes_by_labels = self._loader.part is Part.ROW and not share.is_rehearsal
        self._weights = []
        self._is_unlabelled = []
        kept = []
        for batch, rows in zip(batches.inputs, batches.rows, strict=True):
            labels = _count_labels(self._trainer, batch)
            weight = labels if goes_by_labels and labels is not None else rows
            if weight != rows:
                self._warn_of_token_weights()
            if weight:
                kept.append(batch)
                self._weights.append(weight)
                self._is_unlabelled.append(labels == 0)
        return kept

    def _warn_of_token_weights(self) -> None:
        """Warn once, unless the loss alone is known to be a mean over all of a step's tokens."""
        trainer = self._trainer
        is_causal = getattr(trainer, "_loss_shifts_labels", True)
        if is_causal or trainer.args.gradient_accumulation_steps == 1 or self._has_warned:
            return
        self._has_warned = True
        say(
            "warning: shares weigh by their labels, where this model alone may weigh all "
            "micro-batches alike; without gradient accumulation the two agree"
        )

    def _training_step(self, model: Any, inputs: Any, items: Any = None) -> Any:
        index = self._trained_batches
        self._trained_batches += 1
        if index >= len(self._weights):  # padding
            return torch.zeros((), device=self._trainer.args.device)
        train = self._train_rollouts if self._loader.part is Part.GROUP else self._train_rows
        loss = train(model, inputs, items, index)
        self._optimizer.loss += loss.nan_to_num() if self._is_unlabelled[index] else loss
        return loss

    def _train_rows(self, model: Any, inputs: Any, items: Any, index: int) -> Any:
        weights = self._weights
        stretch = self._stretch
        # A loss that is a mean over a micro-batch is divided by this, so labels weigh alike.
        divisor = sum(weights) / weights[index] if self._loader.part is Part.ROW else len(weights)
        self._trainer.current_gradient_accumulation_steps = divisor * stretch
        loss = self._own_training_step(model, inputs, None if items is None else items * stretch)
        if stretch != 1 and index == len(weights) - 1:
            for parameter in self._peer.recipe.parameters.values():
                if parameter.grad is not None:
                    parameter.grad.mul_(stretch)
        return loss * stretch

    def _train_rollouts(self, model: Any, prompts: Any, items: Any, index: int) -> Any:
        """Train a micro-batch as if the share were the whole step.

        The trainer samples anew whenever its `_step` is a multiple of `steps_per_generation`.
        """
        trainer = self._trainer
        count = len(self._weights)
        trainer._step = index
        trainer.current_gradient_accumulation_steps = count
        with _replaced(trainer.args, steps_per_generation=count, gradient_accumulation_steps=count):
            loss = self._own_training_step(model, prompts, items)
        if getattr(trainer.args, "loss_type", None) in _TOKEN_MEAN_LOSSES:
            self._optimizer.weight = float(trainer._buffered_inputs[0]["num_items_in_batch"])
        return loss

    def _wait_for_step(self) -> Share | None:
        """Do as `wait_for_share`, but train any rehearsals, of which callbacks see nothing."""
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
            shown_step = self._shown_step
            self._end_step(args, state, control)
            if self._shown_step == shown_step and not self._peer.is_finished:
                return control  # this step has made up for a failed machine's, and has no number
        elif event.endswith("optimizer_step") and self._is_idle and self._takes_whole_steps:
            return control  # there are no gradients to look at
        is_epoch_over = control.should_epoch_stop
        control = self._own_call_event(event, args, state, control, **named)
        if self._peer.is_finished:
            return control
        if control.should_epoch_stop and not (is_epoch_over or control.should_training_stop):
            self._peer.refuse(refuse_edit("cuts an epoch short"))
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
        self._follow_run(state, control, own_steps=0)

    def _end_step(self, args: Any, state: Any, control: Any) -> None:
        peer = self._peer
        own_steps = 1 if self._weights else 0
        if not self._is_idle:
            self._wait_for_step()
        # The run may have taken several steps, past one at which something was due.
        for strategy, interval, flag in (
            (args.eval_strategy, state.eval_steps, "should_evaluate"),
            (args.save_strategy, state.save_steps, "should_save"),
        ):
            is_periodic = strategy == "steps" and bool(interval)
            if is_periodic and (peer.steps_done - 1) // interval > self._shown_step // interval:
                setattr(control, flag, True)
        self._follow_run(state, control, own_steps=own_steps)
        if peer.epoch > self._epoch:
            self._epoch = peer.epoch
            control.should_epoch_stop = True

    def _follow_run(self, state: Any, control: Any, *, own_steps: int) -> None:
        peer = self._peer
        # The trainer divides its summed loss by the steps since these two. Only its own count.
        others_steps = peer.steps_done - self._shown_step - own_steps
        self._trainer._globalstep_last_logged += others_steps
        if hasattr(self._trainer, "_initial_global_step"):  # not in older transformers
            self._trainer._initial_global_step += others_steps
        self._shown_step = peer.steps_done
        state.global_step = peer.steps_done
        state.epoch = peer.steps_done / (peer.steps_per_epoch or peer.steps)
        if peer.is_finished:
            control.should_training_stop = True
        else:  # the run makes up for the rows of a machine that failed
            state.max_steps = max(state.max_steps, peer.steps_done + 1)
