"""Audits by re-execution: a published update must follow from the block log.

The auditor rebuilds the replicated state of one round, and computes that round's update x again.
The published update p is rounded, so its distance is the error that rounding does not explain:

    distance^2 = sum_b w_b * (|p_b - x_b|^2 - |round(x_b) - x_b|^2) / sum_b w_b * |x_b|^2

For a trainer that rounded x + e this is about |e| / |x|, whatever the bits. `round` takes the
published grid of block b, unless that is much coarser than ours: a huge grid would explain
anything. w_b = 1 / (|x_b|^2 + a floor), since the optimizers move small and large blocks alike.
"""

from __future__ import annotations

import gc
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray

from psyche_p2p.blobs import read_dense, read_layout
from psyche_p2p.codec import Quantized, Stripe, quantize
from psyche_p2p.codec.grid import STEPS
from psyche_p2p.errors import LocalError, ResourceError, StorageError
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.model.spec.tiers import as_tier
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.train.devices.memory import require_audit_memory, return_freed_memory
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ipc.messages import Previous, Reexecute, Reexecuted, Suspended, Train, Work
from psyche_p2p.train.ipc.rounds import read_update
from psyche_p2p.train.slices import SlicedCall
from psyche_p2p.train.state import TrainingState, open_beside
from psyche_p2p.train.step import (
    apply_round,
    compute_update,
    count_tokens,
    load_start,
    pack_stripe,
    quantize_update,
)
from psyche_p2p.train.targets_io import load_student_batch
from psyche_p2p.wire import BlobHeader

MIN_LIMIT = 0.2
"""A distance that always passes. Honest bf16 lies at about 0.04, and other data at 1.3."""
_ROUTED_LIMIT = 0.75
"""The least limit with experts: a trainer's rounding may flip routes where ours flips none."""
_MARGIN, _LOCAL_STEPS_MARGIN = 4, 8
"""The limit in units of our own bf16 error, which local steps amplify unevenly."""
FAR = 10.0
"""The largest distance reported, which is also that of a header that contradicts the log."""
_BLOCK_FLOOR = 0.1  # of the mean squared norm of a block
SLICE_S = 0.01
"""A slice ends with the first micro-batch or step after this time, which amortizes its command."""


class AuditExecutor:
    """The trainer process's side of audits, which run on a second model."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._beside: tuple[object, TrainingState] | None = None
        """The second model, and the kind of work that it was built for."""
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
        """Re-execute one round; the second model is kept for the next unless this is the last."""
        header = read_layout(self._state.store.read(command.work.update.blob_hash)).header
        kind = header.producer, header.tier, header.helper, header.base_precision
        if self._beside is None or self._beside[0] != kind:
            self._beside = None  # it takes as much memory as our own model
            self._beside = kind, self._open(header)
        fitting = self._state.micro_batch
        state = replace(self._beside[1], micro_batch=min(fitting, command.micro_batch or fitting))
        result = replay(state, command.work, self._call.pause)
        if command.is_last or not result.is_same:
            self._beside = None
        return result

    def _open(self, header: BlobHeader) -> TrainingState:
        """Build the model that the update's trainer had; another base gives other gradients."""
        tier, helper = header.tier, header.helper
        base = BasePrecision(header.base_precision or BasePrecision.FLOAT32)
        if tier < self._state.tier:
            raise ResourceError(f"work at tier {tier} takes more of the model than we hold")
        gc.collect()
        return_freed_memory(self._state.device)
        require_audit_memory(*as_tier(self._state.config, tier, helper), self._state.device, base)
        producer = replace(self._state, peer=PeerId(header.producer or ""), helper=helper)
        return open_beside(producer, tier, base)


def replay(
    state: TrainingState, work: Work, pause: Callable[[], None] = lambda: None
) -> Reexecuted:
    """Re-execute a round on `state`, which is overwritten, in fp32 and if in doubt in bf16 too.

    `pause` is called between micro-batches and applied rounds.
    """
    config, blob = state.config, work.update.blob_hash
    header = read_layout(state.store.read(blob)).header
    _rebuild_replica(state, work, header.param_round, pause)
    command = _recall_command(state, work, header)
    data_bt = torch.as_tensor(state.samples.train_samples(command.batch)).to(state.device)
    tokens_bt, loss = load_student_batch(state, command, data_bt)
    named = None if command.previous is None else command.previous.blob
    if (header.previous, header.tokens) != (named, count_tokens(tokens_bt)):
        return Reexecuted(work.round, FAR, MIN_LIMIT, 0.0)
    stripes = list_stripes(config.model, work.closed.shard_count)
    bound = state.replica.optimizer.compute_norm_bound(command.local_steps)

    def compute(precision: Precision) -> tuple[Tensors, list[Quantized]]:
        gradients = GradientAccumulator(
            config, state.model, state.micro_batch, lambda _: None, precision, pause=pause
        )
        state.working.dtype = precision.dtype
        load_start(state, command)
        update = compute_update(state, command, gradients, tokens_bt, loss)
        rounded = quantize_update(update, stripes, state.tier, command.bits, bound)
        return {name: tensor.cpu() for name, tensor in update.items()}, rounded

    exact, _ = compute(Precision.FLOAT32)
    distance = measure_distance(read_update(config, state.store, blob), exact, state.tier)
    limit = MIN_LIMIT
    if distance > limit:  # even in a float32 model: ill-conditioning amplifies any rounding
        ours = zip(stripes, compute(Precision.BFLOAT16)[1], strict=True)
        margin = _LOCAL_STEPS_MARGIN if command.local_steps > 1 else _MARGIN
        if any("experts" in name for name, _ in state.model.named_modules()):
            limit = _ROUTED_LIMIT
        limit = min(max(limit, margin * measure_distance(ours, exact, state.tier)), FAR)
    return Reexecuted(work.round, distance, limit, 0.0)


def measure_distance(
    published: Iterable[tuple[Stripe, Quantized]], replayed: Tensors, tier: Tier
) -> float:
    """Return how far a published update is from a replay in host memory, beyond its rounding."""
    columns = [
        _compare_blocks(
            part, pack_stripe(replayed, stripe, tier).numpy(), stripe.count_values(tier)
        )
        for stripe, part in published
    ]
    excess_b, squares_b = np.concatenate(columns, axis=1)
    if not squares_b.any():
        return FAR if excess_b.any() else 0.0
    weights_b = 1 / (squares_b + _BLOCK_FLOOR * squares_b.mean())
    return min(FAR, math.sqrt((excess_b @ weights_b) / (squares_b @ weights_b)))


def _compare_blocks(
    theirs: Quantized, values_bk: NDArray[np.float32], counts_b: NDArray[np.float32]
) -> NDArray[np.float64]:
    """Return each block's unexplained squared error, and its squared norm."""
    ours_b = quantize(values_bk, counts_b, theirs.bits).codes_b.astype(int)
    codes_b = np.minimum(theirs.codes_b, ours_b + 1)  # an honest scale may be rounded the other way
    if theirs.bits == 1:
        rounded_bk = np.sign(values_bk) * STEPS[np.maximum(codes_b, ours_b - 1)][:, None]
    else:
        rounded_bk = np.round(values_bk / STEPS[codes_b][:, None]) * STEPS[codes_b][:, None]
    error_bk, rounding_bk, squares_bk = (
        np.square(part_bk, dtype=np.float64)
        for part_bk in (theirs.expand() - values_bk, rounded_bk - values_bk, values_bk)
    )
    # a value that is closer than its rounding must not make up for another's error
    return np.stack((np.maximum(error_bk - rounding_bk, 0).sum(1), squares_bk.sum(1)))


def _rebuild_replica(
    state: TrainingState, work: Work, rounds: int, pause: Callable[[], None]
) -> None:
    """Bring the replicated state to where it was after so many rounds."""
    view = read_layout(state.store.read(work.snapshot))
    state.replica.load(read_dense(view), view.header.tier, view.header.round)
    for closed in work.earlier:
        if state.replica.rounds == closed.round < rounds:
            pause()
            apply_round(state, closed)
    if state.replica.rounds != rounds:
        raise StorageError(f"the state after {rounds} rounds cannot be rebuilt here")


def _recall_command(state: TrainingState, work: Work, header: BlobHeader) -> Train:
    """Return the command that the trainer had, with the teacher targets that witnesses verified."""
    closed, signed, teacher, previous = work.closed, header.targets_commitment, None, None
    if signed is not None:
        teacher = read_layout(state.store.read(signed.commitment.blob_hash)).header.producer
    if header.previous is not None:
        before = next((past for past in work.earlier if past.round == closed.round - 1), None)
        if before is None:
            raise StorageError(f"round {closed.round - 1} is no longer in the local history")
        own = (blob.blob_hash for blob in before.work if blob.trainer == header.producer)
        previous = next((Previous(blob, before.learning_rate_bits) for blob in own), None)
    return Train(
        work.epoch,
        closed.round,
        work.update.batch,
        closed.learning_rate_bits,
        teacher,
        signed,
        local_steps=closed.local_steps,
        bits=closed.bits,
        previous=previous,
    )
