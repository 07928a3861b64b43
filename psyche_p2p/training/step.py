"""The training step on one page. An update is a pure function of what the log names.

    trainer:   `compute_update`, then `quantize_for_round`
    auditor:   `compute_update` again, then its distance from the published update (`audits/`)
    script:    a gradient of its own, then `clip_and_quantize`
    everyone:  `apply_round`

With overlap, round r trains while round r - 1 is exchanged. The trainer then *looks ahead*: it
predicts the step of round r - 1 from its own published gradient. The new update counts only if the
log has accepted that gradient.

A stripe is a slice of the model that is quantized as a unit, in blocks (`codec/stripes.py`).

Shape suffixes: b block, k value within a block.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.codec import BLOCK, Quantized, Stripe, quantize
from psyche_p2p.codec.grid import STEPS
from psyche_p2p.common.errors import LossDiverged
from psyche_p2p.common.ids import Tier
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.optim.aggregation import ROUNDING, list_stripes
from psyche_p2p.optim.optimizer import LocalWork, Step, Tensors
from psyche_p2p.optim.working import compute_clip_scale
from psyche_p2p.training.batches import RoundBatch
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import Train
from psyche_p2p.training.ipc.rounds import find_step, open_means, read_update
from psyche_p2p.training.state import ReplicaState, TrainingState
from psyche_p2p.wire.records import ClosedRound

_FIRST_SHRINK = 1.05
"""The first divisor of an update whose norm exceeds the bound after rounding."""
_GPU_STRIPES = 32
"""The number of stripes that a GPU quantizes at once. A single stripe would take less time than
launching its kernels and waiting for them.
"""


def compute_update(
    state: TrainingState,
    command: Train,
    gradients: GradientAccumulator,
    make_batch: Callable[[], RoundBatch],
    rebuild: Callable[[], ReplicaState] | None = None,
) -> tuple[RoundBatch, Tensors]:
    """Return a round's batch and its clipped update. An auditor can `rebuild` a past state."""
    # 1. The start weights. A rebuilt state is large, so nothing holds on to it afterwards.
    state.working.load(find_start(rebuild() if rebuild else state, command), command.round)

    # 2. The batch (`batches.py`). It comes second because it may be sampled from those weights.
    batch = make_batch()

    # 3. The forward and backward passes, over the part of the batch that the optimizer asks for.
    def backpropagate(part: slice) -> Tensors:
        gradients.compute(command.round, batch.samples[part])
        return gradients.read()

    # 4. The optimizer's local work: one gradient, or several local steps.
    work = LocalWork(
        samples=len(batch.samples),
        backpropagate=backpropagate,
        count_tokens=lambda: state.token_counts_v,
        learning_rate=learning_rate_from_bits(command.learning_rate_bits),
        local_steps=command.local_steps,
    )
    update = state.working.complete(state.replica.optimizer.local(state.working, work))
    return batch, clip(state, command, update)


def clip(state: ReplicaState, command: Train, update: Tensors) -> Tensors:
    """Scale an update in place, so that it is no longer than the round's public norm."""
    # 5. Clipping. Witnesses refuse a longer update, which limits the sway of any one trainer.
    bound = state.replica.optimizer.compute_norm_bound(command.local_steps)
    scale = compute_clip_scale(update, bound)
    return {name: tensor.mul_(scale) for name, tensor in update.items()}


def quantize_for_round(state: ReplicaState, command: Train, update: Tensors) -> list[Quantized]:
    """Round a clipped update to the round's bits, stripe by stripe; may scale it down in place."""
    # 6. Quantizing. An auditor stops before it: the distance needs the replay unquantized.
    stripes = list_stripes(state.config.model, command.shard_count)
    bound = state.replica.optimizer.compute_norm_bound(command.local_steps)
    parts = quantize_update(update, stripes, state.tier, command.bits, bound)
    require_finite(parts)
    return parts


def clip_and_quantize(state: ReplicaState, command: Train, gradient: Tensors) -> list[Quantized]:
    """Finish the step for a gradient that a script has computed, which is overwritten."""
    return quantize_for_round(state, command, clip(state, command, gradient))


def apply_round(state: ReplicaState, closed: ClosedRound) -> None:
    """Take a closed round's step on the replicated state; an empty round changes nothing."""
    if (step := find_step(closed)) is not None:
        threads = torch.get_num_threads()
        means = open_means(state.config, state.store, closed, state.tier, threads)
        state.replica.step(means, step, threads)
    state.replica.rounds = closed.round + 1


def find_start(state: ReplicaState, command: Train) -> Tensors:
    """Return a round's weights: the replicated ones, or a step ahead of them."""
    if command.previous is None:
        return state.masters
    # The published values, not the gradient before rounding: an auditor has only the former.
    own = read_update(state.config, state.store, command.previous.blob)
    means = ((stripe, stripe.unpack(part.expand(), state.tier)) for stripe, part in own)
    step = Step(learning_rate_from_bits(command.previous.learning_rate_bits))
    ahead = state.replica.look_ahead(means, step, torch.get_num_threads())
    return {name: torch.from_numpy(weight) for name, weight in ahead.items()}


def quantize_update(
    update: Tensors, stripes: Sequence[Stripe], tier: Tier, bits: int, norm_bound: float
) -> list[Quantized]:
    """Quantize an update on its device.

    In the rare case that rounding makes its norm exceed what witnesses accept, `update` is scaled
    down in place and quantized again.
    """
    is_on_cpu = next(iter(update.values())).is_cpu
    at_once = 1 if is_on_cpu else _GPU_STRIPES
    groups = [stripes[first : first + at_once] for first in range(0, len(stripes), at_once)]
    shrink = _FIRST_SHRINK
    while True:
        parts = [part for group in groups for part in _quantize_stripes(update, group, tier, bits)]
        squares = map_in_threads(Quantized.compute_squared_norm, parts, torch.get_num_threads())
        norm = math.sqrt(math.fsum(squares))
        if norm < ROUNDING * norm_bound - 1e-9 * norm:  # witnesses may add in another order
            return parts
        for tensor in update.values():
            tensor.div_(shrink)
        shrink *= shrink  # ever faster: a bound below the finest grid leaves only zero


def require_finite(parts: Sequence[Quantized]) -> None:
    """Raise LossDiverged if the quantized update shows that its values were not finite.

    Depending on the device, a block with a NaN gets the coarsest grid, or gets a grid above the
    finest one although all its integers are zero.
    """
    for part in parts:
        is_void_b = (part.codes_b > 0) & ~part.integers_bk.any(axis=1)
        is_largest_b = part.codes_b == len(STEPS) - 1
        if (is_void_b | is_largest_b).any():
            raise LossDiverged("the update is not finite", "lower the learning rate")


def pack_stripes(update: Tensors, stripes: Sequence[Stripe], tier: Tier) -> Tensor:
    """Return an update's values on some stripes, as blocks on its device."""
    sizes = [stripe.count_blocks(tier) for stripe in stripes]
    blocks_bk = next(iter(update.values())).new_zeros(sum(sizes), BLOCK)
    for stripe, own_bk in zip(stripes, torch.split(blocks_bk, sizes), strict=True):
        stripe.pack(stripe.take_strips(update), tier, own_bk)
    return blocks_bk


def _quantize_stripes(
    update: Tensors, stripes: Sequence[Stripe], tier: Tier, bits: int
) -> list[Quantized]:
    counts = [stripe.count_values(tier) for stripe in stripes]
    blocks_bk = pack_stripes(update, stripes, tier)
    whole = quantize(blocks_bk, np.concatenate(counts), bits, torch, Tensor.cpu)
    parts = (slice(*ends) for ends in pairwise((0, *accumulate(map(len, counts)))))
    return [Quantized(bits, whole.codes_b[part], whole.integers_bk[part]) for part in parts]
