"""A `transformers.Trainer`, or one of TRL's, as a host or a worker.

There is one seam, `training_step`. On the host it puts a step's micro-batches aside, and computes
them together with the workers at the last one. The loop, the loader, the optimizer and the
callbacks stay the script's own. A worker serves from inside its first call.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import ProgressCallback, Trainer
from transformers.trainer_utils import TrainOutput

from psyche_p2p.common.awake import keep_awake
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.launch.script.channel import find_session, start_session
from psyche_p2p.launch.script.checkpoints import (
    choose_checkpoint,
    forget_trainings,
    save_on_interrupt,
)
from psyche_p2p.launch.script.exchange.messages import Finish, Outcome, Part
from psyche_p2p.launch.script.host.callbacks import CallbackWatch
from psyche_p2p.launch.script.host.pool import Pool
from psyche_p2p.launch.script.host.step import Distributor
from psyche_p2p.launch.script.local_sgd.seam import LocalSeam
from psyche_p2p.launch.script.local_sgd.worker import LocalWorker
from psyche_p2p.launch.script.passes import replaced
from psyche_p2p.launch.script.publishing import mute_trainer
from psyche_p2p.launch.script.rows import measure_work
from psyche_p2p.launch.script.second_device import (
    exit_after_training,
    is_second_device,
    redirect_checkpoints,
)
from psyche_p2p.launch.script.session import (
    HostOptions,
    HostSession,
    WorkerSession,
    say,
)
from psyche_p2p.launch.script.trainer_passes import TrainerPasses
from psyche_p2p.launch.script.worker import Worker, work_for_host

_PROMPT_KEYS = ("input_ids", "attention_mask")


def attach(
    trainer: Any,
    *,
    join: str | None = None,
    machines: int = 1,
    local_sgd: bool = False,
    allow_divergence: bool = False,
    resume: bool = False,
    options: Sequence[str] = (),
) -> None:
    """Distribute `trainer.train()` across machines from a notebook, as `psyche-peer launch` does.

    `launch` seeds a script before it starts, which `attach` cannot do. So call
    `transformers.set_seed` on every machine before you create the model. In a script that runs
    under `launch`, `attach` does nothing.

    Args:
        trainer: A `transformers.Trainer`, or one of TRL's.
        join: The code that the host has printed. Without it, this machine is the host.
        machines: On the host: the number of machines that the first step waits for.
        local_sgd: On the host: use Local SGD, as `launch --local-sgd` does.
        allow_divergence: On the host: keep using workers that fail the divergence checks.
        resume: On the host: continue from the newest complete checkpoint.
        options: Further options of `launch`, such as `--listen`.

    Raises:
        ConfigError: From `train()`, under torchrun, DeepSpeed or FSDP, and on an excluded worker.

    Example:
        ```python
        # In the host's notebook, which prints a join code:
        psyche_p2p.attach(trainer)
        trainer.train()

        # In a copy of the notebook on each worker:
        psyche_p2p.attach(trainer, join="CODE")
        trainer.train()
        ```
    """
    if find_session() is not None:
        return
    chosen = HostOptions(
        machines=machines, local_sgd=local_sgd, allow_divergence=allow_divergence, resume=resume
    )
    session = start_session(join, chosen, options)
    original = type(trainer).train

    @wraps(original)
    def train(*arguments: Any, **named: Any) -> Any:
        if not session.is_training:
            session.start_over()  # cells are rerun at will, so two machines' counts would differ
            forget_trainings()
        with keep_awake():  # not for as long as the launcher lives, which is as long as the kernel
            return train_in(session, trainer, partial(original, trainer), *arguments, **named)

    trainer.train = train


def train_in(
    session: HostSession | WorkerSession,
    trainer: Any,
    train: Callable[..., Any],
    resume_from_checkpoint: object = None,
    *arguments: Any,
    **named: Any,
) -> Any:
    """Call a trainer's original `train` as the host or as a worker."""
    if session.is_training:  # such as a probe that a callback trains
        return train(resume_from_checkpoint, *arguments, **named)
    args = trainer.args
    if args.world_size > 1 or args.deepspeed or args.fsdp:
        raise ConfigError(
            "launch cannot be combined with torchrun, DeepSpeed or FSDP",
            "run the script without them, and add each further GPU as in launch --on cuda:1",
        )
    session.trainings += 1
    passes = TrainerPasses(trainer)
    with replaced(session, is_training=True):
        if isinstance(session, WorkerSession):  # only the host has checkpoints
            return _work(session, passes, partial(train, None, *arguments, **named))
        resume = session.options.resume
        checkpoint = choose_checkpoint(trainer, resume_from_checkpoint, resume=resume)
        return _host(session, passes, partial(train, checkpoint, *arguments, **named))


@contextmanager
def _intercepted(passes: TrainerPasses, seam: Callable[..., Tensor]) -> Iterator[None]:
    """Have the trainer's loop call `seam` in place of `passes.training_step`."""
    original = Trainer.training_step

    def dispatch(trainer: Any, *arguments: Any, **named: Any) -> Any:
        step = seam if trainer is passes.trainer else partial(original, trainer)
        return step(*arguments, **named)

    # A subclass reaches its base class's method through `super()`, which ignores the instance.
    owner, step = (Trainer, dispatch) if passes.has_rollouts else (passes.trainer, seam)
    with replaced(owner, training_step=step):
        yield


# The host


def _host(session: HostSession, passes: TrainerPasses, train: Callable[[], Any]) -> Any:
    trainer = passes.trainer
    if passes.has_own_step:
        say(
            "warning: the script has its own training_step; as under DDP, each machine's "
            "calls see only that machine's gradients, so the result may differ if it reads them"
        )
    passes.compares_optimizer = session.options.local_sgd
    pool = Pool(session, passes)
    seam = LocalSeam(pool, passes) if session.options.local_sgd else _Seam(pool, passes)
    try:
        pool.open()
        with save_on_interrupt(trainer), _intercepted(passes, seam.training_step), seam.installed():
            output = train()
        history = [_keep_numbers(entry) for entry in trainer.state.log_history]
        metrics = _keep_numbers(getattr(output, "metrics", {}))
        loss = metrics.get("train_loss", math.nan)
        pool.finish(Finish(trainer.state.global_step, loss, metrics, history, required=[]))
    except BaseException:
        pool.close(waits=False)
        raise
    # The script saves its model meanwhile. Python waits for this thread before it exits.
    threading.Thread(target=pool.close, kwargs={"waits": True}, daemon=False).start()
    return output


def _keep_numbers(entry: Mapping[str, Any]) -> dict[str, Any]:
    return {str(key): value for key, value in entry.items() if type(value) in (int, float)}


class _Seam:
    """The host's `training_step`."""

    def __init__(self, pool: Pool, passes: TrainerPasses) -> None:
        self._pool = pool
        self._passes = passes
        self._trainer = passes.trainer
        self._distributor = Distributor(pool, passes)
        self._batches: list[Any] = []
        """The step's micro-batches so far."""
        self._is_deferring = False
        self._callbacks = CallbackWatch(pool, passes.trainer)
        self._single_s = 0.0

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        if not self._batches:
            self._begin_step(model)
        batch = [self._prepare(inputs), num_items_in_batch]
        self._batches.append(batch)
        is_last = self._trainer.accelerator.sync_gradients
        if not self._is_deferring:
            loss = self._train_here(batch, is_last=is_last)
        elif is_last:
            loss = self._passes.record(self._distribute())
        else:
            loss = torch.zeros((), device=self._passes.device)
        if is_last:
            self._batches = []
        return loss

    def _begin_step(self, model: Any) -> None:
        is_first = self._passes.wrapped_model is None
        self._passes.wrapped_model = model
        if is_first:
            self._pool.on_first_step()
        self._single_s = 0.0
        step = self._trainer.state.global_step + 1
        is_final = step == self._trainer.state.max_steps
        self._is_deferring = self._distributor.begin_step(step, is_final=is_final)
        if self._is_deferring or self._passes.has_rollouts:
            # `training_step` does both, but only after the workers have got the state.
            if self._passes.has_rollouts or not model.training:  # it takes milliseconds
                model.train()
            if callable(getattr(self._trainer.optimizer, "train", None)):
                self._trainer.optimizer.train()  # a schedule-free optimizer moves the weights

    def _distribute(self) -> list[Outcome]:
        # Recomputing a late share holds activations beside a gradient, which the script may not.
        with suppress(torch.cuda.OutOfMemoryError):
            return self._distributor.train(self._batches)
        self._passes.find_layout().swap_gradients({})
        outcomes = self._passes.compute_share(list(map(Part, self._batches)), ends_step=True)
        self._pool.stop("its GPU has too little memory to take over from a late worker")
        return outcomes

    def _train_here(self, batch: Any, *, is_last: bool) -> Tensor:
        """Train a micro-batch at once, exactly as without `launch`."""
        began_s = time.monotonic()
        loss = self._passes.train(Part(batch))
        loss.tolist()  # wait for the GPU, as the trainer's test for NaN is about to
        self._single_s += time.monotonic() - began_s
        if is_last:
            self._distributor.on_single_step(sum(map(measure_work, self._batches)), self._single_s)
        return loss

    @contextmanager
    def installed(self) -> Iterator[None]:
        trainer = self._trainer
        with ExitStack() as stack:
            call_event = partial(self._call_event, trainer.callback_handler.call_event)
            stack.enter_context(replaced(trainer.callback_handler, call_event=call_event))
            if trainer.args.dataloader_num_workers:
                load = partial(self._load_batches, trainer.get_batch_samples)
                stack.enter_context(replaced(trainer, get_batch_samples=load))
            yield
        self._distributor.settle()

    def _load_batches(self, load: Callable[..., Any], *arguments: Any) -> Any:
        began_s = time.monotonic()
        batches = load(*arguments)
        self._pool.report.on_loader_wait(time.monotonic() - began_s)
        return batches

    # The script's callbacks

    def _call_event(self, call: Callable[..., Any], event: str, *more: Any, **named: Any) -> Any:
        """Find out what the script's own callbacks change."""
        if event == "on_train_begin":  # again after an error, with auto_find_batch_size
            self._batches = []
        control, changed = self._callbacks.call(call, event, *more, **named)
        if changed and self._batches:
            step = self._trainer.state.global_step + 1
            effect = f"step {step} may be affected" if self._is_deferring else "no step is affected"
            self._pool.on_divergence(
                f"the script changes {min(changed)} between micro-batches, which workers compute "
                f"at the same time; {effect}"
            )
        return control

    # Rollouts

    def _prepare(self, inputs: Any) -> Any:
        """Return a micro-batch. GRPO and RLOO make theirs from prompts, with the workers' help."""
        if not self._passes.has_rollouts:
            return inputs
        policy = self._trainer.model
        with replaced(policy, generate=partial(self._generate, policy.generate)):
            return self._trainer._prepare_inputs(inputs)

    def _generate(self, generate: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        config = named.get("generation_config")
        is_text = named.keys() - {"disable_compile"} == {*_PROMPT_KEYS, "generation_config"}
        if (
            arguments
            or not is_text
            or config is None
            or config is not self._trainer.generation_config
        ):
            return generate(*arguments, **named)
        prompts = {key: named.pop(key) for key in _PROMPT_KEYS}
        vocabulary = self._trainer.model.config.get_text_config().vocab_size
        longest = prompts["input_ids"].shape[1] + (config.max_new_tokens or math.inf)

        def is_valid(ids_bt: Tensor) -> bool:
            return bool(
                ids_bt.shape[1] <= longest and 0 <= ids_bt.min() <= ids_bt.max() < vocabulary
            )

        rows = self._distributor.generate(prompts, lambda own: generate(**own, **named), is_valid)
        return pad_sequence(rows, batch_first=True, padding_value=config.pad_token_id or 0)


# A worker


class _Finished(BaseException):
    """Carries a worker out of its trainer's loop, past any `except Exception`."""

    def __init__(self, finish: Finish) -> None:
        self.finish = finish


def _work(session: WorkerSession, passes: TrainerPasses, train: Callable[[], Any]) -> Any:
    trainer = passes.trainer
    mute_trainer(trainer)
    redirect_checkpoints(trainer.args)
    trainer.remove_callback(ProgressCallback)
    trainer.args.eval_on_start = False

    def serve(model: Any, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        passes.wrapped_model = model
        passes.example = [inputs, num_items_in_batch]
        finish = work_for_host(
            session,
            passes,
            lambda welcome, channel: (LocalWorker if welcome.local_sgd else Worker)(
                passes, channel
            ),
            wants_weights=not is_second_device(),
        )
        raise _Finished(finish)

    passes.mirror.start()  # at the same point as on the host, so that the paths are the same
    try:
        with _intercepted(passes, serve):
            train()
    except _Finished as finished:
        finish = finished.finish
    else:
        raise ConfigError(
            "this worker's train() has ended without calling training_step",
            "give it at least one batch of data, and the host's arguments",
        )
    say(f"the training is complete after {finish.steps:,} steps")
    exit_after_training()
    # What the end of `train()` would have done.
    trainer.is_in_train = False
    trainer.state.log_history = finish.log_history
    if (hook := getattr(trainer, "neftune_hook_handle", None)) is not None:
        hook.remove()
    return TrainOutput(finish.steps, finish.loss, finish.metrics)
