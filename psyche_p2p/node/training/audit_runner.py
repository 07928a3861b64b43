"""Doing others' work again beside our own, as the run's log draws it: one round at a time.

The trainer rests from audits for as long as each of their rounds took, and does what else is asked
of it in between. So its own work waits for another's batch at the most. Who has just come, for whom
others may not wait, does its own work first; and so does whoever came too late with it, or audits
could cost an honest peer its place.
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
from psyche_p2p.train.ipc.messages import Apply, Beginning, Repeat, Repeated, Work
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import Audit, ClosedRound
from psyche_p2p.wire.requests import ParameterOffer

Job: TypeAlias = Callable[[], Awaitable[None]]
_log = get_logger(__name__)


def list_work(history: RoundHistory, peer: PeerId, first: RoundIndex, most: int) -> list[Work]:
    """A trainer's first rounds of work in the window that begins here, whichever it left out."""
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
            said=own.blob_hash.hex(),
            missed=tuple(missed),
        )
        works.append(work)
        missed.clear()
    return works


def find_beginning(
    history: RoundHistory, peer: PeerId, first: RoundIndex, offer: ParameterOffer
) -> Beginning:
    """How to stand where a trainer stood before this round, with parameters of it or older ones."""
    rounds = map(history.round, map(RoundIndex, range(offer.param_round, first)))
    settled = tuple(make_apply(one) for one in rounds if one is not None)
    if history.is_new_epoch(first):
        return Beginning(offer.blob_hash.hex(), settled)
    before = history.round(RoundIndex(first - 1))
    if before is None:
        raise StorageError(f"round {first - 1} is not known here any more")
    own = _find_update(before, peer)
    said = "" if own is None else own.blob_hash.hex()
    return Beginning(offer.blob_hash.hex(), settled, make_apply(before), said)


def _find_update(closed: ClosedRound, peer: PeerId) -> AttestedBlob | None:
    return next((one for one in closed.work if one.trainer == peer), None)


class Repeater(Protocol):
    """The trainer, and how often it had to be started again."""

    restarts: int

    async def ask(self, command: Repeat) -> object:
        """Have a round done again."""


class AuditRunner:
    """Does one audit after the other, each round a job of its own for the trainer's worker."""

    def __init__(
        self,
        trainer: Repeater,
        history: RoundHistory,
        find_parameters: Callable[[RoundIndex], Awaitable[ParameterOffer | None]],
        fetch_lesson: Callable[[BlobHash, RoundIndex], Awaitable[None]],
        is_open: Callable[[Audit], bool],
        is_behind: Callable[[], bool],
        queue: Callable[[Job], None],
        tell: Callable[[Input | events.Event], None],
    ) -> None:
        self._trainer = trainer
        self._history = history
        self._find_parameters = find_parameters
        self._fetch_lesson = fetch_lesson
        self._is_open = is_open
        self._is_behind = is_behind
        self._queue = queue
        self._tell = tell
        self._waiting: deque[RepeatWork] = deque()
        self._found: list[Repeated] = []
        """Of the first that waits."""
        self._restarts = 0
        """Of the trainer, when these were begun: another one does not remember them."""
        self._may_begin = False

    def begin(self) -> None:
        """The trainer has done some work of its own."""
        if not self._may_begin:
            self._may_begin = True
            self._go_on_in(0.0)

    def add(self, asked: RepeatWork) -> None:
        """Do this audit in its turn; an accusation is judged before we look for others."""
        waiting = list(self._waiting)[1:]
        before = sum(one.is_accused for one in waiting) if asked.is_accused else len(waiting)
        self._waiting.insert(1 + before, asked)
        if self._may_begin and len(self._waiting) == 1:
            self._go_on_in(0.0)

    def _go_on_in(self, rest_s: float) -> None:
        if self._waiting:
            job = partial(self._go_on, self._waiting[0])
            asyncio.get_running_loop().call_later(rest_s, self._queue, job)

    async def _go_on(self, asked: RepeatWork) -> None:
        """One round of an audit, unless it was given up, or is of no use any more."""
        if not self._waiting or self._waiting[0] is not asked:
            return
        if self._is_behind():
            self._may_begin = False
            return
        peer, rest_s, is_done = asked.audit.peer, 0.0, True
        try:
            if self._is_open(asked.audit):
                is_done = await self._repeat_round(asked)
                rest_s = self._found[-1].seconds if self._found else 0.0
        except (TrainerFailed, StorageError) as error:
            _log.warning("work cannot be repeated", peer=short_id(peer), cause=str(error))
        finally:  # also where the trainer died over it: that is not tried again
            if is_done:
                self._waiting.popleft()
                self._found = []
            self._go_on_in(rest_s)

    async def _repeat_round(self, asked: RepeatWork) -> bool:
        """Whether that was all; then it has been told what came of it."""
        audit = asked.audit
        if self._trainer.restarts != self._restarts:
            self._found, self._restarts = [], self._trainer.restarts
        works = list_work(self._history, audit.peer, audit.first_round, audit.rounds)
        replay_start = None
        if not self._found:
            offer = await self._find_parameters(audit.first_round)
            if offer is None:
                raise StorageError(f"no parameters of round {audit.first_round} are here any more")
            replay_start = find_beginning(self._history, audit.peer, audit.first_round, offer)
            if not works:
                if asked.is_accused:  # an auditor's passing verdict would end a probation
                    self._tell(WorkRepeated(audit.peer, audit.first_round, is_failed=False))
                return True
        work, is_last = works[len(self._found)], len(self._found) + 1 == len(works)
        await self._fetch_lesson(BlobHash(bytes.fromhex(work.said)), RoundIndex(work.round))
        command = Repeat(work, replay_start, is_last)
        found = await self._trainer.ask(command)
        assert isinstance(found, Repeated), f"{found} to Repeat"
        self._found.append(found)
        if found.is_same and len(self._found) < len(works):
            return False
        if found.is_same is not None:
            self._say(audit, is_failed=not found.is_same)
        return True

    def _say(self, audit: Audit, *, is_failed: bool) -> None:
        found = self._found
        self._tell(
            events.Audited(
                peer=audit.peer,
                first_round=audit.first_round,
                rounds=len(found),
                differing=round(max(one.differing for one in found), 6),
                verdict="fail" if is_failed else "pass",
                seconds=round(sum(one.seconds for one in found), 3),
            )
        )
        self._tell(WorkRepeated(audit.peer, audit.first_round, is_failed))
