"""Audits: re-execution of other peers' training, as sampled by the log, in short slices.

The peer's own training waits for at most one slice, which ends with a micro-batch. `AuditTurns`
decides when the next one may run.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Protocol

from psyche_p2p import events
from psyche_p2p.blobs import BlobError
from psyche_p2p.coordinator.audits import select_replays
from psyche_p2p.errors import ExitCode, StorageError, Unavailable
from psyche_p2p.ids import PeerId, RoundIndex, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.member.effects import RepeatWork
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Input, WorkRepeated
from psyche_p2p.node.training.audit_turns import AuditTurns
from psyche_p2p.node.training.trainer_client import TrainerFailed
from psyche_p2p.train.ipc.messages import Reexecute, Reexecuted, Work
from psyche_p2p.wire import AttestedBlob, AuditOutcome, Verdict
from psyche_p2p.wire.records import Audit, ClosedRound
from psyche_p2p.wire.requests import ParameterOffer

_FAULTS_OF_THE_WORK = (ExitCode.MODEL, ExitCode.INVALID)
"""Failures that any auditor would meet: a loss that is not finite, or invalid teacher targets."""
_log = get_logger(__name__)


class _MissingWork(Unavailable):
    """No peer serves an update, its pieces or its teacher targets, which its trainer must keep."""


def list_replays(history: RoundHistory, audit: Audit) -> list[RoundIndex]:
    """List the rounds that an audit replays; raise StorageError if its interval is not known."""
    interval = map(RoundIndex, range(audit.first_round, audit.first_round + audit.rounds))
    worked = (index for index in interval if _find_update(_get_round(history, index), audit.peer))
    return select_replays(audit, worked)


def find_base_round(history: RoundHistory, index: RoundIndex, pipeline_depth: int) -> RoundIndex:
    """Return the fewest applied rounds from which a trainer may have begun round `index`."""
    return RoundIndex(max(history.start_round, index - pipeline_depth))


def make_work(
    history: RoundHistory, peer: PeerId, index: RoundIndex, snapshot: ParameterOffer
) -> Work:
    """Describe a trainer's round for a replay, from a snapshot at or before its base round."""
    *earlier, closed = (_get_round(history, i) for i in range(snapshot.param_round, index + 1))
    epoch, update = history.epoch_of(index), _find_update(closed, peer)
    if epoch is None or update is None:
        raise StorageError(f"the local history has no work of {short_id(peer)} in round {index}")
    return Work(epoch, closed, update, snapshot.blob_hash, tuple(earlier))


def _get_round(history: RoundHistory, index: int) -> ClosedRound:
    closed = history.round(RoundIndex(index))
    if closed is None:
        raise StorageError(f"round {index} is not in the local history")
    return closed


def _find_update(closed: ClosedRound, peer: PeerId) -> AttestedBlob | None:
    return next((update for update in closed.work if update.trainer == peer), None)


class AuditTrainer(Protocol):
    """The subset of `TrainerClient` that audits use."""

    restarts: int

    async def ask(self, command: Reexecute) -> object:
        """Run one slice of a round's re-execution."""


class AuditInputs(Protocol):
    """The subset of `Contributions` that audits use."""

    async def fetch_accepted(self, closed: ClosedRound) -> None:
        """Fetch the updates or sums that applying a closed round takes."""

    async def fetch_work(self, closed: ClosedRound, blob: AttestedBlob) -> None:
        """Fetch all of an update, and the teacher targets that it was trained on."""


class AuditRunner:
    """Queue of audits, which run one at a time beside the peer's own jobs."""

    def __init__(
        self,
        trainer: AuditTrainer,
        history: RoundHistory,
        pipeline_depth: int,
        find_snapshot: Callable[[RoundIndex], Awaitable[ParameterOffer | None]],
        inputs: AuditInputs,
        is_open: Callable[[Audit], bool],
        turns: AuditTurns,
        dispatch: Callable[[Input | events.Event], None],
    ) -> None:
        self._trainer = trainer
        self._history = history
        self._pipeline_depth = pipeline_depth
        self._find_snapshot = find_snapshot
        self._inputs = inputs
        self._is_open = is_open
        self._turns = turns
        self._dispatch = dispatch
        self._waiting: deque[RepeatWork] = deque()
        self._has_waiting = asyncio.Event()

    def add(self, request: RepeatWork) -> None:
        """Queue an audit. Accusations go before routine audits."""
        accusations = sum(queued.is_accused for queued in self._waiting)
        self._waiting.insert(accusations if request.is_accused else len(self._waiting), request)
        self._has_waiting.set()

    async def run(self) -> None:
        """Run the queued audits until cancelled."""
        while True:
            await self._has_waiting.wait()
            with self._turns.auditing():
                while self._waiting:
                    await self._audit(self._waiting.popleft())
            self._has_waiting.clear()

    async def _audit(self, request: RepeatWork) -> None:
        """Run an audit to its verdict. One that may have crashed the trainer is not retried."""
        audit, results = request.audit, list[Reexecuted]()
        try:
            outcome = await self._replay(request, results)
        except (TrainerFailed, Unavailable, StorageError, BlobError) as error:
            _log.warning("could not audit", peer=short_id(audit.peer), cause=str(error))
            is_work = isinstance(error, _MissingWork) or (
                isinstance(error, TrainerFailed) and error.exit_code in _FAULTS_OF_THE_WORK
            )
            outcome = AuditOutcome.UNAUDITABLE if is_work else AuditOutcome.ABSTAIN
        if outcome is not None:
            self._report(audit, outcome, results)

    async def _replay(self, request: RepeatWork, results: list[Reexecuted]) -> AuditOutcome | None:
        """Re-execute the drawn rounds into `results`; return None if the log closes the audit.

        A judge acquits whenever no round fails: an accusation needs proof.
        """
        audit = request.audit
        if not self._is_open(audit):
            return None
        rounds = list_replays(self._history, audit)
        for index in rounds:
            work = await self._prepare(audit.peer, index)
            command = Reexecute(work, index == rounds[-1], request.micro_batch)
            if (result := await self._run_slices(command, audit)) is None:
                return None
            results.append(result)
            if not result.is_same:
                return AuditOutcome.FAIL
        is_clean = bool(results) and all(result.is_conclusive for result in results)
        return AuditOutcome.PASS if is_clean or request.is_accused else AuditOutcome.INCONCLUSIVE

    async def _prepare(self, peer: PeerId, index: RoundIndex) -> Work:
        """Get a replay's inputs into the store: first this peer's own, then the trainer's."""
        base_round = find_base_round(self._history, index, self._pipeline_depth)
        if (snapshot := await self._find_snapshot(base_round)) is None:
            raise StorageError(f"no snapshot for round {index} is left")
        work = make_work(self._history, peer, index, snapshot)
        for closed in work.earlier:
            await self._inputs.fetch_accepted(closed)
        for closed in (*work.earlier, work.closed):  # the trainer may have looked ahead
            if closed.round >= base_round and (update := _find_update(closed, peer)):
                try:
                    await self._inputs.fetch_work(closed, update)
                except (Unavailable, BlobError) as error:
                    raise _MissingWork(f"its work in round {closed.round}: {error}") from error
        return work

    async def _run_slices(self, command: Reexecute, audit: Audit) -> Reexecuted | None:
        """Re-execute one round, anew if the trainer restarts; return None if the audit closes."""
        suspended_in: int | None = None
        while True:
            await self._turns.wait_for_slice()
            if not self._is_open(audit):
                return None
            is_resumed, suspended_in = (
                suspended_in == self._trainer.restarts,
                self._trainer.restarts,
            )
            response = await self._trainer.ask(replace(command, is_resumed=is_resumed))
            if isinstance(response, Reexecuted):
                return response

    def _report(self, audit: Audit, outcome: AuditOutcome, results: list[Reexecuted]) -> None:
        if results and outcome is AuditOutcome.INCONCLUSIVE:
            _log.warning(
                "an audit is inconclusive: rounding errors would hide a cheat",
                peer=short_id(audit.peer),
                remedy="a lower learning rate (`run amend`), or fewer local steps",
            )
        worst = max(results, key=lambda result: result.distance - result.limit, default=None)
        self._dispatch(
            events.Audited(
                peer=audit.peer,
                first_round=audit.first_round,
                rounds=tuple(result.round for result in results),
                distance=round(worst.distance, 6) if worst else 0.0,
                limit=round(worst.limit, 6) if worst else 0.0,
                verdict=outcome.name.lower(),
                seconds=round(sum(result.seconds for result in results), 3),
            )
        )
        self._dispatch(WorkRepeated(Verdict(audit.peer, audit.first_round, outcome)))
