"""The host's `training_step` under Local SGD.

The script's loop visits every step, so its loader, schedule and callbacks stay as they are. In a
worker's step, the batches are sent away, and the host's clipping and optimizer do nothing.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.launch.script.exchange.messages import Part
from psyche_p2p.launch.script.host.callbacks import CallbackWatch
from psyche_p2p.launch.script.host.pool import Pool
from psyche_p2p.launch.script.host.report import HOST
from psyche_p2p.launch.script.local_sgd.log import DelayedLog, Entry
from psyche_p2p.launch.script.local_sgd.planner import describe_cost
from psyche_p2p.launch.script.local_sgd.roster import USUAL_MACHINES
from psyche_p2p.launch.script.local_sgd.rounds import Rounds
from psyche_p2p.launch.script.local_sgd.rule import scaled
from psyche_p2p.launch.script.local_sgd.steps import describe_step, require_supported, train_batch
from psyche_p2p.launch.script.mirror import compute_checksums
from psyche_p2p.launch.script.passes import replaced
from psyche_p2p.launch.script.rows import map_tensors
from psyche_p2p.launch.script.session import say
from psyche_p2p.launch.script.trainer_passes import TrainerPasses

_GRADIENT_EVENTS = ("on_substep_end", "on_pre_optimizer_step", "on_optimizer_step")
_FREQUENT_EVENTS = ("on_step_begin", "on_step_end", "on_log", *_GRADIENT_EVENTS)
_REGULAR_SYNCS = 4
_HASHING_SHARE = 0.01
"""The share of the time for noticing that a callback edits the weights, beyond a first credit."""
_HASHING_CREDIT_S = 0.2


class LocalSeam:
    """Leads the trainer's loop through the rounds."""

    def __init__(self, pool: Pool, passes: TrainerPasses) -> None:
        self._pool = pool
        self._passes = passes
        self._trainer = passes.trainer
        self._callbacks = CallbackWatch(pool, passes.trainer)
        self._rounds = Rounds(pool, passes)
        self._log = DelayedLog(passes)
        self._entry: Entry | None = None
        """The current step, if it belongs to a round."""
        self._step_patches = ExitStack()
        self._is_within_step = False
        self._sync_intervals: list[int] = []
        self._sync_steps: list[int] = []
        self._trained: object = None
        """What the optimizer trained in the first step."""
        self._step_began_s: float | None = None
        self._may_hash_at_s = time.monotonic() - _HASHING_CREDIT_S / _HASHING_SHARE

    @contextmanager
    def installed(self) -> Iterator[None]:
        trainer = self._trainer
        handler = trainer.callback_handler
        with (
            replaced(handler, call_event=partial(self._call_event, handler.call_event)),
            replaced(trainer, log=partial(self._write_log, trainer.log)),
            closing(self._rounds),
            self._step_patches,
        ):
            yield

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        batch = [inputs, num_items_in_batch]
        if not self._is_within_step:
            with self._pool.report.overhead():
                self._begin_step(model, batch)
        is_last = self._trainer.accelerator.sync_gradients
        if (entry := self._entry) is None:
            loss = self._passes.train(Part(batch))
            if is_last and self._trained is None:
                self._on_first_gradient()
            return loss
        if entry.result is not None:
            train_batch(self._passes, batch, entry.result)
        else:
            entry.step.batches.append(map_tensors(lambda each: each.to("cpu", copy=True), batch))
        if is_last:
            assert self._rounds.team is not None
            self._rounds.team.add_step(entry)
            self._log.entries.append(entry)
            self._patch_optimizer(entry)
        return torch.zeros((), device=self._passes.device)

    def _begin_step(self, model: Any, batch: Any) -> None:
        self._is_within_step = True
        is_first = self._passes.wrapped_model is None
        self._passes.wrapped_model = model
        if is_first:
            self._on_first_step()
        self._pool.refresh()
        if self._trained is not None and (self._pool.workers or self._rounds.team):
            if not model.training:  # an evaluation has left it so
                model.train()
            self._require_same_training()
            until_sync = self._count_until_sync(self._trainer.state.global_step)
            self._entry = self._rounds.begin_step(batch, until_sync)
            self._log.flush()
        self._log.grad_norm = None

    def _patch_optimizer(self, entry: Entry) -> None:
        optimizer = self._trainer.optimizer
        step = optimizer.step

        def step_scaled() -> None:
            groups = describe_step(self._trainer, entry.step.machines).groups
            with scaled(optimizer, groups, entry.step.machines):
                step()

        patch = self._step_patches.enter_context
        if entry.machine:  # an earlier overflow in fp16 must not hold the scheduler again
            patch(replaced(optimizer, step=lambda: None, _is_overflow=False))
            patch(replaced(self._trainer.accelerator, clip_grad_norm_=lambda *_: torch.zeros(())))
        else:
            patch(replaced(optimizer, step=step_scaled))

    def _leave_step(self) -> None:
        self._step_patches.close()
        self._entry = None
        self._is_within_step = False

    def _end_step(self) -> None:
        entry = self._entry
        self._leave_step()
        if entry is None or not entry.machine:
            self._pool.report.work[HOST] += 1
        now_s = self._now()
        if self._step_began_s is not None:  # the first step mostly warms up
            is_sync = self._count_until_sync(self._trainer.state.global_step - 1) == 1
            with self._pool.report.overhead():
                self._rounds.end_step(entry, now_s - self._step_began_s, is_sync=is_sync)
        self._step_began_s = now_s
        self._log.flush()

    def _now(self) -> float:
        return time.monotonic() - self._pool.report.overhead_s

    def _count_until_sync(self, done: int) -> int:
        """Count the steps until the script is expected to need the merged weights."""
        return min(interval - done % interval for interval in self._sync_intervals)

    def _learn_sync_interval(self) -> None:
        """Plan for a callback that evaluates or saves regularly. A cut round saves no time."""
        step = self._trainer.state.global_step
        self._sync_steps = sorted({*self._sync_steps, step})[-_REGULAR_SYNCS:]
        if len(self._sync_steps) == _REGULAR_SYNCS:
            gap, *others = {after - before for before, after in pairwise(self._sync_steps)}
            if not (others or step % gap or gap in self._sync_intervals):
                self._sync_intervals.append(gap)
                self._require_room_for_rounds()

    def _synchronize(self) -> None:
        with self._pool.report.overhead():
            self._rounds.synchronize()
        self._log.flush()

    def _write_log(self, *arguments: Any, **named: Any) -> None:
        self._log.log(*arguments, **named)

    # The beginning

    def _on_first_step(self) -> None:
        require_supported(self._passes)
        say(f"Local SGD costs quality once two machines train: {describe_cost(1)}")
        if "AdamW" not in (name := self._passes.optimizer_name):
            say(f"warning: the quality cost was measured with AdamW, and not with {name}")
        machines = max(USUAL_MACHINES, self._pool.options.machines)
        if machines > USUAL_MACHINES:
            say(
                f"warning: with {machines} machines the learning rate is scaled up further, so "
                "training can diverge"
            )
        self._require_room_for_rounds()
        for event in filter(self._callbacks.is_handled, _GRADIENT_EVENTS):
            self._pool.on_divergence(
                f"a callback's {event} may read or change gradients, and under Local SGD it runs "
                "only in this machine's steps; no step is affected"
            )
        self._pool.on_first_step()

    def _require_room_for_rounds(self) -> None:
        machines = max(USUAL_MACHINES, self._pool.options.machines)
        if min(self._sync_intervals) < machines:
            self._pool.stop(
                f"a round needs {machines} steps without an evaluation or a checkpoint; evaluate "
                "and save less often, or launch without --local-sgd"
            )

    def _list_sync_intervals(self) -> list[int]:
        args = self._trainer.args
        state = self._trainer.state
        strategies = [
            (args.eval_strategy, state.eval_steps),
            (args.save_strategy, state.save_steps),
        ]
        intervals = [state.max_steps, *(steps for kind, steps in strategies if kind == "steps")]
        is_by_epoch = "epoch" in (args.eval_strategy, args.save_strategy)
        if is_by_epoch or self._callbacks.is_handled("on_epoch_end"):
            with suppress(TypeError):  # a stream has no length
                batches = len(self._trainer.callback_handler.train_dataloader)
                intervals.append(math.ceil(batches / args.gradient_accumulation_steps))
        return [int(steps) for steps in intervals if steps > 0]

    def _on_first_gradient(self) -> None:
        self._pool.poll()  # lazy modules have their parameters only now
        self._trained = self._describe_trained()
        if (obstacle := self._passes.find_obstacle()) is not None:
            self._pool.stop(obstacle)

    def _describe_trained(self) -> object:
        return self._passes.find_layout(), self._passes.describe_optimizer()

    def _require_same_training(self) -> None:
        if self._describe_trained() != self._trained:
            self._pool.stop(
                "the script has frozen or unfrozen weights, or changed its optimizer's groups, "
                "which Local SGD does not support; launch without --local-sgd"
            )
        self._rounds.roster.checker.require_mirrored()

    # The script's callbacks

    def _call_event(self, call: Callable[..., Any], event: str, *more: Any, **named: Any) -> Any:
        if event in _GRADIENT_EVENTS and self._entry is not None and self._entry.machine:
            return self._trainer.control
        self._before_event(event)
        with self._watching_weights(event):
            control, _ = self._callbacks.call(call, event, *more, **named)
        if event == "on_train_begin":
            self._sync_intervals = self._list_sync_intervals()
        elif event in ("on_step_end", "on_epoch_end"):
            if control.should_evaluate or control.should_save or control.should_training_stop:
                self._synchronize()
                self._learn_sync_interval()
        elif event in ("on_evaluate", "on_save") and self._step_began_s is not None:
            self._step_began_s = self._now()
        return control

    def _before_event(self, event: str) -> None:
        state = self._trainer.state
        if event == "on_train_begin":  # again after an error, with auto_find_batch_size
            self._leave_step()
            self._rounds.close()
            self._log = DelayedLog(self._passes)
        elif event == "on_step_end":
            self._end_step()
        elif event == "on_epoch_end":
            self._leave_step()  # a callback may have stopped the epoch between micro-batches
            if state.epoch > state.num_train_epochs - 1 or self._callbacks.is_handled(event):
                self._synchronize()
        elif event in ("on_evaluate", "on_predict") and self._log.entries:
            self._pool.warn_once(
                "unmerged",
                "a callback evaluates this machine's own weights, which lack up to two rounds of "
                "the workers' steps; set control.should_evaluate to evaluate the merged weights",
            )

    @contextmanager
    def _watching_weights(self, event: str) -> Iterator[None]:
        """Stop using workers if a callback edits trained weights. Averaging would dilute that."""
        is_affordable = event not in _FREQUENT_EVENTS or time.monotonic() > self._may_hash_at_s
        is_watched = is_affordable and self._pool.workers and self._callbacks.is_watched(event)
        before = self._hash_weights() if is_watched else {}
        yield
        after = self._hash_weights() if is_watched else {}
        if edited := [path for path, old in before.items() if after.get(path, old) != old]:
            steps = len(self._log.entries)
            doubt = f"the last {steps} steps may be" if steps else "no step is"
            self._pool.on_divergence(
                f"a callback's {event} edits {edited[0]}, which Local SGD would average with the "
                f"workers' unedited weights; {doubt} affected"
            )

    def _hash_weights(self) -> dict[str, int]:
        began_s = time.monotonic()
        checksums = {}
        with self._pool.report.overhead(), self._pool.supervised():
            trained = self._passes.list_trained()
            checksums = dict(zip(trained, compute_checksums(trained.values()), strict=True))
        self._may_hash_at_s += (time.monotonic() - began_s) / _HASHING_SHARE
        return checksums
