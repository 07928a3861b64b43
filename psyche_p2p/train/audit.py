"""Audits by re-execution: a trainer's sign updates must be reproducible from the block log.

An honest update depends only on public inputs: the weights, the trainer's batches, and its earlier
updates since the last optimizer reset. An fp32 re-execution reproduces all but a few signs, while
one wrong sample of eight in a single round changes a sixth or more.

Large models may be trained in bf16, and then a fifth of honest signs differ too, but only those
near the selection threshold. So each differing sign is weighted by our distance from emitting it,
and the sum is compared with that of our own bf16 re-execution (docs/concepts/threat-model.md has
the margins).
"""

from __future__ import annotations

import gc
import math
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from psyche_p2p.blobs import BlobStore, Update, read_dense, read_layout
from psyche_p2p.codec import SignUpdate, join_signs
from psyche_p2p.coordinator.state.schedule import learning_rate_from_bits
from psyche_p2p.errors import LocalError, ResourceError
from psyche_p2p.ids import BlobHash, PeerId
from psyche_p2p.model.nn.gradients import Precision, may_use_bfloat16
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.model.spec.tiers import as_tier, slice_state, tier_width
from psyche_p2p.optim.optimizer import OptimizerState
from psyche_p2p.train.devices.memory import require_audit_memory, return_freed_memory
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ipc.messages import (
    Apply,
    Reexecute,
    Reexecuted,
    ReplayStart,
    Suspended,
    Train,
    Work,
)
from psyche_p2p.train.ipc.rounds import open_signs
from psyche_p2p.train.slices import SlicedCall
from psyche_p2p.train.state import TrainingState, open_beside
from psyche_p2p.train.targets_io import load_student_batch
from psyche_p2p.train.trainer import Trainer, apply_round, undo_round
from psyche_p2p.wire import BlobHeader, SignedCommitment

SAME = 0.01
"""An audited round passes if at most this fraction of its signs differ."""
HONEST_DISTANCE = 3.0
"""The distance that rounding explains, in units of our own bf16 error (see `add_doubt`)."""
AMPLIFICATION, _AMPLIFYING_STEPS = 7.0, (2, 16)
"""The factor on the distance that an accusation needs: 1 up to 2 local steps, rising to 7 at 16.

Local steps amplify rounding errors along a few directions, so one replica can drift much farther
than another: an honest trainer has reached a distance of 8.5 (docs/benchmarks.md).
"""
_CHAOTIC = 1 / (2 * HONEST_DISTANCE)
"""The bf16 error per sign beyond which a pass proves nothing: other data is about 1 away."""
OpenState = Callable[[BasePrecision], TrainingState]
"""Builds the model for an audit; for LoRA, with the base model in the given precision."""
SLICE_S = 0.01
"""A slice ends with the first micro-batch or step after this time, which amortizes its command."""
_EARLIER_EPOCH = -1  # any will do for the round before a window
_EXACT = 0.001
"""If at most this fraction of signs differ, the trainer did not compute in bf16."""
_BY_CHANCE = 3
"""Differing signs that may be absent by chance, so a small update cannot rule bf16 out."""
_ROUNDED = 0.0001
"""A floor on the bf16 error per sign: a window's first round has very few signs."""


class AuditExecutor:
    """The trainer process's side of audits; it reports the peers that fail one."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._auditor: Auditor | None = None
        self._call = SlicedCall[Reexecuted](state.device)
        self._seconds = 0.0  # of the current round's slices

    def run_slice(self, command: Reexecute) -> Reexecuted | Suspended:
        """Run the next slice of `reexecute`; a command that is not resumed replaces the last."""
        if not command.is_resumed:
            self._call.start(partial(self.reexecute, command))
            self._seconds = 0.0
        elif not self._call.is_suspended:
            raise LocalError(f"no re-execution of round {command.work.round} is suspended")
        began = time.monotonic()
        result = self._call.resume(SLICE_S)
        self._seconds += time.monotonic() - began
        return Suspended() if result is None else replace(result, seconds=self._seconds)

    def reexecute(self, command: Reexecute) -> Reexecuted:
        """Re-execute a round, from `replay_start` or continuing from the previous command."""
        replay_start, store = command.replay_start, self._state.store
        if replay_start is not None:
            self._auditor = None  # it takes more memory than our own model
            open_state = partial(self._open, read_header(store, command.work), command.micro_batch)
            self._auditor = Auditor(open_state, store, command.work, self._call.pause)
            self._auditor.begin(replay_start)
        if self._auditor is None:
            raise LocalError(f"round {command.work.round} cannot be re-executed without a start")
        result = self._auditor.reexecute(command.work)
        if not result.is_same:
            producer = read_header(store, command.work).producer
            culprit = command.work.settled.closed.principal_of(producer)
            assert culprit is not None, "the log has no update without its trainer"
            self._state.optimizer.reputation.on_failed_audit(culprit)
        if command.is_last or not result.is_same:
            self._auditor = None
        return result

    def _open(self, header: BlobHeader, micro_batch: int, base: BasePrecision) -> TrainingState:
        tier, helper = header.tier, header.helper
        if tier < self._state.tier:
            raise ResourceError(f"work at tier {tier} takes more of the model than we hold")
        gc.collect()
        return_freed_memory(self._state.device)
        require_audit_memory(*as_tier(self._state.config, tier, helper), self._state.device, base)
        fitting = self._state.micro_batch
        state = open_beside(
            replace(self._state, peer=PeerId(header.producer or ""), helper=helper), tier, base
        )
        return replace(state, micro_batch=min(fitting, micro_batch or fitting))


class Auditor:
    """A replica of an audited trainer, which re-executes its rounds in order.

    When the trainer began a round, up to `pipeline_depth` earlier rounds were not applied yet, and
    its optimizer state may have been reset: its process died, or the log omitted some of its work.
    The update's header states both, and is trusted: a false claim gives other signs than ours.

    For LoRA the base model is held in the precision that the header states: another would give
    other signs, and a trainer may rejoin with another.

    `pause` is called between micro-batches, optimizer steps and applied rounds.
    """

    def __init__(
        self,
        open_state: OpenState,
        store: BlobStore,
        first: Work,
        pause: Callable[[], None] = lambda: None,
    ) -> None:
        self._open = open_state
        self._pause = pause
        self._base = _find_base(store, first)
        self._state = open_state(self._base)
        self._trainers = _open_trainers(self._state, pause)
        self._bf16_state: OptimizerState | None = None
        """The optimizer state of our bf16 re-execution, if the trainer appears to use bf16."""
        self._doubt = 0.0
        self._unapplied: deque[Apply] = deque()

    @property
    def _may_be_bf16(self) -> bool:
        model = self._state.model
        return may_use_bfloat16((*model.parameters(), *model.buffers()))

    def begin(self, replay_start: ReplayStart) -> None:
        """Restore the trainer's starting state; the preceding round may not have been applied."""
        optimizer, before = self._state.optimizer, replay_start.before
        optimizer.reset_state()
        self._bf16_state, self._doubt = None, 0.0
        self._unapplied.clear()
        arrays = read_dense(read_layout(self._state.store.read(replay_start.parameters)))
        tensors = {name: torch.from_numpy(array.copy()) for name, array in arrays.items()}
        cut = slice_state(tensors, tier_width(self._state.config.model, self._state.tier))
        for name, master in optimizer.masters.items():
            master.copy_(cut[name])
        for settled in replay_start.settled:
            self._pause()
            apply_round(self._state, settled)
        if before is not None:
            rate = learning_rate_from_bits(before.closed.learning_rate_bits)
            undo_round(self._state, before)
            self._unapplied.append(before)
            if replay_start.update and self._is_of_our_tier(replay_start.update):
                optimizer.begin_round(
                    _EARLIER_EPOCH, before.closed.round, rate, before.closed.stretch
                )
                optimizer.commit_update(before.closed.round, self._read(replay_start.update).signs)

    def reexecute(self, work: Work) -> Reexecuted:
        """Re-execute a round, and continue from the published update; not valid after a failure."""
        if not self._is_of_our_tier(work.update.blob_hash):  # the log fixes it for the window
            return Reexecuted(work.round, 0, 1.0, is_fresh=False, is_same=False, seconds=0.0)
        base = _find_base(self._state.store, work)
        if base is not self._base:
            saved, self._base = self._state.optimizer.state_dict(), base
            self._state = self._open(base)
            self._trainers = _open_trainers(self._state, self._pause)
            self._state.optimizer.load_state_dict(saved)
        update = self._read(work.update.blob_hash)
        self._unapplied.extend(work.missed)
        earliest = work.round - self._state.config.rounds.pipeline_depth
        while self._unapplied and self._unapplied[0].closed.round < max(
            earliest, update.header.param_round
        ):
            self._pause()
            apply_round(self._state, self._unapplied.popleft())
        if update.header.is_fresh:
            self._state.optimizer.reset_state()
            self._bf16_state = None
        self._unapplied.append(work.settled)
        return self._compare(work, update)

    def _compare(self, work: Work, update: Update) -> Reexecuted:
        """Re-execute the work in fp32 and, if its signs differ, in bf16 as well.

        The trainer's distance is measured in units of the distance between our two results. Local
        steps amplify rounding errors, so with them even a float32 model is judged in this way.
        """
        optimizer, published = self._state.optimizer, update.signs
        steps = self._state.config.optimizer.local_steps * work.settled.closed.stretch
        begun = optimizer.state_dict() if self._may_be_bf16 or steps > 1 else None
        count = max(1, len(published))
        unseen = _BY_CHANCE / count if self._may_be_bf16 else 0.0
        exact_signs = self._train(work, Precision.FLOAT32)
        differing = _count_differing(exact_signs, published) / count
        bf16_state, distance, is_conclusive = None, None, True
        if begun is not None and differing + unseen > _EXACT:
            distance, exact = optimizer.measure_distance(published), optimizer.state_dict()
            if self._bf16_state is not None:
                begun = replace(
                    begun, momentum=self._bf16_state.momentum, residual=self._bf16_state.residual
                )
            optimizer.load_state_dict(begun)
            bf16_signs = self._train(work, Precision.BFLOAT16)
            optimizer.commit_update(work.round, published)
            bf16_state = optimizer.state_dict()
            optimizer.load_state_dict(exact)
            rounding = optimizer.measure_distance(bf16_signs) + _ROUNDED * count
            distance /= rounding
            is_doubtful = steps > 1 and distance > HONEST_DISTANCE
            is_conclusive = differing <= SAME or not (is_doubtful or rounding > _CHAOTIC * count)
        optimizer.commit_update(work.round, published)
        self._bf16_state = bf16_state
        self._doubt = add_doubt(self._doubt, differing, distance, steps)
        is_fresh, is_same = update.header.is_fresh, self._doubt <= HONEST_DISTANCE
        return Reexecuted(
            work.round, len(published), differing, is_fresh, is_same, 0.0, distance, is_conclusive
        )

    def _train(self, work: Work, precision: Precision) -> SignUpdate:
        """Compute the work's sign update, with the teacher targets that the trainer used."""
        state, batch, closed = self._state, work.update.batch, work.settled.closed
        data_bt = torch.as_tensor(state.samples.train_samples(batch)).to(state.device)
        teacher, signed = self._find_targets(work)
        command = Train(
            work.epoch,
            work.round,
            batch,
            closed.learning_rate_bits,
            teacher,
            signed,
            closed.stretch,
        )
        state.optimizer.dtype = precision.dtype
        tokens_bt, student_loss = load_student_batch(state, command, data_bt)
        self._trainers[precision].take_steps(tokens_bt, command, student_loss)
        return state.optimizer.choose_signs()

    def _find_targets(self, work: Work) -> tuple[PeerId | None, SignedCommitment | None]:
        """Return the teacher and its commitment that the update names, as verified by witnesses."""
        store = self._state.store
        signed = read_header(store, work).targets_commitment
        if signed is None:
            return None, None
        return read_layout(store.read(signed.commitment.blob_hash)).header.producer, signed

    def _is_of_our_tier(self, blob: BlobHash) -> bool:
        header = read_layout(self._state.store.read(blob)).header
        return (header.tier, header.helper) == (self._state.tier, self._state.helper)

    def _read(self, blob: BlobHash) -> Update:
        update = open_signs(self._state.store, self._state.aggregator, blob)
        return Update(update.header, update.layout, join_signs(list(update.signs.segments())))


def _open_trainers(state: TrainingState, pause: Callable[[], None]) -> dict[Precision, Trainer]:
    """Build a trainer for each precision, which pauses instead of reporting its progress."""

    def open_trainer(precision: Precision) -> Trainer:
        accumulator = GradientAccumulator(
            state.config, state.model, state.micro_batch, lambda _: None, precision, pause=pause
        )
        return Trainer(state, lambda _: pause(), accumulator)

    return {precision: open_trainer(precision) for precision in Precision}


def read_header(store: BlobStore, work: Work) -> BlobHeader:
    """Return the header of the work's update; its trainer may have changed its tier since."""
    return read_layout(store.read(work.update.blob_hash)).header


def _find_base(store: BlobStore, work: Work) -> BasePrecision:
    """Return the precision of the LoRA base model that the update's header states."""
    stated = read_header(store, work).base_precision
    return BasePrecision(stated) if stated else BasePrecision.FLOAT32


def add_doubt(doubt: float, differing: float, distance: float | None, steps: int = 1) -> float:
    """Return an audit's doubt after a round of `steps` steps; it fails above `HONEST_DISTANCE`.

    Doubt is the cumulative sum (CUSUM) of distance beyond `HONEST_DISTANCE`: one round at twice
    that fails, and so do several at less. Where rounding is ruled out, any mismatch fails.
    """
    if differing <= SAME:
        return doubt
    if distance is None:
        return math.inf
    factor = float(np.interp(steps, _AMPLIFYING_STEPS, (1, AMPLIFICATION)))
    return max(0.0, doubt + distance / factor - HONEST_DISTANCE)


def _count_differing(ours: SignUpdate, theirs: SignUpdate) -> int:
    return len(np.setxor1d(_list_signed(ours), _list_signed(theirs), assume_unique=True))


def _list_signed(signs: SignUpdate) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
    """Encode each (position, sign) pair as a distinct integer."""
    signed: np.ndarray[tuple[int], np.dtype[np.int64]] = 2 * signs.positions + signs.down
    return signed
