"""The rounds of the host and a fixed set of workers.

    script's thread:  send the workers' steps of round r + 1 | take its own | wait for r, copy x
    other threads:    quantize r                             | exchange and merge r

The workers' steps come first, so that no worker waits for a batch behind an update. The host keeps
those batches until their round is merged. So at most two rounds are open, and can be made up for.
"""

from __future__ import annotations

import secrets
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from statistics import fmean

from psyche_p2p.common.errors import LossDiverged
from psyche_p2p.launch.script.exchange.frames import require
from psyche_p2p.launch.script.exchange.messages import Failed
from psyche_p2p.launch.script.exchange.quantize import Compressed, compress
from psyche_p2p.launch.script.host.connection import Connection
from psyche_p2p.launch.script.host.pool import Pool
from psyche_p2p.launch.script.local_sgd.log import Entry
from psyche_p2p.launch.script.local_sgd.messages import Adopt, EndRound, Result, Results, Start
from psyche_p2p.launch.script.local_sgd.rule import Guard, Update, Weights, count_machines
from psyche_p2p.launch.script.local_sgd.steps import describe_step
from psyche_p2p.launch.script.trainer_passes import TrainerPasses

_POLL_S = 0.05
_MAX_STEP_VALUES = 1 << 18
"""Changed tensors beyond this size, such as a moving average, are sent only once in a round."""


class WorkerLost(Exception):
    """A round cannot be merged."""


@dataclass(frozen=True, slots=True)
class _Contribution:
    update: Update
    frames: list[Compressed]
    results: Results


@dataclass(slots=True)
class Round:
    """Some consecutive steps. All lists of machines begin with the host."""

    shares: list[int]
    bits: int
    patience_s: float
    """For how long a worker may be silent."""
    entries: list[Entry] = field(default_factory=list)
    is_sent: bool = False
    contributions: list[Future[_Contribution | None]] = field(default_factory=list)
    merging: Future[bool] | None = None

    def list_entries(self, machine: int) -> list[Entry]:
        return [entry for entry in self.entries if entry.machine == machine]


class Team:
    """The host's side of the rule. After a WorkerLost, only `abandon` may be called."""

    def __init__(self, pool: Pool, passes: TrainerPasses, workers: list[Connection]) -> None:
        self.workers = workers
        self.steps_s: dict[Connection, float] = {}
        """The measured time of each worker's step."""
        self.quantizing_s = 0.0
        self.current: Round | None = None
        self.previous: Round | None = None
        self._pool = pool
        self._passes = passes
        self._layout = passes.find_layout()
        self._snapshot = pool.take_snapshot(passes.trainer.state.global_step, self._layout)
        self._weights = Weights(self._layout, self._snapshot.weights)
        self._guards = [Guard(self._layout.values)]
        self._guards += [Guard(self._layout.values, self._guards[0]) for _ in workers]
        self._background = ThreadPoolExecutor(1, "exchange")
        self._quantized_at_s = 0.0

    def start(self) -> None:
        for worker in self.workers:
            worker.submit(worker.send_state, self._snapshot)
            worker.submit(worker.send_weights, self._snapshot, max(8, self._pool.options.bits or 8))
            # Equally seeded scripts would otherwise draw equal dropout masks and rollouts.
            worker.submit(worker.channel.send, Start(secrets.randbits(63), self._snapshot.step))

    def require_workers(self) -> None:
        if any(each.error is not None or each not in self._pool.workers for each in self.workers):
            raise WorkerLost

    # Steps

    def begin_step(self) -> Entry:
        """Assign the step that the trainer's loop is at."""
        assert self.current is not None
        shares = self.current.shares
        step = describe_step(self._passes.trainer, count_machines(shares))
        for machine in range(1, len(shares)):
            if len(self.current.entries) < sum(shares[1 : machine + 1]):
                return Entry(step, machine)
        self._finish_sending(self.current)
        return Entry(step, machine=0, result=Result([]))

    def add_step(self, entry: Entry) -> None:
        """Count a step whose last micro-batch has come, and send it if it is a worker's."""
        assert self.current is not None
        if entry.machine:
            with self._pool.supervised():
                self._send_step(entry, is_first=not self.current.entries)
        self.current.entries.append(entry)

    def _send_step(self, entry: Entry, *, is_first: bool) -> None:
        mirror = self._passes.mirror
        mirror.poll()
        tensors = self._snapshot.tensors
        if is_first or sum(each.values.numel() for each in tensors.values()) <= _MAX_STEP_VALUES:
            tensors = self._pool.copy_changed(self._layout)
        self._snapshot = replace(self._snapshot, numbers=dict(mirror.numbers), tensors=tensors)
        worker = self.workers[entry.machine - 1]
        worker.submit(worker.send_state, self._snapshot)
        worker.submit(worker.channel.send, entry.step)

    def _finish_sending(self, current: Round) -> None:
        if current.is_sent:
            return
        current.is_sent = True
        self._begin_exchange()
        for machine, worker in enumerate(self.workers, 1):
            shares = list(current.shares)
            shares.insert(0, shares.pop(machine))
            worker.submit(worker.channel.send, EndRound(current.bits, shares))

    # A round's end

    def end_round(self) -> None:
        """End the current round. If it is cut short, its steps keep their planned weight."""
        if (ended := self.current) is not None:
            self._finish_sending(ended)
            self.wait_for_merge()
            self._weights.end_round()
            ended.contributions.append(self._background.submit(self._quantize, ended))
            self.previous = ended
            self.current = None

    def synchronize(self) -> None:
        """Merge all steps so far, and give every machine the merged weights."""
        self.end_round()
        if self.previous is not None:
            self._begin_exchange()
            self.wait_for_merge()
            for worker in self.workers:
                worker.submit(worker.channel.send, Adopt())
            self._weights.adopt()

    def _begin_exchange(self) -> None:
        if (ended := self.previous) is not None:
            for machine, worker in enumerate(self.workers, 1):
                ended.contributions.append(worker.submit(self._swap, ended, machine))
            for machine, worker in enumerate(self.workers, 1):
                worker.submit(self._forward, ended, machine)
            ended.merging = self._background.submit(self._merge, ended)

    def wait_for_merge(self) -> None:
        """Wait for the previous round, for as long as its workers show progress."""
        if (ended := self.previous) is None or ended.merging is None:
            return
        own, *theirs = ended.contributions
        if own.exception() is not None:
            raise WorkerLost
        while not wait([ended.merging], _POLL_S).done:
            for worker, reply in zip(self.workers, theirs, strict=True):
                silent_s = time.monotonic() - max(worker.channel.active_s, self._quantized_at_s)
                if silent_s > ended.patience_s and not reply.done():
                    worker.abort(RuntimeError(f"no answer for {silent_s:.1f} s"))
            self.require_workers()
        if not ended.merging.result():
            raise WorkerLost
        self._take_results(ended)

    def _take_results(self, merged: Round) -> None:
        self.previous = None
        for machine, worker in enumerate(self.workers, 1):
            contribution = merged.contributions[machine].result()
            assert contribution is not None
            results = contribution.results
            for entry, result in zip(merged.list_entries(machine), results.steps, strict=True):
                entry.result = result
                self._pool.report.work[worker.name] += 1
            if results.steps:
                step_s = max(1e-6, results.busy_s / len(results.steps))
                self.steps_s[worker] = fmean((step_s, self.steps_s.get(worker, step_s)))
            if (path := self._passes.mirror.find_unmirrored(set(results.missing))) is not None:
                self._pool.on_divergence(
                    f"the script has changed {path}, which cannot be synchronized with the "
                    f"workers; the last merged round of {len(merged.entries)} steps may be "
                    "affected"
                )

    def close(self) -> None:
        """Stop the threads. Workers that are within a round are disconnected, and join again."""
        if self.current is not None or self.previous is not None:
            for worker in self.workers:
                worker.abort(ConnectionAbortedError())
        self._background.shutdown()

    def abandon(self) -> list[Entry]:
        """Close, keep only the host's part of the open rounds, and return the workers' steps."""
        self.close()
        if (ended := self.previous) is not None:
            try:
                ended.contributions[0].result()
            except FloatingPointError as error:
                self._weights.adopt()
                raise LossDiverged(
                    f"Local SGD has diverged on this machine: {error}",
                    "lower the learning rate, or launch without --local-sgd",
                ) from error
            # Moving the weights would blur an edit for which the workers were stopped.
            if ended.merging and ended.merging.result() and self._pool.stop_reason is None:
                self._take_results(ended)
        rounds = [each for each in (self.previous, self.current) if each is not None]
        if rounds and self._pool.stop_reason is None:
            self._weights.unscale(fmean(count_machines(each.shares) for each in rounds))
        return [entry for each in rounds for entry in each.entries if entry.machine]

    # The remaining methods run in other threads.

    def _require_plausible(self, ended: Round, machine: int, update: Update) -> None:
        steps = [entry.step for entry in ended.list_entries(machine)]
        lr_sum = sum(step.machines * max(group["lr"] for group in step.groups) for step in steps)
        self._guards[machine].require_plausible(update, lr_sum)

    def _quantize(self, ended: Round) -> _Contribution | None:
        began_s = time.monotonic()
        update = self._weights.quantize(ended.bits)
        self._require_plausible(ended, 0, update)
        frames = list(map(compress, update))
        self._quantized_at_s = time.monotonic()
        self.quantizing_s = self._quantized_at_s - began_s
        return _Contribution(update, frames, Results([], [], 0.0))

    def _send_update(self, source: Future[_Contribution | None], machine: int) -> None:
        if source.exception() is not None or (contribution := source.result()) is None:
            raise ConnectionAbortedError
        for frame in contribution.frames:
            self.workers[machine - 1].channel.send(frame)

    def _swap(self, ended: Round, machine: int) -> _Contribution:
        self._send_update(ended.contributions[0], machine)
        channel = self.workers[machine - 1].channel
        results = channel.receive_any(Results, Failed)
        if isinstance(results, Failed):
            raise RuntimeError(f"{results.reason:.300}")
        expected = [len(entry.step.batches) for entry in ended.list_entries(machine)]
        require([len(each.outcomes) for each in results.steps] == expected, "wrong losses")
        frames = []
        update = []
        for bucket in self._layout.buckets:
            frames.append(channel.receive(Compressed))
            update.append(frames[-1].decompress(bucket.blocks))
        self._require_plausible(ended, machine, update)
        return _Contribution(update, frames, results)

    def _forward(self, ended: Round, machine: int) -> None:
        for other, source in enumerate(ended.contributions):
            if other not in (0, machine):
                self._send_update(source, machine)

    def _merge(self, ended: Round) -> bool:
        arrived = [each.result() for each in ended.contributions]
        if all(arrived):
            self._weights.merge([each.update for each in arrived if each], ended.shares)
        return all(arrived)
