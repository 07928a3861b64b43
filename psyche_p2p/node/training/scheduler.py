"""The trainer's job queue, which keeps its weights in step with the block log.

Jobs run in the order in which the log closed and opened rounds, so a round's update is applied
before the training that should see it. A training job reads the weights when it starts; later jobs
overlap with it, up to the next training job.

Every failure (a trainer crash, a missing blob, a root mismatch) has the same recovery: load a
snapshot, local or from peers, and apply every round closed since.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Protocol, TypeAlias, TypeVar

from psyche_p2p import events
from psyche_p2p.blobs import BlobError
from psyche_p2p.coordinator.audits import find_audit
from psyche_p2p.coordinator.state.budget import is_spent
from psyche_p2p.errors import ExitCode, StorageError, Unavailable
from psyche_p2p.ids import (
    PeerId,
    RoundIndex,
    Tier,
)
from psyche_p2p.log import get_logger
from psyche_p2p.member.divergence import DivergenceStreak
from psyche_p2p.member.effects import (
    ApplyRounds,
    CompareTargets,
    CountHeldout,
    Evaluate,
    MakeTargets,
    RepeatWork,
    ReplaceParameters,
    StoreParameters,
    Train,
)
from psyche_p2p.member.inputs import (
    Input,
    ParametersChanged,
    Roots,
    TargetsMade,
    UpdateTrained,
)
from psyche_p2p.member.member import Member
from psyche_p2p.node.storage.capacity import SNAPSHOT_ROUNDS
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.node.training.audit_runner import AuditRunner
from psyche_p2p.node.training.audit_turns import AuditTurns
from psyche_p2p.node.training.checkpoints import MAX_LAG_ROUNDS, Checkpoints
from psyche_p2p.node.training.contributions import Contributions
from psyche_p2p.node.training.evaluation import Evaluator
from psyche_p2p.node.training.snapshots import Snapshots
from psyche_p2p.node.training.speed import SpeedRecord
from psyche_p2p.node.training.trainer_client import (
    TrainerClient,
    TrainerFailed,
    TrainerLost,
)
from psyche_p2p.train.ipc import messages
from psyche_p2p.wire import Commitment
from psyche_p2p.wire.records import Audit, ClosedRound
from psyche_p2p.wire.requests import ParameterOffer

MAX_REPLAYED_ROUNDS = 2 * SNAPSHOT_ROUNDS  # from genesis, by a peer without a snapshot
DEMAND_ROUNDS = 4
_SNAPSHOT_SHARE = 50  # at most 1/N of the time goes into periodic snapshots
_DEMAND_SHARE = 20  # at most 1/N into requested ones, however many peers ask
_GENERATE_S = 3.0
_KEPT_ROOTS = 64
_RETRY_S = 1.0
_ROLLOUT_CHECKS = 3
_MAX_ROLLOUT_MISMATCH = 0.5
"""Honest teachers score up to 0.3, dishonest ones 0.8 or more (docs/concepts/threat-model.md)."""
_COMPARED = 8  # 1 in N of other teachers' targets is compared with our teacher model's
_COMPARISONS = 16
_MAX_TARGET_DISTANCE = 0.1
"""One model in two precisions scores up to 0.04, two different models 0.11 or more."""
_RECOVERABLE = (Unavailable, StorageError, BlobError)

EventT = TypeVar("EventT")
Job: TypeAlias = Callable[[], Awaitable[None]]
Dispatch: TypeAlias = Callable[[Input | events.Event], None]
"""Queues an input for the member, or emits an event."""
ParameterWork: TypeAlias = (
    ApplyRounds
    | Train
    | MakeTargets
    | CompareTargets
    | RepeatWork
    | ReplaceParameters
    | StoreParameters
    | Evaluate
    | CountHeldout
)
_log = get_logger(__name__)


class Source(Protocol):
    """Other peers as a source of snapshots."""

    async def fetch(self) -> ParameterOffer:
        """Download a snapshot that matches the log into the store."""

    def find_fault(self, offer: ParameterOffer) -> str | None:
        """Verify a stored snapshot against the log; return the fault or None."""


class TrainerScheduler:
    """Executor of the member's effects on the trainer, which reports back the parameter roots."""

    def __init__(
        self,
        trainer: TrainerClient,
        member: Member,
        contributions: Contributions,
        snapshots: Snapshots,
        source: Source,
        checkpoints: Checkpoints,
        evaluator: Evaluator,
        speed: SpeedRecord,
        dispatch: Dispatch,
    ) -> None:
        self._trainer = trainer
        self._member = member
        self._history = member.history
        self._divergences = DivergenceStreak(member.history)
        self._last_update: tuple[Commitment, int] | None = None
        """This peer's last commitment, and the learning rate bits of its round."""
        self._contributions = contributions
        self._snapshots = snapshots
        self._source = source
        self._checkpoints = checkpoints
        self._evaluator = evaluator
        self._speed = speed
        self._dispatch = dispatch
        self._tier = snapshots.tier
        self._jobs: asyncio.Queue[Job] = asyncio.Queue()
        self._roots: dict[RoundIndex, Roots] = {}
        self._next_snapshot_at = self._next_demand_at = 0.0
        self._is_sample_queued = False
        self._is_fresh = True  # the trainer has the run's initial parameters
        self._diverged = False  # the local snapshots are suspect too
        self._applied = self._history.start_round
        self._in_sync = False
        """True if the weights are loaded and, as far as this peer knows, match the log."""
        self._last_logged_error = ""
        self._teacher_scores: dict[PeerId, deque[float]] = {}
        self._training: tuple[Job, asyncio.Task[bool]] | None = None
        self._restarts = self._reported_restarts = 0
        """The trainer's restart count at the last restore, and at the last `Restarted` event."""
        self._turns = AuditTurns(lambda: member.audit_allowance_s)
        self._audits = AuditRunner(
            trainer,
            self._history,
            member.state.rules.pipeline_depth,
            self._find_past,
            contributions,
            self._is_audited,
            self._turns,
            dispatch,
        )

    def perform(self, effect: ParameterWork) -> None:
        """Queue the jobs for an effect."""
        if self._checkpoints.has_work:
            self._jobs.put_nowait(self._settle_checkpoints)
        match effect:
            case ApplyRounds():
                self._jobs.put_nowait(self._apply_settled)
            case Train():
                self._queue_round(partial(self._train, effect), effect.opened.round)
            case MakeTargets():
                self._queue_round(partial(self._make_targets, effect), effect.round)
            case CompareTargets():
                if self._contributions.entropy.randrange(_COMPARED) == 0:
                    self._queue_training(partial(self._compare, effect))
            case RepeatWork():
                self._jobs.put_nowait(partial(self._queue_audit, effect))
            case ReplaceParameters():
                self._in_sync, self._diverged = False, True
            case StoreParameters(tiers):
                self._jobs.put_nowait(partial(self._store_for, tiers))
            case Evaluate(is_last):
                self._queue_epoch_end(is_last=is_last)
            case CountHeldout(peer, claim):
                self._evaluator.on_claim(peer, claim)

    async def _train(self, train: Train) -> None:
        """Train a batch and commit to its update, if the round is still open."""
        if not self._member.is_open(train.opened.round):
            return
        batch, opened = train.slot.batch, train.opened
        command = messages.Train(
            epoch=train.epoch,
            round=opened.round,
            batch=batch,
            learning_rate_bits=opened.learning_rate_bits,
            teacher=train.slot.teacher,
            targets_commitment=train.targets_commitment,
            local_steps=opened.local_steps,
            bits=opened.bits,
            previous=self._find_previous(train),
            shard_count=opened.shard_count,
        )
        made = await self._ask(command, messages.Trained)
        self._evaluator.on_trained()
        self._report(opened.round, made)
        self._dispatch(
            events.Trained(
                opened.round, batch.start, batch.end, made.loss, made.tokens, made.seconds
            )
        )
        if made.rollout_mismatch is not None and command.teacher is not None:
            fault = f"round {opened.round}: its rollouts were not sampled from the run's model"
            self._score_teacher(
                command.teacher,
                made.rollout_mismatch,
                _ROLLOUT_CHECKS,
                _MAX_ROLLOUT_MISMATCH,
                fault,
            )
        speed = self._speed.on_round(made.speed)
        self._dispatch(speed)
        commitment = replace(made.commitment, tokens_per_s=speed.tokens_per_s)
        self._contributions.keep_own(commitment)
        self._last_update = commitment, opened.learning_rate_bits
        self._dispatch(UpdateTrained(commitment))

    def _find_previous(self, train: Train) -> messages.Previous | None:
        """Return this peer's update of the round before, unless the log is sure to omit it.

        An update that builds on an omitted one cannot be audited, so it would be omitted too.
        """
        if self._last_update is None:
            return None
        last, rate_bits = self._last_update
        is_usable = last.round == train.opened.round - 1 and self._history.may_hold(
            last, train.slot.trainer
        )
        return messages.Previous(last.blob_hash, rate_bits) if is_usable else None

    def measure(self) -> None:
        """Queue a benchmark of the trainer, whose result goes to the member.

        A busy trainer skips it: waiting for its turn would hold up the rounds to be applied.
        """
        if self._training is None:
            self._queue_training(self._measure)

    async def _measure(self) -> None:
        measured = await self._ask(messages.Measure(), messages.Measured)
        self._dispatch(self._speed.on_benchmark(measured))

    def _score_teacher(
        self, teacher: PeerId, score: float, window: int, limit: float, fault: str
    ) -> None:
        """Report a teacher if the mean of its last `window` scores exceeds `limit`.

        One score proves nothing, since an honest teacher may lag some rounds. A report clears the
        window.
        """
        scores = self._teacher_scores.setdefault(teacher, deque(maxlen=window))
        scores.append(score)
        if len(scores) == window and fmean(scores) > limit:
            self._dispatch(events.PeerFaulted(teacher, fault))
            scores.clear()

    async def _make_targets(self, request: MakeTargets) -> None:
        """Compute a student's targets, if the round is still open."""
        if not self._member.is_open(request.round):
            return
        made = await self._ask(request, messages.TargetsMade)
        self._report(request.round, made)
        self._contributions.keep_own(made.commitment)
        self._dispatch(TargetsMade(made.commitment))

    async def _compare(self, compare: CompareTargets) -> None:
        """Compare another teacher's targets with our teacher model's, if they are still stored."""
        teacher, commitment = compare.teacher, compare.commitment
        blob, index = commitment.blob_hash, commitment.round
        if not self._member.is_open(index) or not self._contributions.keep(blob, index):
            return
        compared = await self._ask(compare, messages.Compared)
        fault = f"round {index}: its targets differ from another teacher's"
        self._score_teacher(teacher, compared.distance, _COMPARISONS, _MAX_TARGET_DISTANCE, fault)

    async def _queue_audit(self, request: RepeatWork) -> None:
        """Queue an audit once its rounds are applied, because then their updates are here."""
        await self._apply_settled()
        self._audits.add(request)

    def _is_audited(self, audit: Audit) -> bool:
        """Return whether the log still awaits the audit's result."""
        return find_audit(self._member.state, audit.peer, audit.first_round) is not None

    async def _find_past(self, index: RoundIndex) -> ParameterOffer | None:
        """Return the newest valid local snapshot with at most `index` rounds applied."""
        first = self._history.first_round
        for offer in self._snapshots.own:
            is_known = first <= offer.param_round <= index
            if is_known and await asyncio.to_thread(self._source.find_fault, offer) is None:
                return offer
        return None

    async def _store_for(self, tiers: frozenset[Tier]) -> None:
        """Snapshot this peer's tier and the requested smaller ones, while no round is open."""
        for tier in {self._tier, *(wanted for wanted in tiers if wanted > self._tier)}:
            await self._take_snapshot(tier)

    def _queue_epoch_end(self, *, is_last: bool) -> None:
        """Queue a checkpoint, and an evaluation unless periodic ones take its place.

        A peer that is catching up skips this, or it would miss the next epoch, unless the run is
        ending.
        """
        is_behind = self._history.closed_count - self._applied > MAX_LAG_ROUNDS
        if is_last or (self._in_sync and not is_behind):
            self._jobs.put_nowait(self._save_checkpoint)
            if is_last or not self._checkpoints.is_periodic:
                self._jobs.put_nowait(partial(self._evaluate, is_last=is_last))
            self._jobs.put_nowait(self._settle_checkpoints)

    async def _evaluate_initial(self) -> None:
        if self._applied == self._history.start_round:
            await self._evaluate()

    async def _evaluate(self, *, is_last: bool = False) -> None:
        measure = partial(self._ask, expected=messages.Evaluated)
        try:
            await self._evaluator.evaluate(measure, self._applied, is_last=is_last)
        except TrainerFailed as failed:  # it must not hold up the parameters
            self._on_trainer_failed(failed)

    def request_sample(self) -> None:
        """Queue a text sample of the current weights, unless one is queued already."""
        if not self._is_sample_queued:
            self._is_sample_queued = True
            self._jobs.put_nowait(self._generate)

    async def _generate(self) -> None:
        try:
            made = await self._ask(messages.Generate(_GENERATE_S), messages.Generated)
        finally:
            self._is_sample_queued = False
        tokens = self._history.tokens_after(self._applied)
        self._dispatch(events.Sampled(self._applied, tokens, made.prompt, made.text))

    async def save_now(self) -> tuple[RoundIndex, Path] | None:
        """Return a checkpoint of the current weights, written ahead of all queued jobs if need be.

        Returns None if the weights are untrained, not in sync, or cannot be saved.
        """
        await self._settle_checkpoints()
        if not self._in_sync or self._applied == self._history.start_round:
            return None
        if (place := self._checkpoints.find(self._applied)) is not None:
            return self._applied, place
        place = self._checkpoints.stopped_place
        try:
            saved = await self._ask(messages.Save(str(place)), messages.Saved)
        except (TrainerFailed, *_RECOVERABLE) as error:
            _log.warning("the newest weights were not saved", cause=str(error))
            return None
        # a round may have been applied meanwhile
        rounds = (index for index, roots in self._roots.items() if roots[-1] == saved.root)
        return next(((index, place) for index in sorted(rounds, reverse=True)), None)

    async def drain(self) -> None:
        """Wait until all queued jobs are done."""
        done = asyncio.Event()

        async def job() -> None:
            await self._finish_training()
            done.set()

        self._jobs.put_nowait(job)
        await done.wait()

    # The worker

    async def run(self) -> None:
        """Restore the weights, then run jobs and audits until cancelled."""
        async with TaskTree() as tasks:
            tasks.start("jobs", self._run_jobs())
            tasks.start("audits", self._audits.run())
            await tasks.wait(asyncio.Event())

    async def _run_jobs(self) -> None:
        try:
            await self._restore()
            while True:
                job = await self._jobs.get()
                if not self._in_sync:
                    await self._restore()
                if not await self._try_job(job):
                    await self._try_again(job)
                if not self._member.is_finished:
                    self._evaluator.require_converging(
                        self._member.state.rules.schedule.learning_rate
                    )
        finally:
            if self._training is not None:
                self._training[1].cancel()

    def _queue_round(self, job: Job, round_index: RoundIndex) -> None:
        """Queue work for a round, which has priority over audits and may give them a turn."""
        if round_index == self._history.start_round:
            self._jobs.put_nowait(self._evaluate_initial)
        self._turns.on_queued(job, round_index)
        self._queue_training(partial(self._work_on_round, job))

    async def _work_on_round(self, job: Job) -> None:
        clock = asyncio.get_running_loop().time
        began_s = clock()
        try:
            await job()
        finally:
            self._turns.on_ended(job, clock() - began_s)
        await self._turns.give_turn()

    def _queue_training(self, job: Job) -> None:
        """Queue a job that runs concurrently with the non-training jobs after it."""
        self._jobs.put_nowait(partial(self._begin_training, job))

    async def _begin_training(self, job: Job) -> None:
        await self._finish_training()
        if not self._in_sync:
            await self._restore()
        task = asyncio.create_task(self._try_job(job), name="training")
        task.add_done_callback(lambda _: self._jobs.put_nowait(self._settle_training))
        self._training = job, task
        await asyncio.sleep(0)  # so that the trainer gets this before what comes next

    async def _settle_training(self) -> None:
        if self._training is not None and self._training[1].done():
            await self._finish_training()

    async def _finish_training(self) -> None:
        """Wait for the running training job, and retry it if it was interrupted."""
        if self._training is None:
            return
        job, task = self._training
        is_over = await task
        self._training = None
        if not is_over:
            await self._try_again(job)

    async def _try_again(self, job: Job) -> None:
        """Restore the weights and retry a job that a crash or a missing blob interrupted."""
        await self._restore()
        await self._try_job(job)

    async def _try_job(self, job: Job) -> bool:
        """Run a job; return False if the weights must be restored and the job retried."""
        try:
            await job()
        except TrainerFailed as failed:
            self._on_trainer_failed(failed)
        except _RECOVERABLE as error:
            self._on_failure(error)
            return False
        return True

    def _on_trainer_failed(self, failed: TrainerFailed) -> None:
        _log.error("trainer command failed", command=failed.command, cause=str(failed))
        if failed.exit_code is ExitCode.DIVERGED:
            self._evaluator.on_non_finite(failed.cause)

    def _on_failure(self, error: Exception) -> None:
        self._in_sync = False
        self._report_roots()
        if isinstance(error, TrainerLost):
            self._is_fresh = True
            if self._reported_restarts != self._trainer.restarts:  # two jobs may see the same crash
                self._reported_restarts = self._trainer.restarts
                self._dispatch(events.Restarted("trainer", str(error)))
        elif self._last_logged_error != str(error):
            # a joining peer retries until a member has taken a snapshot for it
            self._last_logged_error = str(error)
            log = _log.info if isinstance(error, Unavailable) else _log.warning
            log("waiting for the parameters", cause=str(error))

    async def _restore(self) -> None:
        """Load parameters that the log vouches for, and apply every round settled since.

        Retries until a source is available; raises DivergenceError if reloading does not help.
        """
        attempts = [self._restore_locally, self._restore_from_peers]
        has_diverged = self._diverged
        if has_diverged:
            self._divergences.on_diverged(self._roots)
            attempts.reverse()
        while not self._in_sync:
            for attempt in attempts:
                self._restarts = self._trainer.restarts
                try:
                    if await attempt():
                        if has_diverged:
                            self._divergences.on_reloaded(self._applied)
                        await self._apply_settled()
                        self._in_sync, self._diverged, self._last_logged_error = True, False, ""
                        break
                except (*_RECOVERABLE, TrainerFailed) as error:
                    self._on_failure(error)
            else:
                await asyncio.sleep(_RETRY_S)
        self._report_roots()

    def _report_roots(self) -> None:
        """Report the current roots to the member; none while out of sync."""
        known = dict(self._roots) if self._in_sync else {}
        self._dispatch(ParametersChanged(self._applied, known))

    async def _restore_locally(self) -> bool:
        """Load the newest valid snapshot or keep the initial weights; False if neither works."""
        for offer in self._snapshots.own:
            fault = await asyncio.to_thread(self._source.find_fault, offer)
            if fault is None:
                await self._load(offer)
                return True
            _log.warning("invalid snapshot skipped", rounds=offer.param_round, cause=fault)
        if self._is_fresh and self._trainer.ready is not None and self._has_all_rounds():
            roots = self._trainer.ready.roots
            first = self._history.start_round
            self._roots, self._applied = {first: roots}, first
            return self._history.agreed_roots.get(first, roots)[: len(roots)] == roots
        return False

    def _has_all_rounds(self) -> bool:
        """Return whether all rounds since genesis are known and few enough to replay."""
        settled = range(self._history.start_round, self._history.closed_count)
        return len(settled) <= MAX_REPLAYED_ROUNDS and all(
            self._history.round(RoundIndex(index)) is not None for index in settled
        )

    async def _restore_from_peers(self) -> bool:
        await self._load(await self._source.fetch())
        return True

    async def _load(self, offer: ParameterOffer) -> None:
        self._is_fresh = False
        loaded = await self._ask(messages.Load(offer.blob_hash), messages.Loaded)
        self._applied = loaded.param_round
        self._roots = {self._applied: loaded.roots}

    async def _apply_settled(self) -> None:
        if self._applied < self._history.known_round:
            raise Unavailable(f"the log no longer has round {self._applied}: newer weights are due")
        while (closed := self._history.round(self._applied)) is not None:
            await self._apply(closed)
            await self._snapshot_if_due()
            is_last = is_spent(self._member.state) and self._applied == self._history.closed_count
            if self._checkpoints.is_scheduled(self._applied) and not is_last:
                await self._save_checkpoint()  # first: evaluating waits for the round in training
                await self._evaluate()

    async def _apply(self, closed: ClosedRound) -> None:
        """Fetch and apply all accepted updates of a round."""
        await self._contributions.fetch_accepted(closed)
        self._is_fresh = False
        applied = await self._ask(messages.Apply(closed), messages.Applied)
        self._report(closed.round, applied)
        self._applied = RoundIndex(closed.round + 1)
        self._roots[self._applied] = applied.roots
        while len(self._roots) > _KEPT_ROOTS:
            del self._roots[next(iter(self._roots))]
        roots = tuple(root.hex() for root in applied.roots)
        self._dispatch(events.Applied(self._applied, roots, applied.seconds))
        self._report_roots()

    async def _snapshot_if_due(self) -> None:
        now = asyncio.get_running_loop().time()
        if now >= self._next_demand_at:
            # at the same rounds all peers offer one blob, but a tier's first offer cannot wait
            is_turn, seconds = self._applied % DEMAND_ROUNDS == 0, 0.0
            for tier in self._snapshots.wanted_tiers():
                if tier >= self._tier and (is_turn or not self._is_offered(tier)):
                    seconds += await self._take_snapshot(tier)
            self._next_demand_at = now + _DEMAND_SHARE * seconds
        if self._applied % SNAPSHOT_ROUNDS == 0 and now >= self._next_snapshot_at:
            await self._take_snapshot(self._tier)

    def _is_offered(self, tier: Tier) -> bool:
        """Return whether a joining peer can catch up from this tier's last snapshot."""
        last = self._snapshots.find_last(tier)
        return last is not None and self._applied - last.param_round <= MAX_REPLAYED_ROUNDS

    async def _save_checkpoint(self) -> None:
        """Write a checkpoint, to be published once the log agrees on its root."""
        param_round = self._applied
        if not self._checkpoints.is_missing(param_round):
            return
        place = self._checkpoints.unproven_place(param_round)
        try:
            saved = await self._ask(messages.Save(str(place)), messages.Saved)
        except TrainerFailed as failed:  # a full disk must not hold up the parameters
            _log.error("no checkpoint", rounds=param_round, cause=str(failed))
            return
        self._checkpoints.take(param_round, saved.optimizer_roots)

    async def _settle_checkpoints(self) -> None:
        self._checkpoints.write_losses()
        for decision in self._checkpoints.take_decided():
            folder = await asyncio.to_thread(self._checkpoints.carry_out, decision)
            if folder is not None:
                self._checkpoints.on_published(folder, decision.param_round)

    async def _take_snapshot(self, tier: Tier) -> float:
        """Take a snapshot if one is needed, and return the seconds that it took."""
        if self._snapshots.has(self._applied, tier) or not self._may_replace_last(tier):
            return 0.0
        made = await self._ask(messages.Snapshot(self._applied, tier), messages.Snapshotted)
        self._snapshots.add(made.offer)
        now = asyncio.get_running_loop().time()
        self._next_snapshot_at = now + _SNAPSHOT_SHARE * made.seconds
        oldest = self._snapshots.oldest_round
        if oldest is not None:
            self._contributions.forget_before(self._history.forget_before(oldest))
        return made.seconds

    def _may_replace_last(self, tier: Tier) -> bool:
        """Return whether the log has agreed on the root of the last snapshot or of a new one.

        Until then the previous snapshot is needed: a recount starts from it if holders disagree.
        """
        last, history = self._snapshots.find_last(tier), self._history
        if last is None or history.agreement(last.param_round) or history.agreement(self._applied):
            return True
        if last.param_round > history.agreed_through:
            return False
        self._snapshots.forget(last)  # the log went past it, so it can never be verified
        return True

    def _report(self, index: RoundIndex, response: messages.WithMetrics) -> None:
        if response.metrics:
            self._dispatch(events.Metrics(index, response.metrics))

    async def _ask(self, command: messages.Command, expected: type[EventT]) -> EventT:
        if self._restarts != self._trainer.restarts:  # another job got the TrainerLost
            raise TrainerLost("the trainer was restarted and has lost its weights")
        response = await self._trainer.ask(command)
        assert isinstance(response, expected), f"{response} to {type(command).__name__}"
        return response
