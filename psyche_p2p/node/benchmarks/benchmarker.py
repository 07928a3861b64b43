"""This peer's part in a run's benchmarks. A process of the lowest priority does the scoring."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from psyche_p2p import events
from psyche_p2p.config import run_id
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator import State
from psyche_p2p.errors import ResourceError
from psyche_p2p.ids import PeerId, RoundIndex
from psyche_p2p.log import activity, get_logger
from psyche_p2p.member.inputs import Input, MessageReceived
from psyche_p2p.member.member import Member
from psyche_p2p.net.libp2p.launch import with_parent_death_signal
from psyche_p2p.node.benchmarks.scoreboard import Assessment, Scoreboard
from psyche_p2p.node.reporting import write_model_card
from psyche_p2p.node.services import RunServices
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.wire import Kind
from psyche_p2p.wire.messages import Scores

WORKER = (sys.executable, "-m", "psyche_p2p.runs.benchmarks")
TICK_S = 1.0
_RESEND_TICKS, _DRAIN_TICKS = 30, 600
_PRIVATE = {"HF_HUB_DISABLE_IMPLICIT_TOKEN": "1", "HF_UPDATE_DOWNLOAD_COUNTS": "0"}
_log = get_logger(__name__)


class Benchmarker:
    """Scores this peer's shares of published checkpoints, and reports the run's scores."""

    def __init__(
        self, services: RunServices, member: Member, emit: Callable[[events.Event], None]
    ) -> None:
        self._services, self._member, self._emit = services, member, emit
        self._me, self._run = services.local.peer_id, services.run
        self._tasks = self._run.config.benchmarks.tasks
        self._board = Scoreboard(self._me, self._run.config.benchmarks)
        self._checkpoints: dict[int, Path] = {}
        """The published checkpoints, by round."""
        self._own: dict[str, Scores] = {}
        """This peer's newest message for each task; its position is under the empty name."""
        self._unsent: set[str] = set()
        self._has_news = False
        self._named: set[tuple[int, PeerId]] = set()
        self._failure = ""

    def start(self, tree: TaskTree) -> None:
        """Start scoring and reporting, if the run names tasks."""
        if not self._tasks:
            return
        if not (self._run.model.footprint.tasks or self._run.options.is_witness):
            needs = "psyche-p2p[eval], a --benchmark-device, and no --max-memory"
            _log.info("this peer leaves the run's benchmarks to others", needs=needs)
        self.on_state(self._member.state)
        tree.start("benchmarks", self._score())
        tree.start("scores", self._report())

    def on_state(self, state: State) -> None:
        """Follow the log."""
        if self._tasks:
            self._board.on_state(state)

    def on_input(self, received: Input) -> None:
        """Take another peer's scores from among the member's inputs."""
        sent = received.envelope if isinstance(received, MessageReceived) else None
        if sent and sent.kind is Kind.SCORES and sent.is_of(self._member.state.genesis):
            self._board.on_scores(sent.sender, sent.message)
            self._has_news = True

    def on_checkpoint(self, written: events.CheckpointWritten) -> None:
        """Offer a published checkpoint for scoring."""
        if self._tasks:
            self._checkpoints[written.param_round] = Path(written.folder)

    async def _report(self) -> None:
        """Gossip this peer's results and emit the run's scores, until cancelled."""
        identity, genesis = self._services.local.identity, self._member.state.genesis
        signer, tick = IdentitySigner(identity, run_id(self._run.config), genesis), 0
        while True:
            tick, is_done = tick + 1, self._position > max(self._checkpoints, default=0)
            for task, scores in reversed(self._own.items()):  # results before the position
                if task in self._unsent or not (tick % _RESEND_TICKS or is_done):
                    self._services.outbox.send(signer.seal(scores))
            if self._has_news or not tick % _RESEND_TICKS:
                for subject in self._board.list_subjects():
                    self._assess(*subject)
            self._unsent, self._has_news = set(), False
            await asyncio.sleep(TICK_S)

    async def _score(self) -> None:
        """Score one checkpoint after another, until cancelled. Those in between are skipped."""
        while True:
            await asyncio.sleep(TICK_S)
            self._checkpoints = {r: path for r, path in self._checkpoints.items() if path.exists()}
            waiting = {r for r in self._checkpoints if r >= self._position}
            if not waiting:
                continue
            param_round = max(waiting.intersection(self._board.positions.values()) or waiting)
            scorers = [scorer.peer for scorer in self._board.list_scorers(param_round)]
            if self._run.model.footprint.tasks and self._me in scorers:
                self._publish(Scores(RoundIndex(param_round)))
                try:
                    await self._score_checkpoint(RoundIndex(param_round))
                except (ResourceError, OSError) as error:
                    if str(error) != self._failure:
                        _log.warning("this peer scores no benchmarks", cause=str(error))
                    self._failure = str(error)
            self._publish(Scores(RoundIndex(param_round + 1)))

    async def drain(self) -> None:
        """Wait a limited time until this tier's scorers are done with the last checkpoint."""
        last, tier = max(self._checkpoints, default=None), self._run.options.tier
        if last is None:
            return
        with activity("scoring the benchmarks (Ctrl-C skips this)"):
            for _ in range(_DRAIN_TICKS):
                peers = [s.peer for s in self._board.list_scorers(last) if s.tier == tier]
                is_over = all(self._board.positions[peer] > last for peer in peers)
                is_done = self._position > last and (is_over or self._is_scored(last))
                await asyncio.sleep(2 * TICK_S if is_done else TICK_S)  # for the last messages
                if is_done:
                    return

    @property
    def _position(self) -> int:
        return self._own[""].param_round if self._own else 0

    def _is_scored(self, param_round: int) -> bool:
        known, tier = self._services.served.history.scores, self._run.options.tier
        found = {s.task for s in known.values() if (s.param_round, s.tier) == (param_round, tier)}
        return found.issuperset(self._tasks)

    def _publish(self, scores: Scores) -> None:
        self._board.on_scores(self._me, scores)
        self._own[scores.task] = scores
        self._unsent.add(scores.task)

    def _assess(self, param_round: int, tier: int, task: str) -> Assessment:
        """Assess a task, and report a new score or cheater."""
        now_s = self._services.local.clock.monotonic_s()
        found = self._board.assess(param_round, tier, task, now_s)
        for cheater in found.cheaters:
            if (param_round, cheater) not in self._named:
                self._named.add((param_round, cheater))
                reason = f"its {task} results after {param_round} rounds contradict two peers"
                self._emit(events.PeerFaulted(cheater, reason))
        history = self._services.served.history
        known = history.scores.get((tier, task))
        is_current = known is None or known.param_round <= param_round
        if found.score is not None and found.score != known and is_current:
            self._emit(found.score)
            if (folder := self._checkpoints.get(param_round)) is not None and folder.exists():
                config, rounds = self._run.config, RoundIndex(param_round)
                write_model_card(folder, config, self._member.history, rounds, history)
        return found

    async def _score_checkpoint(self, param_round: RoundIndex) -> None:
        published, options = self._checkpoints[param_round], self._run.options
        folder, trainer = published.with_name(".benchmark"), self._run.model.trainer
        ready = None if trainer is None else trainer.ready
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(published, folder, copy_function=os.link)  # checkpoints are pruned
        job = {"folder": str(folder), "base": ready.base if ready else ""}
        job |= {"device": options.benchmark_device, "task_dir": str(options.task_dir or "")}
        command = [*WORKER, json.dumps(job | self._run.config.benchmarks.model_dump())]
        worker = await asyncio.create_subprocess_exec(
            *with_parent_death_signal(command),
            stdin=PIPE,
            stdout=PIPE,
            stderr=DEVNULL,
            env=os.environ | _PRIVATE,
            start_new_session=True,  # Ctrl-C is for the peer
        )
        try:
            for task, (digest, count) in (await _read(worker)).items():
                self._publish(Scores(param_round, task, bytes.fromhex(digest), count))
            await self._score_shares(worker, param_round)
        finally:
            if worker.returncode is None:
                with suppress(ProcessLookupError):  # `kill` would reap it behind asyncio's back
                    os.kill(worker.pid, signal.SIGKILL)
            await worker.wait()
            shutil.rmtree(folder, ignore_errors=True)

    async def _score_shares(self, worker: Process, param_round: RoundIndex) -> None:
        """Stay until no share is open, since a disagreement may call on this peer."""
        tier, tasks = self._run.options.tier or 0, self._tasks
        assert worker.stdin is not None
        while self._me in (scorer.peer for scorer in self._board.list_scorers(param_round)):
            found = {task: self._assess(param_round, tier, task) for task in tasks}
            is_outdated = self._member.is_finished and max(self._checkpoints) > param_round
            if is_outdated or all(assessment.score for assessment in found.values()):
                return
            duty = next(((task, share) for task in tasks for share in found[task].duties), None)
            if duty is None:
                await asyncio.sleep(TICK_S)
                continue
            worker.stdin.write(f"{json.dumps(duty)}\n".encode())
            marks, own = await _read(worker), self._own[duty[0]]
            self._publish(replace(own, shares=(*own.shares, duty[1]), marks=(*own.marks, marks)))


async def _read(worker: Process) -> Any:
    """Return the worker's next answer. Text is an error message."""
    assert worker.stdout is not None
    answer = json.loads(await worker.stdout.readline() or '"the scoring process ended"')
    if isinstance(answer, str):
        raise ResourceError(answer, "--benchmark-device off leaves the scoring to other peers")
    return answer
