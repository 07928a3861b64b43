"""Doing a trainer's work again: what it said follows from the run's log, or it did other work.

An honest trainer's votes follow from public things alone: the parameters, its batches, its earlier
votes since the last round at which all private memory ended. A repetition in float32 gives all but
a few of the same votes; one wrong sample of eight in a single round changes a sixth and more.

Large models may be trained in bfloat16, and then a fifth of honest votes differ, too. But those are
votes that hardly came about, or hardly did not. So each is weighed by how far we were from giving
it, and the whole is compared with the same sum for our own repetition in bfloat16
(docs/assumptions.md has the margins).
"""

from __future__ import annotations

import gc
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from psyche_p2p.blobs import BlobStore, Update, read_dense, read_layout, read_update
from psyche_p2p.codec import SignUpdate
from psyche_p2p.coordinator.state.schedule import learning_rate_from_bits
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import BatchInterval, BlobHash, Tier
from psyche_p2p.model.nn.gradients import Precision, may_use_bfloat16
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.model.spec.tiers import slice_state, tier_width
from psyche_p2p.optim.optimizer import OptimizerState
from psyche_p2p.train.devices.memory import require_audit_memory, return_freed_memory
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ipc.messages import Apply, Beginning, Repeat, Repeated, Train, Work
from psyche_p2p.train.state import TrainingState, open_beside
from psyche_p2p.train.targets_io import load_lesson
from psyche_p2p.train.trainer import Trainer, open_contributions

SAME = 0.01
"""If no more of a round's votes differ than this, it was this work."""
HONEST_DISTANCE, LYING_DISTANCE = 3.0, 6.0
"""How far from ours other votes may be for it, and must be for it not to be, in what half the
precision makes of ours. In between nobody can tell."""
OpenState = Callable[[BasePrecision], TrainingState]
"""Makes a model to do others' work with: of adapters, beside the run's model in this precision."""
_EARLIER_EPOCH = -1  # any will do for the round before a window
_EXACT = 0.001
"""If no more votes differ than this, its trainer does not compute in half the precision."""
_ROUNDED = 0.0001
"""How far from ours each vote may be in any case: a window's first round has very few."""


class AuditExecutor:
    """What a trainer process repeats of others' work; it distrusts whoever did other work."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._auditor: Auditor | None = None

    def repeat(self, command: Repeat) -> Repeated:
        """Do a round again, from its beginning or after the last one."""
        began, replay_start, store = time.monotonic(), command.replay_start, self._state.store
        if replay_start is not None:
            self._auditor = None  # it takes more memory than our own model
            open_state = partial(self._open, find_tier(store, command.work))
            self._auditor = Auditor(open_state, store, command.work)
            self._auditor.begin(replay_start)
        if self._auditor is None:
            raise ModelError(f"round {command.work.round} cannot be repeated without a beginning")
        found = self._auditor.repeat(command.work)
        if found.is_same is False:
            producer = read_layout(store.read(_hash(command.work.said))).header.producer
            culprit = command.work.settled.principal_of(producer)
            assert culprit is not None, "the log has no update without its trainer"
            self._state.optimizer.distrust.on_other_work(culprit)
        if command.is_last or not found.is_same:
            self._auditor = None
        return replace(found, seconds=time.monotonic() - began)

    def _open(self, tier: Tier, base: BasePrecision) -> TrainingState:
        if tier < self._state.tier:
            raise ModelError(f"work at tier {tier} takes more of the model than we hold")
        gc.collect()
        return_freed_memory(self._state.device)
        require_audit_memory(self._state.config, tier, self._state.device, base)
        return open_beside(self._state, tier, base)


class Auditor:
    """Repeats a trainer's rounds one after the other, with the run's parameters as it had them.

    When it began a round, up to `pipeline_depth` rounds before it were not applied yet, and it may
    have forgotten its earlier work: its process died, or the log left some of that out. Its updates
    say so, and are believed: whoever says it falsely gets other votes than we.

    Beside adapters it holds the model in the precision that the trainer says it has: another would
    give other votes, and a trainer may come back with another.
    """

    def __init__(self, open_state: OpenState, store: BlobStore, first: Work) -> None:
        self._open = open_state
        self._base = _find_base(store, first)
        self._set_up(open_state(self._base))
        self._half: OptimizerState | None = None
        """What we would remember in half the precision, where its trainer seems to use that."""
        self._unapplied: deque[Apply] = deque()

    def _set_up(self, state: TrainingState) -> None:
        model, self._state = state.model, state
        self._trainers = {one: _open_trainer(state, one) for one in Precision}
        self._may_be_half = may_use_bfloat16((*model.parameters(), *model.buffers()))

    def begin(self, replay_start: Beginning) -> None:
        """Stand where the trainer stood; it may not have had the round before yet."""
        optimizer, before = self._state.optimizer, replay_start.before
        optimizer.forget()
        self._half = None
        self._unapplied.clear()
        arrays = read_dense(read_layout(self._state.store.read(_hash(replay_start.parameters))))
        tensors = {name: torch.from_numpy(array.copy()) for name, array in arrays.items()}
        cut = slice_state(tensors, tier_width(self._state.config.model, self._state.tier))
        for name, master in optimizer.masters.items():
            master.copy_(cut[name])
        for settled in replay_start.settled:
            self._apply(settled)
        if before is not None:
            rate = learning_rate_from_bits(before.learning_rate_bits)
            contributions = open_contributions(self._state.store, before)
            optimizer.undo(contributions, rate, before.stretch, before.fault_bound)
            self._unapplied.append(before)
            if replay_start.said and self._is_of_our_tier(replay_start.said):
                optimizer.begin_round(_EARLIER_EPOCH, before.round, rate, before.stretch)
                optimizer.say(before.round, self._read(replay_start.said).votes)

    def repeat(self, work: Work) -> Repeated:
        """Train a round's batch again, and go on from what was said; after a lie that is no use."""
        base = _find_base(self._state.store, work)
        if base is not self._base:
            moment, self._base = self._state.optimizer.leave(), base
            self._set_up(self._open(base))
            self._state.optimizer.return_to(moment)
        update = self._read(work.said)
        self._unapplied.extend(work.missed)
        earliest = work.round - self._state.config.rounds.pipeline_depth
        while self._unapplied and self._unapplied[0].round < max(
            earliest, update.header.param_round
        ):
            self._apply(self._unapplied.popleft())
        if update.header.is_fresh:
            self._state.optimizer.forget()
            self._half = None
        self._unapplied.append(work.settled)
        return self._compare(work, update)

    def _compare(self, work: Work, update: Update) -> Repeated:
        """Do the work from here; where its votes differ, in half the precision as well.

        How far that alone gets from ours is the unit in which we measure how far its trainer is.
        """
        optimizer, said = self._state.optimizer, update.votes
        begun = optimizer.leave() if self._may_be_half else None
        differing = _count_differing(self._train(work, Precision.FLOAT32), said) / max(1, len(said))
        half, distance = None, None
        if begun is not None and differing > _EXACT:
            distance, exact = optimizer.measure_distance(said), optimizer.leave()
            if self._half is not None:
                begun = replace(begun, momentum=self._half.momentum, unsaid=self._half.unsaid)
            optimizer.return_to(begun)
            votes = self._train(work, Precision.BFLOAT16)
            optimizer.say(work.round, said)
            half = optimizer.leave()
            optimizer.return_to(exact)
            distance /= optimizer.measure_distance(votes) + _ROUNDED * max(1, len(said))
        optimizer.say(work.round, said)
        self._half, is_same = half, _find_verdict(differing, distance)
        is_fresh = update.header.is_fresh
        return Repeated(work.round, len(said), differing, is_fresh, is_same, 0.0, distance)

    def _train(self, work: Work, precision: Precision) -> SignUpdate:
        """The votes that the work gives, with the same lesson if its trainer had one."""
        state, batch = self._state, BatchInterval(work.batch_start, work.batch_end)
        data_bt = torch.as_tensor(state.samples.train_samples(batch)).to(state.device)
        teacher, targets = self._find_lesson(work)
        command = Train(
            epoch=work.epoch,
            round=work.round,
            batch_start=work.batch_start,
            batch_end=work.batch_end,
            learning_rate_bits=work.settled.learning_rate_bits,
            teacher=teacher,
            targets=targets,
            stretch=work.settled.stretch,
        )
        state.optimizer.dtype = precision.dtype
        tokens_bt, taught = load_lesson(state, command, data_bt)
        self._trainers[precision].take_steps(tokens_bt, command, taught)
        return state.optimizer.choose_votes()

    def _find_lesson(self, work: Work) -> tuple[str, str]:
        """Whose targets the trainer had, and their blob; witnesses have checked that."""
        lesson = read_layout(self._state.store.read(_hash(work.said))).header.lesson
        if lesson is None:
            return "", ""
        targets = lesson.commitment.blob_hash
        teacher = read_layout(self._state.store.read(targets)).header.producer
        return teacher or "", targets.hex()

    def _apply(self, settled: Apply) -> None:
        rate = learning_rate_from_bits(settled.learning_rate_bits)
        contributions = open_contributions(self._state.store, settled)
        self._state.optimizer.apply(
            settled.round, contributions, rate, settled.stretch, settled.fault_bound
        )

    def _is_of_our_tier(self, blob: str) -> bool:
        return read_layout(self._state.store.read(_hash(blob))).header.tier == self._state.tier

    def _read(self, blob: str) -> Update:
        if not self._is_of_our_tier(blob):
            raise ModelError("its trainer has come back with another part of the model")
        return read_update(read_layout(self._state.store.read(_hash(blob))))


def _open_trainer(state: TrainingState, precision: Precision) -> Trainer:
    def say_nothing(_: object) -> None:
        """Nobody waits for news of an audit."""

    maker = GradientAccumulator(
        state.config, state.model, state.tier, state.micro_batch, say_nothing, precision
    )
    return Trainer(state, say_nothing, maker)


def find_tier(store: BlobStore, work: Work) -> Tier:
    """At which tier this was done: its trainer may have come back with another."""
    return read_layout(store.read(_hash(work.said))).header.tier


def _find_base(store: BlobStore, work: Work) -> BasePrecision:
    """In which precision its trainer says it has the model beside adapters."""
    said = read_layout(store.read(_hash(work.said))).header.base_precision
    return BasePrecision(said) if said else BasePrecision.FLOAT32


def _find_verdict(differing: float, distance: float | None) -> bool | None:
    """Whether it was this work; None if that cannot be told."""
    if differing <= SAME:
        return True
    if distance is None:
        return False
    return None if HONEST_DISTANCE < distance <= LYING_DISTANCE else distance <= HONEST_DISTANCE


def _hash(blob: str) -> BlobHash:
    return BlobHash(bytes.fromhex(blob))


def _count_differing(ours: SignUpdate, theirs: SignUpdate) -> int:
    return len(np.setxor1d(_list_signed(ours), _list_signed(theirs), assume_unique=True))


def _list_signed(votes: SignUpdate) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
    """Each vote as a number of its own."""
    signed: np.ndarray[tuple[int], np.dtype[np.int64]] = 2 * votes.positions + votes.down
    return signed
