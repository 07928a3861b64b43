"""Which workers train: the fastest of those that have passed the gradient check."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from psyche_p2p.launch.script.exchange.frames import Unsendable, encode
from psyche_p2p.launch.script.exchange.messages import Answer, Failed, Part, Task
from psyche_p2p.launch.script.host.checker import Check, Checker
from psyche_p2p.launch.script.host.connection import Connection, Snapshot
from psyche_p2p.launch.script.host.pool import Pool
from psyche_p2p.launch.script.rows import measure_work
from psyche_p2p.launch.script.trainer_passes import TrainerPasses

USUAL_MACHINES = 2
"""So many train unless the host asks for more, since the learning rate grows with their number."""
_REPLACING_SPEED = 1.25
"""How much faster a worker must be to replace one whose optimizer is warm."""


def _run_check(worker: Connection, snapshot: Snapshot, task: Task, frame: bytes) -> Answer | Failed:
    reply = worker.exchange(snapshot, task, frame)
    if isinstance(reply, Failed):
        return reply
    worker.channel.send(frame)  # again for its time, since a GPU's first pass is slow
    worker.wait_for_answer()
    again = worker.channel.receive_any(Answer, Failed)
    return again if isinstance(again, Failed) else replace(reply.answer, check_s=again.check_s)


class Roster:
    """Checks each worker once. Later, its weights are its own, so its gradients would differ."""

    def __init__(self, pool: Pool, passes: TrainerPasses) -> None:
        self.checker = Checker(pool, passes)
        self.failures = Counter[str]()
        """By a worker's name, which outlives a connection."""
        self._pool = pool
        self._passes = passes
        self._checks: dict[Connection, tuple[Check, float, Future[Answer | Failed | None]]] = {}
        self._unit_s: dict[Connection, float] = {}
        """The time per unit of work, of the workers that have passed their check."""
        self._paused_until: dict[str, int] = {}

    @property
    def _step(self) -> int:
        return int(self._passes.trainer.state.global_step) + 1

    def pause(self, worker: Connection, steps: int = 1) -> None:
        """Leave a worker out for some steps, and for twice as many after each earlier pause."""
        self._paused_until[worker.name] = self._step + steps * 2 ** self.failures[worker.name]
        self.failures[worker.name] += 1

    def choose(self, batch: Any, training: Collection[Connection]) -> list[Connection]:
        """Return the workers for the next round, and begin to check new ones on a micro-batch."""
        for worker in [each for each, (*_, reply) in self._checks.items() if reply.done()]:
            self._judge(worker)
        present = [
            each
            for each in self._pool.workers
            if each.error is None and self._step >= self._paused_until.get(each.name, 0)
        ]
        if new := [each for each in present if not (each in self._unit_s or each in self._checks)]:
            with self._pool.supervised():
                self._begin_check(new, batch)
        ready = [each for each in present if each in self._unit_s and each in self._pool.workers]
        ready.sort(key=lambda w: self._unit_s[w] / (_REPLACING_SPEED if w in training else 1))
        machines = max(USUAL_MACHINES, self._pool.options.machines)
        for worker in ready[machines - 1 :]:
            self._pool.warn_once(
                (worker.name, "standby"),
                f"{worker.name} stands by, since Local SGD trains on {machines} machines unless "
                "--machines asks for more",
            )
        return ready[: machines - 1]

    def _begin_check(self, workers: list[Connection], batch: Any) -> None:
        passes = self._passes
        if passes.has_rollouts:  # sampling is random, so take the last step's rollouts
            batch = [passes.trainer._buffered_inputs[0], *batch[1:]]
        try:
            check = self.checker.choose(self._step, batch)
            task = Task(0, passes.get_loss_scale(), self._pool.options.bits or 4, [], Part(None))
            frame = encode(replace(task, check=check.part))
            passes.mirror.poll()
            snapshot = self._pool.take_snapshot(self._step, passes.find_layout())
            for worker in workers:
                reply = worker.submit(_run_check, worker, snapshot, task, frame)
                self._checks[worker] = (check, measure_work(check.part.inputs), reply)
            self.checker.measure(check, step_s=math.inf, transfer_s=0.0)  # there is no next one
            check.part = Part(None)  # a hung worker must not hold a batch in GPU memory
        except Unsendable as error:
            self._pool.warn_once("unsendable", f"this machine trains a batch by itself: {error}")
            for worker in workers:
                self.pause(worker)

    def _judge(self, worker: Connection) -> None:
        check, work, reply = self._checks.pop(worker)
        answer = reply.result()
        if isinstance(answer, Failed):
            line = f"{worker.name} has failed with {answer.reason:.300}, and will be retried later"
            self._pool.warn_once((worker.name, "failed"), line)
        elif answer is not None and answer.sketch is not None and worker in self._pool.workers:
            self.checker.require_mirrored(set(answer.missing))
            self.checker.judge(worker, check, answer.sketch, self._step)
            if self.checker.is_trusted(worker):
                self._unit_s[worker] = answer.check_s / work
                return
        self.pause(worker)
