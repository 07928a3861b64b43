"""When rounds begin and end, with which workers, and what the host does if one fails."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any

from psyche_p2p.launch.script.host.connection import Connection
from psyche_p2p.launch.script.host.pool import Pool
from psyche_p2p.launch.script.host.report import HOST
from psyche_p2p.launch.script.local_sgd.log import Entry
from psyche_p2p.launch.script.local_sgd.planner import MIN_ROUNDS, RoundPlanner, describe_cost
from psyche_p2p.launch.script.local_sgd.roster import Roster
from psyche_p2p.launch.script.local_sgd.rule import ROUND_BITS, SYNC_BITS
from psyche_p2p.launch.script.local_sgd.steps import take_step
from psyche_p2p.launch.script.local_sgd.team import Round, Team, WorkerLost
from psyche_p2p.launch.script.rows import map_tensors
from psyche_p2p.launch.script.session import say
from psyche_p2p.launch.script.trainer_passes import TrainerPasses

_MIN_PATIENCE_S = 2.0
"""However short the rounds are, a lost packet or a garbage collection is no failure."""
_UNKNOWN_SLOWNESS = 8
"""The host is so many times as patient with a worker whose speed it has not measured yet."""
_TIMED_STEPS = 32
_JUDGED_ROUNDS = 6
_LONG_WAIT = 0.1


class Rounds:
    """Decides who takes each of the script's steps."""

    def __init__(self, pool: Pool, passes: TrainerPasses) -> None:
        self.team: Team | None = None
        self.roster = Roster(pool, passes)
        self._pool = pool
        self._passes = passes
        self._planner = RoundPlanner(0, 1)
        self._own_s = deque[float](maxlen=_TIMED_STEPS)
        self._passing_s = deque[float]([0.0], maxlen=_TIMED_STEPS)
        """The time in which the host's loop passes through a worker's step."""
        self._longest = deque[tuple[int, float, float]](maxlen=_JUDGED_ROUNDS)
        """The steps, busy time and idle time of the last rounds that could not grow."""
        self._told_costs = {describe_cost(1)}

    def begin_step(self, batch: Any, until_sync: int) -> Entry | None:
        """Assign a step. Returns None if the host takes it as it would without `launch`."""
        with self._recovering():
            if self.team is not None:
                self.team.require_workers()
        if self.team is None or self.team.current is None:
            self._choose_team(batch, until_sync)
            if self.team is None:
                return None
            self.team.current = self._plan(self.team, until_sync)
        return self.team.begin_step()

    def end_step(self, entry: Entry | None, seconds: float, *, is_sync: bool) -> None:
        """Count a step's time, and end the round after its last step."""
        if entry is not None and entry.machine:
            self._passing_s.append(seconds)
            self._pool.report.on_saved(fmean(self._own_s) - seconds)
        else:
            self._own_s.append(max(1e-6, seconds))
        team = self.team
        ended = team.current if team else None
        if team is None or ended is None or len(ended.entries) < sum(ended.shares):
            return
        with self._recovering():
            team.require_workers()
            is_measured = bool(team.steps_s)  # the first rounds also wait for the weights
            began_s = time.monotonic()
            team.wait_for_merge()
            merged_s = time.monotonic()
            team.end_round()
            busy_s = ended.shares[0] * fmean(self._own_s)
            busy_s += sum(ended.shares[1:]) * fmean(self._passing_s)
            if is_measured:
                copied_s = time.monotonic() - merged_s
                self._planner.on_round((merged_s - began_s) / busy_s, copied_s / busy_s)
            if is_sync:
                team.synchronize()
            if is_measured:
                self._judge(team, sum(ended.shares), busy_s, time.monotonic() - began_s)

    def synchronize(self) -> None:
        """Give the model the result of all steps so far."""
        with self._recovering():
            if self.team is not None:
                self.team.require_workers()
                self.team.synchronize()

    def close(self) -> None:
        if self.team is not None:
            self.team.close()
            self.team = None

    @contextmanager
    def _recovering(self) -> Iterator[None]:
        """After a failure, train the batches of the workers' unmerged steps on the host."""
        try:
            yield
        except WorkerLost:
            team = self.team
            assert team is not None
            self.team = None
            lost = team.abandon()
            for worker in team.workers:
                if not isinstance(worker.error, ConnectionAbortedError | None):
                    self.roster.pause(worker, len(lost))
            self._pool.refresh()
            if lost:
                say(f"this machine trains the batches of {len(lost)} unmerged steps itself")
            load = partial(map_tensors, lambda each: each.to(self._passes.device))
            for entry in lost:
                entry.result = take_step(self._passes, replace(entry.step, machines=1.0), load)
                self._pool.report.work[HOST] += 1

    def _choose_team(self, batch: Any, until_sync: int) -> None:
        training = self.team.workers if self.team else []
        chosen = self.roster.choose(batch, training)
        if until_sync <= len(chosen) or not self._own_s:  # each machine needs a step
            chosen = []
        if set(chosen) == set(training):
            return
        self.synchronize()
        self.close()
        if chosen := [each for each in chosen if each in self._pool.workers]:
            state = self._passes.trainer.state
            names = ", ".join(worker.name for worker in chosen)
            say(f"Local SGD with {names} begins in step {state.global_step + 1}")
            length = self._estimate_exchange_s(chosen, ROUND_BITS) / fmean(self._own_s)
            self._planner = RoundPlanner(state.max_steps, length)
            self._longest.clear()
            with self._pool.supervised():
                self._passes.mirror.poll()
                self.team = Team(self._pool, self._passes, chosen)
                self.team.start()

    def _estimate_exchange_s(self, workers: list[Connection], bits: int) -> float:
        # Each worker gets every other machine's update, and all share the host's bandwidth.
        values = len(workers) * self._passes.find_layout().values
        bits = self._pool.options.bits or bits
        return sum(worker.estimate_transfer_s(values, bits) for worker in workers)

    def _plan(self, team: Team, until_sync: int) -> Round:
        own_s = fmean(self._own_s)
        theirs_s = [team.steps_s.get(worker, own_s) for worker in team.workers]
        # The host also loads the workers' batches, and runs the callbacks of their steps.
        passing = fmean(self._passing_s) * sum(1 / seconds for seconds in theirs_s)
        steps_s = [own_s / max(0.1, 1 - passing), *theirs_s]
        shares = self._planner.plan(steps_s, until_sync)
        if (cost := describe_cost(max(shares))) not in self._told_costs:
            self._told_costs.add(cost)
            say(f"a machine now takes {max(shares)} steps between two exchanges; {cost}")
        bits = SYNC_BITS if sum(shares) == until_sync else ROUND_BITS
        round_s = max(share * seconds for share, seconds in zip(shares, steps_s, strict=True))
        # The host trains its share of the next round during the first half of this time.
        exchange_s = team.quantizing_s + self._estimate_exchange_s(team.workers, bits)
        patience_s = max(_MIN_PATIENCE_S, 2 * round_s, 2 * exchange_s)
        if not team.steps_s:
            patience_s *= _UNKNOWN_SLOWNESS
        # A worker that was given up on may only have steps of very uneven length.
        patience_s *= math.sqrt(1 + max(self.roster.failures[each.name] for each in team.workers))
        return Round(shares, self._pool.options.bits or bits, patience_s)

    def _judge(self, team: Team, steps: int, busy_s: float, idle_s: float) -> None:
        """Warn if even the longest rounds wait, and pause the workers if they lose time."""
        self._longest.append((steps, busy_s, idle_s))
        if not self._planner.is_longest:
            self._longest.clear()
        if len(self._longest) < _JUDGED_ROUNDS:
            return
        all_steps, busy_s, idle_s = map(sum, zip(*self._longest, strict=True))
        idle = idle_s / (busy_s + idle_s)
        cause = (
            f"this machine waits for {idle:.0%} of its time, and rounds cannot grow beyond "
            f"{steps} steps, because training needs at least {MIN_ROUNDS} rounds, and each "
            "evaluation or checkpoint ends a round; use a faster connection or worker, or train "
            "fewer parameters"
        )
        if busy_s + idle_s > all_steps * fmean(self._own_s):
            self._pool.warn_once(
                "debt", f"the workers slow training down, and are paused for now: {cause}"
            )
            for worker in team.workers:
                self.roster.pause(worker, _JUDGED_ROUNDS * all_steps)
        elif idle > _LONG_WAIT:
            self._pool.warn_once("waits", cause)
