"""Distillation within a round: producing, validating and waiting for teacher targets.

A teacher commits to its targets as to an update, under the student's batch; a block lists them only
if the committee refuses them. A student trains once its targets arrive. If they are invalid or
missing, its trainer process reports the error and contributes nothing to that round.

If teachers have their own models, a student whose targets do not arrive trains on the data alone.
It then waits for that teacher with exponential backoff, so the teacher delays no round for long.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TypeAlias

from psyche_p2p import events
from psyche_p2p.config import DistillationConfig
from psyche_p2p.coordinator import Signed
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.refusals import refusal_of
from psyche_p2p.coordinator.state.schedule import needs_targets
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import CompareTargets, FetchTargets, Report, Train
from psyche_p2p.wire import Commitment, Refusal, SignedCommitment
from psyche_p2p.wire.records import OpenRound, Slot

_MAX_BACKOFF_EXPONENT = 8
"""Backoff limit: a teacher that is always late is waited for in one of 2^8 rounds."""
_Batch: TypeAlias = tuple[RoundIndex, BatchInterval]
_Targets: TypeAlias = tuple[RoundIndex, BatchInterval, PeerId, BlobHash]


def is_student(config: DistillationConfig, opened: OpenRound, slot: Slot) -> bool:
    """Return True if this slot's trainer needs teacher targets.

    In a run with named teachers, a slot without a teacher trains on the data alone.
    """
    is_taught = slot.teacher is not None if config.teachers else slot.tier > 0
    return is_taught and needs_targets(config, opened.round)


class Distillation:
    """This peer as a teacher, as a student and as a witness of others' targets."""

    def __init__(
        self, me: PeerId, config: DistillationConfig, mempool: Mempool, actions: Actions
    ) -> None:
        self._me = me
        self._config = config
        self._mempool = mempool
        self._actions = actions
        self._waiting: dict[_Batch, Train] = {}
        """Our batches that wait for their targets."""
        self._ready: dict[RoundIndex, Train] = {}
        """Our batches that wait only for an earlier round's batch."""
        self._checked: dict[_Targets, bool | None] = {}
        """The validity of each teacher's targets; None while they are being fetched."""
        self._refused: set[_Batch] = set()
        self._late: dict[PeerId, tuple[int, RoundIndex]] = {}
        """Per late teacher: its consecutive timeouts, and the next round in which it is awaited."""

    def list_student_slots(self, opened: OpenRound) -> list[Slot]:
        """Return the slots of a round for which this peer is the teacher."""
        return [
            slot
            for slot in opened.slots
            if slot.teacher == self._me and is_student(self._config, opened, slot)
        ]

    def learn(self, epoch: EpochIndex, opened: OpenRound, slot: Slot) -> None:
        """Train one of our batches: at once, or when its targets arrive or time out."""
        train = Train(epoch, opened, slot, None)
        if slot.teacher is None or not is_student(self._config, opened, slot):
            self._ready[opened.round] = train
            self._train_in_order()
            return
        batch = (opened.round, slot.batch)
        self._waiting[batch] = train
        _, waited_from = self._late.get(slot.teacher, (0, opened.round))
        wait_ms = int(self._config.targets_wait_s * 1000) if opened.round >= waited_from else 0
        self._actions.after(wait_ms, self._on_timeout, batch, slot.teacher)
        for signed in list(self._mempool.commitments_of(opened.round)):
            self.take(signed, opened)

    def take(self, signed: Signed, opened: OpenRound) -> None:
        """Fetch a teacher's targets once, if this peer is a witness or their student."""
        commitment: Commitment = signed.message
        batch = (opened.round, commitment.batch)
        is_ours = self._me in opened.committee or batch in self._waiting
        if not is_ours or signed.sender == self._me or not _is_targets(signed, opened):
            return
        if needs_targets(self._config, opened.round) and _key(signed) not in self._checked:
            self._checked[_key(signed)] = None
            self._actions.do(FetchTargets(signed, batch in self._waiting))

    def on_held(self, signed: Signed) -> None:
        """Handle targets that were fetched and are valid."""
        self._checked[_key(signed)] = True
        batch = (signed.message.round, signed.message.batch)
        if batch in self._waiting:
            self._late.pop(signed.sender, None)
        if self._me in self._config.teachers:
            self._actions.do(CompareTargets(signed.sender, signed.message))
        self._release(batch, signed)

    def on_missing(self, signed: Signed) -> None:
        """Handle a failed fetch; the next poll retries it."""
        self._checked.pop(_key(signed), None)

    def on_refused(self, signed: Signed, opened: OpenRound, reason: str) -> Refusal | None:
        """Handle invalid targets. Return the Refusal to publish if this peer is a witness."""
        commitment: Commitment = signed.message
        batch = (opened.round, commitment.batch)
        self._checked[_key(signed)] = False
        fault = f"round {opened.round}: targets for batch {commitment.batch}: {reason}"
        self._actions.do(Report(events.PeerFaulted(signed.sender, fault)))
        self._release(batch, None if self._config.teachers else signed)
        if self._me not in opened.committee:
            return None
        self._refused.add(batch)
        return refusal_of(commitment, signed.sender)

    def has_refused(self, round_index: RoundIndex, batch: BatchInterval) -> bool:
        """Return True if this peer refused the targets for this batch."""
        return (round_index, batch) in self._refused

    def forget_before(self, first: RoundIndex) -> None:
        """Drop the state of closed rounds."""
        self._waiting = {k: v for k, v in self._waiting.items() if k[0] >= first}
        self._checked = {k: v for k, v in self._checked.items() if k[0] >= first}
        self._refused = {batch for batch in self._refused if batch[0] >= first}
        self._train_in_order()

    def _on_timeout(self, batch: _Batch, teacher: PeerId) -> None:
        times, waited_from = self._late.get(teacher, (0, batch[0]))
        if batch in self._waiting and self._config.teachers and batch[0] >= waited_from:
            self._late[teacher] = (
                times + 1,
                RoundIndex(batch[0] + (1 << min(times, _MAX_BACKOFF_EXPONENT))),
            )
        self._release(batch, None)

    def _release(self, batch: _Batch, targets: Signed | None) -> None:
        train = self._waiting.pop(batch, None)
        if train is not None and targets is not None:
            train = replace(
                train, targets_commitment=SignedCommitment(targets.message, targets.signature)
            )
        if train is not None:
            self._ready[train.opened.round] = train
            self._train_in_order()

    def _train_in_order(self) -> None:
        """Start ready batches in round order: an update may look ahead by the one before."""
        for index in sorted(self._ready):
            if all(index < waiting for waiting, _ in self._waiting):
                self._actions.do(self._ready.pop(index))


def _is_targets(signed: Signed, opened: OpenRound) -> bool:
    """Return True if this is a teacher's commitment for one of its students in the round."""
    about = (signed.message.batch, signed.sender)
    return any((slot.batch, slot.teacher) == about for slot in opened.slots)


def _key(signed: Signed) -> _Targets:
    commitment: Commitment = signed.message
    return commitment.round, commitment.batch, signed.sender, commitment.blob_hash
