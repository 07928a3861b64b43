"""The trainer's parameters, kept in step with the log by one worker, job after job.

The order of jobs is the order in which the log settled rounds and opened new ones, so a round's
update is applied before the training that should see it. What trains has read the parameters when
it begins: while it goes on the next jobs are done, up to the next that trains.

Whatever goes wrong (the trainer dies, a blob is gone, a root differs) ends in the same place:
parameters from a snapshot, ours or the others', and every settled round after it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from statistics import fmean
from typing import Protocol, TypeAlias, TypeVar

from psyche_p2p import events
from psyche_p2p.blobs import BlobError
from psyche_p2p.coordinator.audits import find_audit
from psyche_p2p.errors import StorageError, Unavailable
from psyche_p2p.ids import (
    BatchInterval,
    BlobHash,
    EpochIndex,
    PeerId,
    RoundIndex,
    Tier,
)
from psyche_p2p.log import get_logger
from psyche_p2p.member.divergence import DivergenceStreak
from psyche_p2p.member.effects import (
    ApplyRounds,
    CompareTargets,
    Evaluate,
    FindSuspect,
    MakeTargets,
    RepeatWork,
    ReplaceParameters,
    StoreParameters,
    Train,
)
from psyche_p2p.member.history import RememberedWork, RoundHistory
from psyche_p2p.member.inputs import (
    Input,
    ParametersChanged,
    Roots,
    SuspectFound,
    TargetsMade,
    UpdateTrained,
)
from psyche_p2p.member.member import Member
from psyche_p2p.node.training.audit_runner import AuditRunner, Job
from psyche_p2p.node.training.checkpoints import MOST_BEHIND, Checkpoints
from psyche_p2p.node.training.contributions import Contributions
from psyche_p2p.node.training.snapshots import SNAPSHOT_ROUNDS, Snapshots
from psyche_p2p.node.training.trainer_client import (
    TrainerClient,
    TrainerFailed,
    TrainerLost,
    make_apply,
)
from psyche_p2p.train.ipc import messages
from psyche_p2p.train.ipc.messages import decode_roots
from psyche_p2p.wire import Commitment, encode
from psyche_p2p.wire.records import Audit, ClosedRound
from psyche_p2p.wire.requests import ParameterOffer

MOST_REPLAYED = 2 * SNAPSHOT_ROUNDS  # since the beginning, by whoever has no snapshot
DEMAND_ROUNDS = 4
_SNAPSHOT_SHARE = 50  # at most one part in so many of the time goes into our own snapshots
_DEMAND_SHARE = 20  # and into those that others asked for, however many ask
_KEPT_ROOTS = 64
_RETRY_S = 1.0
_DOUBTS = 3
_MOST_MISDRAWN = 0.5
"""Honest teachers come to 0.3 and less, others to 0.8 and more (docs/assumptions.md)."""
_COMPARED = 8  # one in so many of other teachers' targets is compared with what our model says
_COMPARISONS = 16
_MOST_APART = 0.1
"""One model in two precisions comes to 0.04 and less, two models to 0.11 and more."""
_CANNOT_GO_ON = (Unavailable, StorageError, BlobError)

_WITNESSED_ROUNDS = 96
"""Whose updates a witness keeps, for those who come back, and to recount them itself."""
EventT = TypeVar("EventT")
Tell: TypeAlias = Callable[[Input | events.Event], None]
"""Takes what the member has to know, and what people may want to."""
ParameterWork: TypeAlias = (
    ApplyRounds
    | Train
    | MakeTargets
    | CompareTargets
    | FindSuspect
    | RepeatWork
    | ReplaceParameters
    | StoreParameters
    | Evaluate
)
_log = get_logger(__name__)


class Source(Protocol):
    """Gets parameters from other peers."""

    async def fetch(self) -> ParameterOffer:
        """A blob, now in our store, that holds what the log says."""

    def find_fault(self, offer: ParameterOffer) -> str | None:
        """Why a blob in our store does not hold what the log says."""


class TrainerScheduler:
    """Carries out what the member wants of the trainer, and tells it how far the parameters are."""

    def __init__(
        self,
        trainer: TrainerClient,
        member: Member,
        contributions: Contributions,
        snapshots: Snapshots,
        source: Source,
        checkpoints: Checkpoints,
        tell: Tell,
    ) -> None:
        self._trainer = trainer
        self._member = member
        self._history = member.history
        self._divergences = DivergenceStreak(member.history)
        self._remembered = RememberedWork(member.history)
        self._contributions = contributions
        self._snapshots = snapshots
        self._source = source
        self._checkpoints = checkpoints
        self._tell = tell
        self._tier = snapshots.tier
        self._jobs: asyncio.Queue[Job] = asyncio.Queue()
        self._roots: dict[RoundIndex, Roots] = {}
        self._next_snapshot_at = self._next_demand_at = 0.0
        self._is_fresh = True  # the trainer has the run's initial parameters
        self._is_misled = False  # our own copies are in doubt
        self._applied = self._history.start_round
        self._is_sound = False
        """Whether they are known, and the log's as far as this peer can tell."""
        self._told_trouble = ""
        """Why they are not here, as it was said last."""
        self._doubts: dict[PeerId, deque[float]] = {}
        self._training: tuple[Job, asyncio.Task[bool]] | None = None
        self._restarts = self._told_restarts = 0
        """Of the trainer: when the parameters were last brought to it, and when we last told so."""
        self._audits = AuditRunner(
            trainer,
            self._history,
            self._find_past,
            contributions.fetch_lesson,
            self._is_audited,
            lambda: member.is_behind,
            self._queue_training,
            tell,
        )

    def perform(self, effect: ParameterWork) -> None:
        """Do this after everything that was asked before."""
        if self._checkpoints.is_any_decided:
            self._jobs.put_nowait(self._settle_checkpoints)
        match effect:
            case ApplyRounds():
                self._jobs.put_nowait(self._apply_settled)
            case Train():
                self._queue_training(partial(self._train, effect))
            case MakeTargets():
                self._queue_training(partial(self._teach, effect))
            case CompareTargets():
                if secrets.randbelow(_COMPARED) == 0:  # nobody else knows when we look
                    self._queue_training(partial(self._compare, effect))
            case FindSuspect():
                self._jobs.put_nowait(partial(self._find_oddest, effect))
            case RepeatWork():
                self._audits.add(effect)
            case ReplaceParameters():
                self._is_sound, self._is_misled = False, True
            case StoreParameters(tiers):
                self._jobs.put_nowait(partial(self._store_for, tiers))
            case Evaluate(is_last):
                self._evaluate_and_save(is_last=is_last)

    async def _train(self, train: Train) -> None:
        """Train a batch, unless it is of no use any more."""
        if not self._member.is_open(train.opened.round):
            return
        batch, opened = train.slot.batch, train.opened
        command = messages.Train(
            epoch=train.epoch,
            round=opened.round,
            batch_start=batch.start,
            batch_end=batch.end,
            learning_rate_bits=opened.learning_rate_bits,
            teacher=train.slot.teacher or "",
            targets="" if train.targets is None else train.targets.hex(),
            lesson="" if train.lesson is None else encode(train.lesson).hex(),
            stretch=opened.stretch,
            is_fresh=self._remembered.begin(opened.round, train.slot.trainer),
        )
        made = await self._ask(command, messages.Trained)
        if made.distillation is not None:
            self._tell(events.DistillStatsMeasured(made.round, **asdict(made.distillation)))
        self._tell(
            events.Trained(made.round, batch.start, batch.end, made.loss, made.tokens, made.seconds)
        )
        if made.misdrawn is not None:
            fault = f"round {made.round}: what it says the run's model answered is something else"
            self._doubt(PeerId(command.teacher), made.misdrawn, _DOUBTS, _MOST_MISDRAWN, fault)
        if made.expert_loads:
            self._tell(events.ExpertLoadMeasured(made.round, made.expert_loads))
        if made.free_bytes:
            self._tell(events.DeviceMemoryMeasured(made.round, made.free_bytes))
        speed = int(made.tokens / max(made.seconds, 1e-3))
        commitment = self._commit(made, train.epoch, batch, speed)
        needs_previous = self._remembered.finish(opened.round)
        self._tell(UpdateTrained(replace(commitment, needs_previous=needs_previous)))
        self._audits.begin()

    def _doubt(self, teacher: PeerId, found: float, looks: int, most: float, fault: str) -> None:
        """Name a teacher if so many looks at what it said come to more than this on average.

        One alone proves nothing: an honest one may have been some rounds behind. To be named again
        takes as many new ones.
        """
        doubts = self._doubts.setdefault(teacher, deque(maxlen=looks))
        doubts.append(found)
        if len(doubts) == looks and fmean(doubts) > most:
            self._tell(events.PeerFaulted(teacher, fault))
            doubts.clear()

    async def _teach(self, teach: MakeTargets) -> None:
        """Compute a student's targets, if the round is still open."""
        if not self._member.is_open(teach.round):
            return
        batch = teach.batch
        lessons = tuple((one.start, one.end) for one in teach.lessons)
        command = messages.MakeTargets(teach.epoch, teach.round, batch.start, batch.end, lessons)
        made = await self._ask(command, messages.TargetsMade)
        if made.answers is not None:
            self._tell(events.RolloutStatsMeasured(made.round, **asdict(made.answers)))
        self._tell(TargetsMade(self._commit(made, teach.epoch, batch, 0)))
        self._audits.begin()

    async def _compare(self, compare: CompareTargets) -> None:
        """See whether our model says what another teacher said, if that is still here."""
        teacher, said = compare.signed.sender, compare.signed.message
        blob, index, batch = said.blob_hash, said.round, said.batch
        if not self._member.is_open(index) or not self._contributions.keep(blob, index):
            return
        command = messages.Compare(said.epoch, index, batch.start, batch.end, teacher, blob.hex())
        found = await self._ask(command, messages.Compared)
        fault = f"round {index}: another teacher's model does not say what it said"
        self._doubt(teacher, found.distance, _COMPARISONS, _MOST_APART, fault)

    def _commit(
        self,
        made: messages.Trained | messages.TargetsMade,
        epoch: EpochIndex,
        batch: BatchInterval,
        tokens_per_s: int,
    ) -> Commitment:
        """What we say of a blob of ours, which the store keeps from now on."""
        commitment = Commitment(
            epoch=epoch,
            round=RoundIndex(made.round),
            batch=batch,
            blob_hash=BlobHash(bytes.fromhex(made.blob)),
            size_bytes=made.size_bytes,
            payload_hash=BlobHash(bytes.fromhex(made.payload)),
            tokens_per_s=tokens_per_s,
        )
        self._contributions.keep(commitment.blob_hash, commitment.round)
        return commitment

    def _is_audited(self, audit: Audit) -> bool:
        """Whether the log still waits for what comes of an audit."""
        return find_audit(self._member.state, audit.peer, audit.first_round) == audit

    async def _find_past(self, index: RoundIndex) -> ParameterOffer | None:
        """The run's parameters as they were before a round, or the last before that."""
        first = self._history.first_round
        for offer in self._snapshots.own:
            is_known = first <= offer.param_round <= index
            if is_known and await asyncio.to_thread(self._source.find_fault, offer) is None:
                return offer
        return None

    async def _find_oddest(self, asked: FindSuspect) -> None:
        """Look at what everybody said in these rounds, as far as it is still here."""
        indices = range(asked.first_round, asked.first_round + asked.rounds)
        rounds = [
            {one.trainer: one.blob_hash for one in closed.accepted}
            for closed in map(self._history.round, map(RoundIndex, indices))
            if closed is not None
        ]
        try:
            peer = await self._contributions.most_anomalous_peer(rounds, asked.suspects)
        except (StorageError, BlobError) as error:  # our own work does not depend on it
            _log.warning("nobody can be searched for", cause=str(error))
            return
        if peer is not None:
            self._tell(SuspectFound(asked.first_round, peer))

    async def _store_for(self, tiers: frozenset[Tier]) -> None:
        """The parameters rest: store them for whoever needs them, and for our own restart."""
        for tier in {self._tier, *(one for one in tiers if one > self._tier)}:
            await self._take_snapshot(tier)

    def _evaluate_and_save(self, *, is_last: bool) -> None:
        """Measure the held-out loss and write a checkpoint.

        Whoever is still catching up leaves that to the others: the next epoch would begin without
        it, unless these parameters are the run's last.
        """
        is_behind = self._history.closed_count - self._applied > MOST_BEHIND
        if is_last or (self._is_sound and not is_behind):
            self._jobs.put_nowait(self._evaluate)

    async def _evaluate(self) -> None:
        command = messages.Evaluate(self._checkpoints.measured_samples)
        found = await self._ask(command, messages.Evaluated)
        for tier, loss in zip(found.tiers, found.losses, strict=True):
            self._tell(events.Evaluated(self._applied, tier, loss))
        await self._save_checkpoint()

    async def drain(self) -> None:
        """Wait until everything asked for so far is done."""
        done = asyncio.Event()

        async def job() -> None:
            await self._finish_training()
            done.set()

        self._jobs.put_nowait(job)
        await done.wait()

    # The worker

    async def run(self) -> None:
        """Bring the parameters here, then do job after job, until cancelled."""
        try:
            await self._restore()
            while True:
                job = await self._jobs.get()
                if not self._is_sound:
                    await self._restore()
                if not await self._try_job(job):
                    await self._try_again(job)
        finally:
            if self._training is not None:
                self._training[1].cancel()

    def _queue_training(self, job: Job) -> None:
        """Do this in its turn, and what comes after it meanwhile."""
        self._jobs.put_nowait(partial(self._begin_training, job))

    async def _begin_training(self, job: Job) -> None:
        await self._finish_training()
        if not self._is_sound:
            await self._restore()
        task = asyncio.create_task(self._try_job(job), name="training")
        task.add_done_callback(lambda _: self._jobs.put_nowait(self._settle_training))
        self._training = job, task
        await asyncio.sleep(0)  # so that the trainer gets this before what comes next

    async def _settle_training(self) -> None:
        if self._training is not None and self._training[1].done():
            await self._finish_training()

    async def _finish_training(self) -> None:
        """Wait for what trains."""
        if self._training is None:
            return
        job, task = self._training
        is_over = await task
        self._training = None
        if not is_over:
            await self._try_again(job)

    async def _try_again(self, job: Job) -> None:
        """The trainer died over a job, or what it needs was not here."""
        await self._restore()
        await self._try_job(job)

    async def _try_job(self, job: Job) -> bool:
        """Whether a job is over; if not, the parameters have to be brought back."""
        try:
            await job()
        except TrainerFailed as failed:
            _log.error("the trainer could not do it", command=failed.command, cause=str(failed))
        except _CANNOT_GO_ON as error:
            self._note_trouble(error)
            return False
        return True

    def _note_trouble(self, error: Exception) -> None:
        self._is_sound = False
        self._tell_roots()
        if isinstance(error, TrainerLost):
            self._is_fresh = True
            if self._told_restarts != self._trainer.restarts:  # two jobs may have gone on
                self._told_restarts = self._trainer.restarts
                self._tell(events.Restarted("trainer", str(error)))
        elif self._told_trouble != str(error):
            # a newcomer has to ask more than once, until somebody has stored them for it
            self._told_trouble = str(error)
            tell = _log.info if isinstance(error, Unavailable) else _log.warning
            tell("waiting for the parameters", cause=str(error))

    async def _restore(self) -> None:
        """Load parameters that the log vouches for, and apply every round settled since.

        Retries until a source is available; raises DivergenceError if reloading does not help.
        """
        attempts = [self._begin_with_own, self._begin_with_others]
        has_diverged = self._is_misled
        if has_diverged:
            self._divergences.on_diverged(self._roots)
            attempts.reverse()
        while not self._is_sound:
            for attempt in attempts:
                self._restarts = self._trainer.restarts
                try:
                    if await attempt():
                        if has_diverged:
                            self._divergences.on_reloaded(self._applied)
                        await self._apply_settled()
                        self._is_sound, self._is_misled, self._told_trouble = True, False, ""
                        break
                except (*_CANNOT_GO_ON, TrainerFailed) as error:
                    self._note_trouble(error)
            else:
                await asyncio.sleep(_RETRY_S)
        self._tell_roots()

    def _tell_roots(self) -> None:
        """What they are now; nothing while we do not know."""
        known = dict(self._roots) if self._is_sound else {}
        self._tell(ParametersChanged(self._applied, known))

    async def _begin_with_own(self) -> bool:
        """Our newest good snapshot, or what the run began with; False if we have neither."""
        for offer in self._snapshots.own:
            fault = await asyncio.to_thread(self._source.find_fault, offer)
            if fault is None:
                await self._load(offer)
                return True
            _log.warning("a snapshot is of no use", rounds=offer.param_round, cause=fault)
        if self._is_fresh and self._trainer.ready is not None and self._has_all_rounds():
            roots = decode_roots(self._trainer.ready.roots)
            first = self._history.start_round
            self._roots, self._applied = {first: roots}, first
            return self._history.agreed_roots.get(first, roots)[: len(roots)] == roots
        return False

    def _has_all_rounds(self) -> bool:
        """Whether what was settled since the beginning is little enough to be replayed."""
        settled = range(self._history.start_round, self._history.closed_count)
        return len(settled) <= MOST_REPLAYED and all(
            self._history.round(RoundIndex(index)) is not None for index in settled
        )

    async def _begin_with_others(self) -> bool:
        await self._load(await self._source.fetch())
        return True

    async def _load(self, offer: ParameterOffer) -> None:
        self._is_fresh = False
        loaded = await self._ask(messages.Load(offer.blob_hash.hex()), messages.Loaded)
        self._applied = RoundIndex(loaded.param_round)
        self._roots = {self._applied: decode_roots(loaded.roots)}

    async def _apply_settled(self) -> None:
        while (closed := self._history.round(self._applied)) is not None:
            await self._apply(closed)
            await self._snapshot_if_due()
            if self._checkpoints.is_scheduled(self._applied):
                await self._evaluate()

    async def _apply(self, closed: ClosedRound) -> None:
        """One round's accepted updates: all of them, from whoever has what is missing here."""
        await self._contributions.fetch_accepted(closed)
        self._is_fresh = False
        applied = await self._ask(make_apply(closed), messages.Applied)
        if applied.uncounted:
            left_out = (one for one in closed.accepted if one.blob_hash.hex() in applied.uncounted)
            self._tell(events.UpdateExcluded(closed.round, tuple(one.trainer for one in left_out)))
        self._applied = RoundIndex(closed.round + 1)
        self._roots[self._applied] = decode_roots(applied.roots)
        while len(self._roots) > _KEPT_ROOTS:
            del self._roots[next(iter(self._roots))]
        self._tell(events.Applied(self._applied, applied.roots, applied.seconds))
        self._tell_roots()

    async def _snapshot_if_due(self) -> None:
        now = asyncio.get_running_loop().time()
        if self._applied % DEMAND_ROUNDS == 0 and now >= self._next_demand_at:
            seconds = 0.0
            for tier in self._snapshots.wanted_tiers():
                if tier >= self._tier:
                    seconds += await self._take_snapshot(tier)
            self._next_demand_at = now + _DEMAND_SHARE * seconds
        if self._applied % SNAPSHOT_ROUNDS == 0 and now >= self._next_snapshot_at:
            await self._take_snapshot(self._tier)

    async def _save_checkpoint(self) -> None:
        """Write a checkpoint, to be published once the log agrees on its root."""
        param_round = self._applied
        if not self._checkpoints.is_missing(param_round):
            return
        place = self._checkpoints.unproven_place(param_round)
        try:
            await self._ask(messages.Save(str(place)), messages.Saved)
        except TrainerFailed as failed:  # a full disk must not hold up the parameters
            _log.error("no checkpoint", rounds=param_round, cause=str(failed))
            return
        self._checkpoints.take(param_round)
        await self._settle_checkpoints()

    async def _settle_checkpoints(self) -> None:
        for decision in self._checkpoints.take_decided():
            folder = await asyncio.to_thread(self._checkpoints.carry_out, decision)
            if folder is not None:
                self._checkpoints.on_published(folder, decision.param_round)

    async def _take_snapshot(self, tier: Tier) -> float:
        """How many seconds of the trainer's it took."""
        if self._snapshots.has(self._applied, tier) or not self._may_replace_last(tier):
            return 0.0
        made = await self._ask(messages.Snapshot(self._applied, tier), messages.Snapshotted)
        self._snapshots.add(made)
        now = asyncio.get_running_loop().time()
        self._next_snapshot_at = now + _SNAPSHOT_SHARE * made.seconds
        oldest = self._snapshots.oldest_round
        if oldest is not None:
            # an audit needs one more: others may have begun that round without the one before
            first = RoundIndex(max(0, oldest - 1))
            self._history.forget_before(first)
            self._contributions.forget_before(first)
        return made.seconds

    def _may_replace_last(self, tier: Tier) -> bool:
        """Whether the log says what our last snapshot is, or what a new one will be.

        Until then the one before is needed: if holders do not agree, others begin with it.
        """
        last, history = self._snapshots.find_last(tier), self._history
        if last is None or history.agreement(last.param_round) or history.agreement(self._applied):
            return True
        if last.param_round > history.agreed_through:
            return False
        self._snapshots.forget(last)  # the log went past it, so that nobody can check it
        return True

    async def _ask(self, command: messages.Command, expected: type[EventT]) -> EventT:
        if self._restarts != self._trainer.restarts:  # only another job was told
            raise TrainerLost("there is another trainer, without the parameters")
        answer = await self._trainer.ask(command)
        assert isinstance(answer, expected), f"{answer} to {type(command).__name__}"
        return answer


class WitnessedRounds:
    """What `TrainerScheduler` is to a trainer, for a peer without a model: it only keeps updates."""

    def __init__(self, history: RoundHistory, contributions: Contributions) -> None:
        self._history = history
        self._contributions = contributions

    def perform(self, effect: ParameterWork) -> None:
        """There is nothing to apply, to store or to evaluate."""
        if isinstance(effect, ApplyRounds):
            first = RoundIndex(max(0, self._history.closed_count - _WITNESSED_ROUNDS))
            self._history.forget_before(first)
            self._contributions.forget_before(first)

    async def drain(self) -> None:
        """Nothing is ever waiting."""

    async def run(self) -> None:
        """Nothing to do, for as long as the peer lives."""
        await asyncio.Event().wait()
