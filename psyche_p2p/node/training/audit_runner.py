"""Audits: re-execution of other peers' training, as sampled by the log, in short slices.

The peer's own training waits for at most one slice, which ends with a micro-batch. `AuditTurns`
decides when the next one may run.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count, takewhile
from typing import Protocol

from psyche_p2p import events
from psyche_p2p.blobs import BlobError
from psyche_p2p.errors import ExitCode, StorageError, Unavailable
from psyche_p2p.ids import PeerId, RoundIndex, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.member.effects import RepeatWork
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Input, WorkRepeated
from psyche_p2p.node.training.audit_turns import AuditTurns
from psyche_p2p.node.training.trainer_client import TrainerFailed
from psyche_p2p.train.ipc.messages import Apply, Reexecute, Reexecuted, ReplayStart, Work
from psyche_p2p.wire import AttestedBlob, AuditOutcome, Verdict
from psyche_p2p.wire.records import Audit, ClosedRound
from psyche_p2p.wire.requests import ParameterOffer

_FAULTS_OF_THE_WORK = (ExitCode.MODEL, ExitCode.INVALID)
"""Failures that any auditor would meet: a loss that is not finite, or invalid teacher targets."""
_log = get_logger(__name__)


def list_work(history: RoundHistory, peer: PeerId, first: RoundIndex, most: int) -> list[Work]:
    """List up to `most` of a trainer's updates in the reset interval that starts at `first`."""
    works, missed = list[Work](), list[Apply]()
    for index in map(RoundIndex, count(first)):
        closed, epoch = history.round(index), history.epoch_of(index)
        is_over = len(works) == most or (index > first and history.is_new_window(index))
        if is_over or closed is None or epoch is None:
            break
        own, settled = _find_update(closed, peer), Apply.of(closed)
        if own is None:
            missed.append(settled)
            continue
        works.append(Work(epoch, settled, own, tuple(missed)))
        missed.clear()
    return works


def make_replay_start(
    history: RoundHistory, peer: PeerId, first: RoundIndex, offer: ParameterOffer
) -> ReplayStart:
    """Describe how to rebuild a trainer's state before round `first` from a snapshot."""
    rounds = map(history.round, map(RoundIndex, range(offer.param_round, first)))
    settled = tuple(Apply.of(closed) for closed in rounds if closed is not None)
    if history.is_new_epoch(first):
        return ReplayStart(offer.blob_hash, settled)
    before = history.round(RoundIndex(first - 1))
    if before is None:
        raise StorageError(f"round {first - 1} is no longer in the local history")
    own = _find_update(before, peer)
    update = None if own is None else own.blob_hash
    return ReplayStart(offer.blob_hash, settled, Apply.of(before), update)


def _find_update(closed: ClosedRound, peer: PeerId) -> AttestedBlob | None:
    return next((update for update in closed.work if update.trainer == peer), None)


class AuditTrainer(Protocol):
    """The subset of `TrainerClient` that audits use."""

    restarts: int

    async def ask(self, command: Reexecute) -> object:
        """Run one slice of a round's re-execution."""


class AuditRunner:
    """Queue of audits, which run one at a time beside the peer's own jobs."""

    def __init__(
        self,
        trainer: AuditTrainer,
        history: RoundHistory,
        find_parameters: Callable[[RoundIndex], Awaitable[ParameterOffer | None]],
        fetch_work: Callable[[ClosedRound, AttestedBlob], Awaitable[None]],
        is_open: Callable[[Audit], bool],
        turns: AuditTurns,
        dispatch: Callable[[Input | events.Event], None],
    ) -> None:
        self._trainer = trainer
        self._history = history
        self._find_parameters = find_parameters
        self._fetch_work = fetch_work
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
        audit, outcome, results = request.audit, None, list[Reexecuted]()
        try:
            while outcome is None and self._is_open(audit):
                results.clear()
                outcome = await self._replay(request, results)
        except (TrainerFailed, Unavailable, StorageError, BlobError) as error:
            _log.warning("could not audit", peer=short_id(audit.peer), cause=str(error))
            is_work = isinstance(error, TrainerFailed) and error.exit_code in _FAULTS_OF_THE_WORK
            outcome = AuditOutcome.UNAUDITABLE if is_work else AuditOutcome.ABSTAIN
        if outcome is not None:
            self._report(request, outcome, results)

    async def _replay(self, request: RepeatWork, results: list[Reexecuted]) -> AuditOutcome | None:
        """Re-execute the audited rounds into `results`; return None if interrupted.

        When time runs out an auditor passes what it has reproduced. A judge abstains, because the
        accusation may concern a later round.
        """
        audit, restarts = request.audit, self._trainer.restarts
        offer = await self._find_parameters(audit.first_round)
        if offer is None:
            raise StorageError(f"no snapshot for round {audit.first_round} is left")
        start = make_replay_start(self._history, audit.peer, audit.first_round, offer)
        works = list_work(self._history, audit.peer, audit.first_round, audit.rounds)
        try:
            await self._fetch_works(audit, start, works)
        except (Unavailable, BlobError) as error:
            _log.warning(
                "no pieces or targets to audit", peer=short_id(audit.peer), cause=str(error)
            )
            return AuditOutcome.UNAUDITABLE
        for work in works:
            is_last = work is works[-1] or self._history.closed_count >= request.due_round
            command = Reexecute(work, None if results else start, is_last, request.micro_batch)
            result = await self._run_slices(command, audit, restarts)
            if result is None:
                return None
            results.append(result)
            if not result.is_same:
                return AuditOutcome.FAIL
            if is_last:
                break
        is_cut_short = request.is_accused and len(results) < len(works)
        return AuditOutcome.ABSTAIN if is_cut_short else AuditOutcome.PASS

    async def _fetch_works(self, audit: Audit, start: ReplayStart, works: list[Work]) -> None:
        """Fetch the audited updates, and the one before them that the trainer looked ahead to."""
        before = [audit.first_round - 1] if start.update else []
        for index in (*before, *(work.round for work in works)):
            closed = self._history.round(RoundIndex(index))
            if closed is None or (update := _find_update(closed, audit.peer)) is None:
                raise StorageError(f"round {index} is no longer in the local history")
            await self._fetch_work(closed, update)

    async def _run_slices(
        self, command: Reexecute, audit: Audit, restarts: int
    ) -> Reexecuted | None:
        """Re-execute one round; return None if the audit closes or the trainer loses its state."""
        while True:
            await self._turns.wait_for_slice()
            if not self._is_open(audit) or self._trainer.restarts != restarts:
                return None
            response = await self._trainer.ask(command)
            if isinstance(response, Reexecuted):
                return response
            command = replace(command, replay_start=None, is_resumed=True)

    def _report(
        self, request: RepeatWork, outcome: AuditOutcome, results: list[Reexecuted]
    ) -> None:
        """Publish a verdict. An inconclusive pass is not clean, but in a trial shows real work."""
        audit, skipped, verdict = request.audit, 0, outcome.name.lower()
        if outcome is AuditOutcome.PASS and not request.is_accused:
            proven = list(takewhile(lambda result: result.is_conclusive, results))
            if len(proven) < len(results):
                _log.warning(
                    "an audit is inconclusive: local steps amplify rounding too much; "
                    "the owner should lower the learning rate with `run amend`",
                    peer=short_id(audit.peer),
                    from_round=results[len(proven)].round,
                )
                proven, verdict = proven if audit.is_trial else [], "inconclusive"
            end = proven[-1].round + 1 if proven else audit.first_round
            skipped = max(0, audit.first_round + audit.rounds - end)
        self._dispatch(
            events.Audited(
                peer=audit.peer,
                first_round=audit.first_round,
                rounds=len(results),
                differing=round(max((result.differing for result in results), default=0.0), 6),
                verdict=verdict,
                seconds=round(sum(result.seconds for result in results), 3),
            )
        )
        self._dispatch(WorkRepeated(Verdict(audit.peer, audit.first_round, outcome, skipped)))
