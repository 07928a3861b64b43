"""Audits: re-execution of other peers' training, as sampled by the log, one round at a time.

After each audited round the runner pauses for as long as that round took, and other jobs run in
between. The peer's own training thus waits for at most one audited batch. A peer that has just
joined, or whose last update was late, trains first; otherwise audits could get an honest peer
dropped.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Protocol, TypeAlias

from psyche_p2p import events
from psyche_p2p.errors import StorageError
from psyche_p2p.ids import BlobHash, PeerId, RoundIndex, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.member.effects import RepeatWork
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Input, WorkRepeated
from psyche_p2p.node.training.trainer_client import TrainerFailed, make_apply
from psyche_p2p.train.ipc.messages import Apply, Reexecute, Reexecuted, ReplayStart, Work
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import Audit, ClosedRound
from psyche_p2p.wire.requests import ParameterOffer

Job: TypeAlias = Callable[[], Awaitable[None]]
_log = get_logger(__name__)


def list_work(history: RoundHistory, peer: PeerId, first: RoundIndex, most: int) -> list[Work]:
    """List up to `most` of a trainer's updates in the reset interval that starts at `first`."""
    works, missed = list[Work](), list[Apply]()
    for index in map(RoundIndex, count(first)):
        closed, epoch = history.round(index), history.epoch_of(index)
        is_over = len(works) == most or (index > first and history.is_new_window(index))
        if is_over or closed is None or epoch is None:
            break
        own, settled = _find_update(closed, peer), make_apply(closed)
        if own is None:
            missed.append(settled)
            continue
        work = Work(
            epoch=epoch,
            settled=settled,
            batch_start=own.batch.start,
            batch_end=own.batch.end,
            update=own.blob_hash.hex(),
            missed=tuple(missed),
        )
        works.append(work)
        missed.clear()
    return works


def make_replay_start(
    history: RoundHistory, peer: PeerId, first: RoundIndex, offer: ParameterOffer
) -> ReplayStart:
    """Describe how to rebuild a trainer's state before round `first` from a snapshot."""
    rounds = map(history.round, map(RoundIndex, range(offer.param_round, first)))
    settled = tuple(make_apply(closed) for closed in rounds if closed is not None)
    if history.is_new_epoch(first):
        return ReplayStart(offer.blob_hash.hex(), settled)
    before = history.round(RoundIndex(first - 1))
    if before is None:
        raise StorageError(f"round {first - 1} is no longer in the local history")
    own = _find_update(before, peer)
    update = "" if own is None else own.blob_hash.hex()
    return ReplayStart(offer.blob_hash.hex(), settled, make_apply(before), update)


def _find_update(closed: ClosedRound, peer: PeerId) -> AttestedBlob | None:
    return next((update for update in closed.work if update.trainer == peer), None)


class AuditTrainer(Protocol):
    """The subset of `TrainerClient` that audits use."""

    restarts: int

    async def ask(self, command: Reexecute) -> object:
        """Re-execute one round."""


class AuditRunner:
    """Queue of audits, each round of which is one job for `TrainerScheduler`."""

    def __init__(
        self,
        trainer: AuditTrainer,
        history: RoundHistory,
        find_parameters: Callable[[RoundIndex], Awaitable[ParameterOffer | None]],
        fetch_teacher_targets: Callable[[BlobHash, RoundIndex], Awaitable[None]],
        is_open: Callable[[Audit], bool],
        is_behind: Callable[[], bool],
        queue: Callable[[Job], None],
        dispatch: Callable[[Input | events.Event], None],
    ) -> None:
        self._trainer = trainer
        self._history = history
        self._find_parameters = find_parameters
        self._fetch_teacher_targets = fetch_teacher_targets
        self._is_open = is_open
        self._is_behind = is_behind
        self._queue = queue
        self._dispatch = dispatch
        self._waiting: deque[RepeatWork] = deque()
        self._results: list[Reexecuted] = []
        """Results so far of the audit at the head of the queue."""
        self._restarts = 0
        """The trainer's restart count when that audit started; a restart loses its state."""
        self._may_begin = False

    def begin(self) -> None:
        """Allow audits, once the trainer has completed work of its own."""
        if not self._may_begin:
            self._may_begin = True
            self._schedule_step(0.0)

    def add(self, request: RepeatWork) -> None:
        """Queue an audit. Accusations go before routine audits."""
        waiting = list(self._waiting)[1:]
        before = (
            sum(queued.is_accused for queued in waiting) if request.is_accused else len(waiting)
        )
        self._waiting.insert(1 + before, request)
        if self._may_begin and len(self._waiting) == 1:
            self._schedule_step(0.0)

    def _schedule_step(self, rest_s: float) -> None:
        if self._waiting:
            job = partial(self._step, self._waiting[0])
            asyncio.get_running_loop().call_later(rest_s, self._queue, job)

    async def _step(self, request: RepeatWork) -> None:
        """Run the next round of an audit, unless it was abandoned or has closed."""
        if not self._waiting or self._waiting[0] is not request:
            return
        if self._is_behind():
            self._may_begin = False
            return
        peer, rest_s, is_done = request.audit.peer, 0.0, True
        try:
            if self._is_open(request.audit):
                is_done = await self._repeat_round(request)
                rest_s = self._results[-1].seconds if self._results else 0.0
        except (TrainerFailed, StorageError) as error:
            _log.warning("audit abandoned", peer=short_id(peer), cause=str(error))
        finally:  # an audit during which the trainer crashed is not retried
            if is_done:
                self._waiting.popleft()
                self._results = []
            self._schedule_step(rest_s)

    async def _repeat_round(self, request: RepeatWork) -> bool:
        """Re-execute the next round, and return whether the audit is over."""
        audit = request.audit
        if self._trainer.restarts != self._restarts:
            self._results, self._restarts = [], self._trainer.restarts
        works = list_work(self._history, audit.peer, audit.first_round, audit.rounds)
        replay_start = None
        if not self._results:
            offer = await self._find_parameters(audit.first_round)
            if offer is None:
                raise StorageError(f"no snapshot for round {audit.first_round} is left")
            replay_start = make_replay_start(self._history, audit.peer, audit.first_round, offer)
            if not works:
                if request.is_accused:  # an auditor's passing verdict would end a probation
                    self._dispatch(WorkRepeated(audit.peer, audit.first_round, is_failed=False))
                return True
        work, is_last = works[len(self._results)], len(self._results) + 1 == len(works)
        await self._fetch_teacher_targets(
            BlobHash(bytes.fromhex(work.update)), RoundIndex(work.round)
        )
        command = Reexecute(work, replay_start, is_last)
        result = await self._trainer.ask(command)
        assert isinstance(result, Reexecuted), f"{result} to Reexecute"
        self._results.append(result)
        if result.is_same and len(self._results) < len(works):
            return False
        if result.is_same is not None:
            self._report(audit, is_failed=not result.is_same)
        return True

    def _report(self, audit: Audit, *, is_failed: bool) -> None:
        results = self._results
        self._dispatch(
            events.Audited(
                peer=audit.peer,
                first_round=audit.first_round,
                rounds=len(results),
                differing=round(max(result.differing for result in results), 6),
                verdict="fail" if is_failed else "pass",
                seconds=round(sum(result.seconds for result in results), 3),
            )
        )
        self._dispatch(WorkRepeated(audit.peer, audit.first_round, is_failed))
