"""The host's step. `Distributor.train` is all of it; the rest of this module are its details."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.common.text import show_bytes, show_duration
from psyche_p2p.launch.script.exchange.frames import Unsendable, encode
from psyche_p2p.launch.script.exchange.messages import Failed, Outcome, Part, Task
from psyche_p2p.launch.script.host.checker import Check, Checker
from psyche_p2p.launch.script.host.connection import Connection, Reply, Snapshot
from psyche_p2p.launch.script.host.planner import Plan, Planner
from psyche_p2p.launch.script.host.pool import Pool
from psyche_p2p.launch.script.host.report import HOST
from psyche_p2p.launch.script.passes import Passes
from psyche_p2p.launch.script.rows import Units, count_rows, map_tensors
from psyche_p2p.launch.script.session import say

_8_BIT_SHARE = 0.15
"""Transfers have 8 bits while they take at most this share of a single machine's step."""
_SPLIT_GAIN = 0.93
"""Splitting a micro-batch adds a pass, so it must promise a clearly shorter step."""


@dataclass(frozen=True, slots=True)
class _Job:
    """A task that a worker has been given."""

    reply: Future[Reply | Failed | None]
    planner: Planner[Connection]
    work: float
    check: Check | None


class Distributor:
    """Computes a step's gradient or rollouts together with the workers that are free."""

    def __init__(self, pool: Pool, passes: Passes) -> None:
        self._pool = pool
        self._passes = passes
        self._report = pool.report
        self._checker = Checker(pool, passes)
        self._training = Planner[Connection]()
        self._sampling = Planner[Connection]()
        self._jobs: dict[Connection, _Job] = {}
        self._snapshot: Snapshot | None = None
        self._step = 0
        self._has_trained = False
        # These cover all steps so far, because an epoch's last step may be unusually small.
        self._has_several_batches = False
        self._has_several_rows = False

    def train(self, batches: Sequence[Any]) -> list[Outcome]:
        """Add the gradient of some micro-batches to `.grad`, and return the loss of each part."""
        began_s = self._now()
        units, plan = self._plan_training(batches)
        tasks = {worker: self._make_task(units.cut(share)) for worker, share in plan.shares.items()}
        check = self._add_checks(tasks, batches)
        plan = self._send(self._training, plan, tasks, check)

        sent_s = self._now()
        outcomes = self._passes.compute_share(units.cut(plan.own), ends_step=True)
        own_s = self._now() - sent_s

        replies = self._collect(plan)
        for worker, share in plan.shares.items():
            if worker in replies:
                self._add_gradient(worker, replies[worker])
                outcomes += replies[worker].answer.outcomes
            else:  # it is late, lost or wrong
                outcomes += self._recompute(units.cut(share), accumulates=len(batches) > 1)
            self._report.work[worker.name if worker in replies else HOST] += plan.count(share)

        self._report.work[HOST] += plan.count(plan.own)
        self._learn(self._training, plan, own_s, self._now() - began_s, check)
        return outcomes

    def generate(
        self,
        prompts: Mapping[str, Tensor],
        sample: Callable[[Mapping[str, Tensor]], Tensor],
        is_valid: Callable[[Tensor], bool],
    ) -> list[Tensor]:
        """Return a rollout for each prompt, in order. `sample` generates on this machine."""

        def take(share: slice) -> dict[str, Tensor]:
            return {key: value[share] for key, value in prompts.items()}

        began_s = self._now()
        works = [1.0] * count_rows(prompts)
        trusted = [worker for worker in self._list_free() if self._checker.is_trusted(worker)]
        plan = self._sampling.plan(works, self._estimate_transfers(trusted))
        tasks = {worker: self._make_task([], take(share)) for worker, share in plan.shares.items()}
        plan = self._send(self._sampling, plan, tasks, None)

        sent_s = self._now()
        rollouts = list(sample(take(plan.own)))
        own_s = self._now() - sent_s

        replies = self._collect(plan)
        for worker, share in reversed(plan.shares.items()):  # the first has the last rows
            theirs = replies[worker].answer.rollouts if worker in replies else None
            if theirs is not None and is_valid(theirs):
                rollouts += list(theirs.to(rollouts[0].device))
                self._report.rollouts[worker.name] += len(theirs)
            else:
                rollouts += list(sample(take(share)))
                self._report.rollouts[HOST] += plan.count(share)

        self._report.rollouts[HOST] += plan.count(plan.own)
        self._learn(self._sampling, plan, own_s, self._now() - began_s, None)
        return rollouts

    def begin_step(self, step: int, *, is_final: bool = False) -> bool:
        """Return True if this step should go through `train`, since a worker might help."""
        self._step = step
        if is_final:
            self._checker.on_final_step(step)
        self.settle()
        self._pool.refresh()
        if self._pool.workers:
            self._checker.require_mirrored()
        # The first step fills the script's caches, and shows what its gradients are like.
        return self._has_trained and bool(self._list_free())

    def on_single_step(self, work: float, seconds: float) -> None:
        """Take note of a step that did not go through `train`, before its optimizer runs."""
        self._report.work[HOST] += work
        self._training.on_step(Plan([work], slice(None)), seconds, seconds)
        if not self._has_trained:
            self._has_trained = True
            self._pool.poll()  # lazy modules have their parameters only now
            if (obstacle := self._passes.find_obstacle()) is not None:
                self._pool.stop(obstacle)

    def _now(self) -> float:
        """Read a clock that stands still during checks, which say nothing of anybody's speed."""
        return time.monotonic() - self._report.overhead_s

    # Planning

    def _list_free(self) -> list[Connection]:
        return [each for each in self._pool.workers if each.is_idle and each not in self._jobs]

    def _estimate_transfers(self, workers: Sequence[Connection]) -> dict[Connection, float]:
        values = self._passes.find_layout().values if workers else 0
        bits = self._pool.options.bits or 4
        return {worker: worker.estimate_transfer_s(values, bits) for worker in workers}

    def _plan_training(self, batches: Sequence[Any]) -> tuple[Units, Plan[Connection]]:
        units = Units(batches)
        if not self._training.is_ready:
            return units, Plan(units.works, slice(None))
        transfers_s = self._estimate_transfers(self._list_free())
        plan = self._training.plan(units.works, transfers_s)
        self._has_several_batches |= len(units) > 1
        if self._checker.can_split is False:
            return units, plan
        with self._pool.supervised():
            rows = Units(batches, [self._passes.split(batch) for batch in batches])
            self._has_several_rows |= len(rows) > 1
            finer = self._training.plan(rows.works, transfers_s)
            if finer.due_s < _SPLIT_GAIN * plan.due_s and self._checker.test_splitting(batches[0]):
                return rows, finer
        return units, plan if self._pool.stop_reason is None else Plan(units.works, slice(None))

    def _can_divide_steps(self) -> bool:
        can_split_rows = self._has_several_rows and self._checker.can_split is not False
        return self._has_several_batches or can_split_rows

    def _make_task(self, parts: list[Part], prompts: dict[str, Tensor] | None = None) -> Task:
        # Equally seeded scripts would otherwise draw equal dropout masks and rollouts.
        seed = secrets.randbits(63)
        bits = self._pool.options.bits or 8
        return Task(seed, self._passes.get_loss_scale(), bits, parts, prompts=prompts)

    def _add_checks(self, tasks: dict[Connection, Task], batches: Sequence[Any]) -> Check | None:
        """Add a check to the tasks if one is due. A worker may need one only for its rollouts."""
        has_rollouts = self._passes.has_rollouts and self._training.is_calibrated
        samplers = self._training.list_usable(self._list_free()) if has_rollouts else []
        workers = {*tasks, *samplers}
        if not any(self._checker.is_due(worker, self._step) for worker in workers):
            return None
        check = self._checker.choose(self._step, secrets.choice(batches))
        for worker in workers:
            tasks[worker] = replace(tasks.get(worker) or self._make_task([]), check=check.part)
        return check

    # Exchanging

    def _send(
        self,
        planner: Planner[Connection],
        plan: Plan[Connection],
        tasks: dict[Connection, Task],
        check: Check | None,
    ) -> Plan[Connection]:
        """Hand the tasks to the workers' threads. Returns the plan, or one without workers."""
        if not tasks:
            return plan
        single_s = planner.estimate_single_s(sum(plan.works))
        with self._pool.supervised():
            self._passes.mirror.poll()
            layout = self._passes.find_layout()
            for worker, task in tasks.items():
                # The workers share the host's bandwidth.
                transfer_s = len(tasks) * worker.estimate_transfer_s(layout.values, 8)
                if self._pool.options.bits is None and transfer_s > _8_BIT_SHARE * single_s:
                    tasks[worker] = replace(task, bits=4)
            try:
                frames = {worker: encode(task) for worker, task in tasks.items()}
            except Unsendable as error:
                self._pool.warn_once(
                    "unsendable", f"this machine trains a batch by itself: {error}"
                )
                for worker in tasks:
                    planner.on_failure(worker)
                return Plan(plan.works, slice(None))
            spare = None if self._jobs else self._snapshot  # a late job may still read it
            snapshot = self._pool.take_snapshot(self._step, layout, spare)
            self._snapshot = snapshot
            for worker, frame in frames.items():
                reply = worker.submit(
                    worker.exchange, snapshot, _without_data(tasks[worker]), frame
                )
                work = plan.count(plan.shares.get(worker, slice(0)))
                self._jobs[worker] = _Job(reply, planner, work, check)
            if check is not None:  # it may need a second weight delta
                delta_s = max(self._estimate_transfers(list(tasks)).values()) / 2
                self._checker.measure(check, min(plan.due_s, single_s), delta_s)
        return plan if self._pool.stop_reason is None else Plan(plan.works, slice(None))

    def _collect(self, plan: Plan[Connection]) -> dict[Connection, Reply]:
        """Return the replies that arrive in time and can be used."""
        wait([self._jobs[worker].reply for worker in plan.shares], plan.patience_s)
        replies = self.settle()
        # A mismatch of one worker can dismiss all of them.
        usable = [each for each in plan.shares if each in replies and each in self._pool.workers]
        for worker in usable:
            self._checker.on_used(worker, self._step)
        return {worker: replies[worker] for worker in usable}

    def settle(self) -> dict[Connection, Reply]:
        """Learn from the jobs that have ended, even late, and return the trustworthy replies."""
        replies = {}
        for worker in [each for each, job in self._jobs.items() if job.reply.done()]:
            job = self._jobs.pop(worker)
            reply = job.reply.result()
            if isinstance(reply, Failed):
                self._pool.warn_once(
                    (worker.name, "failed"),
                    f"{worker.name} has failed with {reply.reason:.300}; this machine recomputes "
                    "its micro-batches, and retries the worker later",
                )
            if isinstance(reply, Reply) and self._examine(worker, job, reply):
                replies[worker] = reply
            else:
                job.planner.on_failure(worker)
        return replies

    def _examine(self, worker: Connection, job: _Job, reply: Reply) -> bool:
        answer = reply.answer
        if job.work:
            job.planner.on_answer(worker, reply.transfer_s, answer.compute_s, job.work)
        self._checker.require_mirrored(set(answer.missing))
        if job.check is not None and answer.sketch is not None and worker in self._pool.workers:
            self._checker.judge(worker, job.check, answer.sketch, self._step)
        return self._checker.is_trusted(worker)

    def _recompute(self, parts: list[Part], *, accumulates: bool) -> list[Outcome]:
        """Without accumulation, a script never holds its activations beside a whole gradient."""
        has_room = accumulates or self._passes.device.type == "cpu"
        with nullcontext() if has_room else self._passes.find_layout().offloaded_gradients():
            return self._passes.compute_share(parts, ends_step=False)

    def _add_gradient(self, worker: Connection, reply: Reply) -> None:
        if worker.name not in self._report.work:
            say(f"{worker.name} computes its first gradients in step {self._step}")
        scale = self._passes.get_loss_scale()
        unused = set(reply.answer.unused)
        for bucket, blocks in zip(reply.layout.buckets, reply.gradient, strict=True):
            bucket.add_gradient(blocks.expand(), scale, unused)

    # Saying why workers are idle

    def _learn(
        self,
        planner: Planner[Connection],
        plan: Plan[Connection],
        own_s: float,
        step_s: float,
        check: Check | None,
    ) -> None:
        was_ready = planner.is_ready
        self._report.on_saved(planner.on_step(plan, own_s, step_s, check.seconds if check else 0))
        if not was_ready:
            return
        what = "gradients" if planner is self._training else "rollouts"
        single = show_duration(planner.estimate_single_s(sum(plan.works)))
        if planner.is_in_debt:
            self._pool.warn_once(
                (what, "debt"),
                f"the workers are paused, and will be retried later: a step's {what} took "
                f"{show_duration(step_s)} with them, and take {single} without; either they "
                "respond too late, or a smaller batch does not make this machine faster",
            )
        for worker, speed in planner.list_retries(plan, self._list_free()).items():
            transfer_s = speed.transfer_s if speed else self._estimate_transfers([worker])[worker]
            size = show_bytes(
                self._passes.find_layout().values * (self._pool.options.bits or 4) / 8
            )
            cause = f"exchanging {size} with it takes {show_duration(transfer_s)}"
            if speed is not None:
                cause += (
                    f", and it would compute for {show_duration(speed.unit_s * sum(plan.works))}"
                )
            cause = f"this machine needs {single} for a step's {what}, {cause}"
            if planner is self._training and not self._can_divide_steps():
                cause = (
                    "a step is a single batch that cannot be split by rows, which needs "
                    f"{self._passes.split_condition}"
                )
            self._pool.warn_once(
                (what, worker.name),
                f"{worker.name} computes no {what} for now, since that would not save time: "
                f"{cause}; {self._passes.advice}",
            )
            worker.submit(worker.measure_bandwidth)


def _without_data(task: Task) -> Task:
    """Keep what validates the answer. A hung worker must not hold a batch in GPU memory."""
    return replace(
        task,
        parts=[Part(None) for _ in task.parts],
        check=None if task.check is None else Part(None),
        prompts=map_tensors(lambda ids: torch.empty(ids.shape, device="meta"), task.prompts),
    )
