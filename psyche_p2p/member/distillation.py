"""Teachers and students of a round: targets made, told of, checked, waited for (docs/design.md).

A teacher commits to its targets as it does to an update, under the student's batch; a block lists
them only where the committee refuses them. A student trains once its targets are here; the trainer
says what is wrong if they are no good or did not come, and contributes nothing to that round.

Where a teacher has a model of its own, students learn from the data if its targets do not come.
They wait for it ever more rarely then, so that it holds up nobody for long.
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

_RAREST = 8
"""A teacher that is always late is waited for in one of 2^8 rounds."""
_Batch: TypeAlias = tuple[RoundIndex, BatchInterval]
_Targets: TypeAlias = tuple[RoundIndex, BatchInterval, PeerId, BlobHash]


def is_student(config: DistillationConfig, opened: OpenRound, slot: Slot) -> bool:
    """Whether this slot's trainer needs a teacher's targets.

    One whose teacher would have a model of its own learns from the data while there is none.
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
        """And those that only wait for an earlier one of these."""
        self._checked: dict[_Targets, bool | None] = {}
        """Whether targets are good; None while they are being fetched."""
        self._refused: set[_Batch] = set()
        self._late: dict[PeerId, tuple[int, RoundIndex]] = {}
        """Teachers whose last targets did not come in time: how often in a row, and the round from
        which on we wait for them again."""

    def list_lessons(self, opened: OpenRound) -> list[Slot]:
        """The slots of a round whose trainers learn from us."""
        return [
            slot
            for slot in opened.slots
            if slot.teacher == self._me and is_student(self._config, opened, slot)
        ]

    def learn(self, epoch: EpochIndex, opened: OpenRound, slot: Slot) -> None:
        """Train a batch of ours: at once, or when a teacher's targets are here or have not come."""
        train = Train(epoch, opened, slot, None)
        if slot.teacher is None or not is_student(self._config, opened, slot):
            self._ready[opened.round] = train
            self._train_in_order()
            return
        batch = (opened.round, slot.batch)
        self._waiting[batch] = train
        _, waited_from = self._late.get(slot.teacher, (0, opened.round))
        wait_ms = int(self._config.targets_wait_s * 1000) if opened.round >= waited_from else 0
        self._actions.after(wait_ms, self._give_up, batch, slot.teacher)
        for signed in list(self._mempool.commitments_of(opened.round)):
            self.take(signed, opened)

    def take(self, signed: Signed, opened: OpenRound) -> None:
        """Look at a teacher's targets once, if we sit on the committee or learn from them."""
        commitment: Commitment = signed.message
        batch = (opened.round, commitment.batch)
        is_ours = self._me in opened.committee or batch in self._waiting
        if not is_ours or signed.sender == self._me or not _is_targets(signed, opened):
            return
        if needs_targets(self._config, opened.round) and _key(signed) not in self._checked:
            self._checked[_key(signed)] = None
            self._actions.do(FetchTargets(signed, batch in self._waiting))

    def on_held(self, signed: Signed) -> None:
        """Targets are here, and they are good."""
        self._checked[_key(signed)] = True
        batch = (signed.message.round, signed.message.batch)
        if batch in self._waiting:
            self._late.pop(signed.sender, None)
        if self._me in self._config.teachers:
            self._actions.do(CompareTargets(signed))
        self._go_on(batch, signed)

    def on_missing(self, signed: Signed) -> None:
        """They could not be had; the next look asks again."""
        self._checked.pop(_key(signed), None)

    def on_refused(self, signed: Signed, opened: OpenRound, reason: str) -> Refusal | None:
        """They are no good: what we have to say of that, if we are asked."""
        commitment: Commitment = signed.message
        batch = (opened.round, commitment.batch)
        self._checked[_key(signed)] = False
        fault = f"round {opened.round}: targets for batch {commitment.batch}: {reason}"
        self._actions.do(Report(events.PeerFaulted(signed.sender, fault)))
        self._go_on(batch, None if self._config.teachers else signed)
        if self._me not in opened.committee:
            return None
        self._refused.add(batch)
        return refusal_of(commitment, signed.sender)

    def has_refused(self, round_index: RoundIndex, batch: BatchInterval) -> bool:
        """Whether we said that nobody can train this batch."""
        return (round_index, batch) in self._refused

    def forget_before(self, first: RoundIndex) -> None:
        """Nobody needs the targets of a closed round."""
        self._waiting = {k: v for k, v in self._waiting.items() if k[0] >= first}
        self._checked = {k: v for k, v in self._checked.items() if k[0] >= first}
        self._refused = {one for one in self._refused if one[0] >= first}
        self._train_in_order()

    def _give_up(self, batch: _Batch, teacher: PeerId) -> None:
        times, waited_from = self._late.get(teacher, (0, batch[0]))
        if batch in self._waiting and self._config.teachers and batch[0] >= waited_from:
            self._late[teacher] = times + 1, RoundIndex(batch[0] + (1 << min(times, _RAREST)))
        self._go_on(batch, None)

    def _go_on(self, batch: _Batch, targets: Signed | None) -> None:
        train = self._waiting.pop(batch, None)
        if train is not None and targets is not None:
            train = replace(train, lesson=SignedCommitment(targets.message, targets.signature))
        if train is not None:
            self._ready[train.opened.round] = train
            self._train_in_order()

    def _train_in_order(self) -> None:
        """Auditors repeat rounds in their order: a late teacher could else have us convicted."""
        for index in sorted(self._ready):
            if all(index < waiting for waiting, _ in self._waiting):
                self._actions.do(self._ready.pop(index))


def _is_targets(signed: Signed, opened: OpenRound) -> bool:
    """Whether this is what a teacher of the round commits to for one of its students."""
    about = (signed.message.batch, signed.sender)
    return any((slot.batch, slot.teacher) == about for slot in opened.slots)


def _key(signed: Signed) -> _Targets:
    one: Commitment = signed.message
    return one.round, one.batch, signed.sender, one.blob_hash
