"""The trainer's job queue, which keeps its weights in step with the block log.

Jobs run in the order in which the log closed and opened rounds, so a round's update is applied
before the training that should see it. A training job reads the weights when it starts; later jobs
overlap with it, up to the next training job.

Every failure (a trainer crash, a missing blob, a root mismatch) has the same recovery: load a
snapshot, local or from peers, and apply every round closed since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn, Protocol, TypeAlias, TypeVar

from psyche_p2p import events
from psyche_p2p.blobs import BlobError
from psyche_p2p.coordinator.audits import find_clean_round
from psyche_p2p.coordinator.rewinds import find_point
from psyche_p2p.coordinator.state.budget import is_spent
from psyche_p2p.errors import AuditFailed, ExitCode, StorageError, Unavailable
from psyche_p2p.ids import RoundIndex, Tier
from psyche_p2p.log import get_logger
from psyche_p2p.member.divergence import DivergenceStreak
from psyche_p2p.member.effects import (
    ApplyRounds,
    AuditAtOnce,
    CountHeldout,
    Evaluate,
    MakeTargets,
    ReplaceParameters,
    StoreParameters,
    Train,
)
from psyche_p2p.member.inputs import (
    Input,
    ParametersChanged,
    ParametersMissing,
    Roots,
    TargetsMade,
    UpdateTrained,
)
from psyche_p2p.member.member import Member
from psyche_p2p.node.storage.capacity import SNAPSHOT_ROUNDS
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.node.training.auditor import Auditor, is_start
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
from psyche_p2p.observe.run_history import advise_ban
from psyche_p2p.training.ipc import messages
from psyche_p2p.wire import Commitment, Verdict
from psyche_p2p.wire.records import ClosedRound, RewindRound
from psyche_p2p.wire.requests import ParameterOffer

MAX_REPLAYED_ROUNDS = 2 * SNAPSHOT_ROUNDS  # from genesis, by a peer without a snapshot
DEMAND_ROUNDS = 4
_SNAPSHOT_SHARE = 50  # at most 1/N of the time goes into periodic snapshots
_DEMAND_SHARE = 20  # at most 1/N into requested ones, however many peers ask
_GENERATE_S = 3.0
_KEPT_ROOTS = 64
_RETRY_S = 1.0
_RECOVERABLE = (Unavailable, StorageError, BlobError)

EventT = TypeVar("EventT")
Job: TypeAlias = Callable[[], Awaitable[None]]
Dispatch: TypeAlias = Callable[[Input | events.Event], None]
"""Queues an input for the member, or emits an event."""
ParameterWork: TypeAlias = (
    ApplyRounds
    | Train
    | MakeTargets
    | AuditAtOnce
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
        self._training: tuple[Job, asyncio.Task[bool]] | None = None
        self._restarts = self._reported_restarts = 0
        """The trainer's restart count at the last restore, and at the last `Restarted` event."""
        self._auditor = Auditor(
            trainer, member, self._tier, self._find_past, contributions, dispatch
        )
        self.clean_weights: tuple[RoundIndex, Path] | None = None
        """After `AuditFailed`, a checkpoint from before the cheat, if there are trained weights."""

    def perform(self, effect: ParameterWork) -> None:
        """Queue the jobs for an effect."""
        if self._checkpoints.has_work:
            self._jobs.put_nowait(self._settle_checkpoints)
        match effect:
            case ApplyRounds():
                self._jobs.put_nowait(self._apply_settled)
                self._offer_idle_turn()
            case Train():
                self._queue_round(partial(self._train, effect), effect.opened.round)
            case MakeTargets():
                self._queue_round(partial(self._make_targets, effect), effect.round)
            case AuditAtOnce():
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
        self._show(*made.examples)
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

    async def _make_targets(self, request: MakeTargets) -> None:
        """Compute a student's targets, if the round is still open and we have its weights."""
        is_behind = self._applied < request.round - self._member.state.rules.pipeline_depth
        if is_behind or not self._member.is_open(request.round):
            return
        made = await self._ask(request, messages.TargetsMade)
        self._report(request.round, made)
        self._contributions.keep_own(made.commitment)
        self._dispatch(TargetsMade(made.commitment))

    async def _queue_audit(self, request: AuditAtOnce) -> None:
        """Queue an audit once its round is applied, because then its inputs are here."""
        await self._apply_settled()
        self._auditor.add(request)

    def _offer_idle_turn(self) -> None:
        """Let a peer without samples audit too; the others do so after their own rounds."""
        me, rounds = self._member.peer, self._member.state.open_rounds
        if rounds and all(slot.trainer != me for opened in rounds for slot in opened.slots):
            self._auditor.on_round(rounds[-1].round)

    async def _find_past(self, index: RoundIndex) -> ParameterOffer | None:
        """Return the newest valid local snapshot from which a round can be replayed."""
        depth = self._member.state.rules.pipeline_depth
        return await self._find_own(lambda offer: is_start(self._history, offer, index, depth))

    async def _find_own(self, fits: Callable[[ParameterOffer], bool]) -> ParameterOffer | None:
        for offer in filter(fits, self._snapshots.own):
            fault = await asyncio.to_thread(self._source.find_fault, offer)
            if fault is None:
                return offer
            _log.debug("snapshot skipped", rounds=offer.param_round, cause=fault)
        return None

    async def _give_up(self, verdict: Verdict) -> NoReturn:
        """Save the weights to which a conviction would have rewound, and raise AuditFailed."""
        state, self._in_sync = self._member.state, False
        self._report_roots()
        clean = find_clean_round(state, state.principal_of(verdict.peer), verdict.round) or 0
        rounds = find_point(state, clean).round
        offer = await self._find_own(
            lambda offer: (
                offer.param_round <= rounds and not self._history.is_undone(offer.param_round)
            )
        )
        if offer is not None and offer.param_round > self._history.start_round:
            with suppress(TrainerFailed, *_RECOVERABLE):
                await self._ask(messages.Load(offer.blob_hash), messages.Loaded)
                await self._ask(messages.Save(str(self._checkpoints.stopped_place)), messages.Saved)
                self.clean_weights = offer.param_round, self._checkpoints.stopped_place
        cause = f"round {verdict.round} of {verdict.peer} failed its audit, and too few can confirm"
        order = advise_ban(verdict.peer, verdict.round)
        raise AuditFailed(cause, f"do not trust the run's weights until its owner orders: {order}")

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
        self._show(made)

    def _show(self, *examples: messages.Generated) -> None:
        for made in examples:
            tokens = self._history.tokens_after(self._applied)
            self._dispatch(
                events.Sampled(self._applied, tokens, made.prompt, made.text, made.reward)
            )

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
            tasks.start("audits", self._run_audits())
            await tasks.wait(asyncio.Event())

    async def _run_audits(self) -> None:
        self._jobs.put_nowait(partial(self._give_up, await self._auditor.run()))

    async def _run_jobs(self) -> None:
        try:
            await self._restore()
            while True:
                job = await self._jobs.get()
                if not self._in_sync:
                    await self._restore()
                if not await self._try_job(job):
                    await self._try_again(job)
                self._require_converging()
        finally:
            if self._training is not None:
                self._training[1].cancel()

    def _require_converging(self) -> None:
        """Raise LossDiverged for a divergence, unless a rewind may be about to cure it."""
        state = self._member.state
        me, is_behind = state.principal_of(self._member.peer), self._find_rewind() is not None
        is_accusing = any(me in accusation.signers for accusation in state.accusations)
        may_rewind = self._auditor.is_hurried or is_accusing or state.rewind_target is not None
        if not (self._member.is_finished or may_rewind or is_behind):
            self._evaluator.require_converging(state.rules.schedule.learning_rate)

    def _queue_round(self, job: Job, round_index: RoundIndex) -> None:
        """Queue work for a round, after which an audit may get a turn."""
        if round_index == self._history.start_round:
            self._jobs.put_nowait(self._evaluate_initial)

        async def work() -> None:
            async with self._auditor.device:
                self._auditor.on_round(round_index)  # it queues for the device meanwhile
                await job()

        self._queue_training(work)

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
                self._dispatch(ParametersMissing(self._history.closed_count))
                await asyncio.sleep(_RETRY_S)
        self._report_roots()

    def _report_roots(self) -> None:
        """Report the current roots to the member; none while out of sync."""
        known = dict(self._roots) if self._in_sync else {}
        self._dispatch(ParametersChanged(self._applied, known))

    async def _restore_locally(self) -> bool:
        """Load the newest valid snapshot or keep the initial weights; False if neither works."""
        first = self._history.find_branch_start(self._history.closed_count)
        rewound_to = [rewind.to_round for rewind in self._history.rewinds[-1:]]
        offer = await self._find_own(
            lambda o: o.param_round >= first or o.param_round in rewound_to
        )
        if offer is not None:
            await self._load(offer)
            return True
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
        await self._load(offer := await self._source.fetch())
        self._snapshots.add(offer, self._list_points())  # the others may not be back
        return True

    async def _load(self, offer: ParameterOffer, rounds: RoundIndex | None = None) -> None:
        self._is_fresh = False
        if self._history.is_undone(self._applied):
            self._evaluator.on_rewound()
        loaded = await self._ask(messages.Load(offer.blob_hash, rounds), messages.Loaded)
        self._applied = loaded.param_round
        self._roots = {self._applied: loaded.roots}

    async def _apply_settled(self) -> None:
        while True:
            await self._snapshot_if_point()
            if (rewind := self._find_rewind()) is not None:
                await self._rewind(rewind)
            if self._applied < self._history.known_round:
                cause = f"the log no longer has round {self._applied}: newer weights are due"
                raise Unavailable(cause)
            if (closed := self._history.round(self._applied)) is None:
                return
            if self._find_rewind() is None:  # one may have come meanwhile
                await self._apply_and_keep(closed)

    def _find_rewind(self) -> RewindRound | None:
        """Return the last rewind, unless the weights have it; it skips all rounds before it."""
        return next((r for r in self._history.rewinds[-1:] if r.round >= self._applied), None)

    async def _rewind(self, rewind: RewindRound) -> None:
        """Load a rewind point's snapshot, and offer it to the members that lack theirs."""
        offer = await self._find_own(lambda offer: offer.param_round == rewind.to_round)
        if offer is None:
            raise Unavailable(f"the run is rewound to round {rewind.to_round}, which is not here")
        await self._load(offer, RoundIndex(rewind.round + 1))
        self._report_applied(0.0)
        await self._store_for(frozenset(m.join.tier for m in self._member.state.active_members))

    async def _apply_and_keep(self, closed: ClosedRound) -> None:
        """Apply a round, and take the snapshot and the checkpoint that are due after it."""
        await self._apply(closed)
        await self._snapshot_if_due()
        if self._evaluator.has_jumped:
            self._evaluator.has_jumped = False
            self._auditor.suspicion.on_loss_jump()
        await self._auditor.watch(closed)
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
        self._report_applied(applied.seconds)

    def _report_applied(self, seconds: float) -> None:
        roots = tuple(root.hex() for root in self._roots[self._applied])
        self._dispatch(events.Applied(self._applied, roots, seconds))
        self._report_roots()

    async def _snapshot_if_point(self) -> None:
        if self._applied in self._list_points():
            await self._take_snapshot(self._tier)

    def _list_points(self) -> list[RoundIndex]:
        return [point.round for point in self._history.rewind_points]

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
        points = self._list_points()
        if self._snapshots.has(self._applied, tier):
            return 0.0
        if self._applied not in points and not self._may_replace_last(tier):
            return 0.0
        made = await self._ask(messages.Snapshot(self._applied, tier), messages.Snapshotted)
        self._snapshots.add(made.offer, points)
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
