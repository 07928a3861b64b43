"""The training step, whole. An update is a pure function of what the log names.

    trainer:   `load_start`, `compute_update`, `quantize_update`
    everyone:  `apply_round`
    auditor:   the trainer's part again, and its distance from the published update (`audits/`)

With overlap, round r trains while round r - 1 is exchanged. The trainer then predicts that round's
step from its own published gradient, which the log must hold for the new update to count.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.codec import BLOCK, Quantized, Stripe, quantize
from psyche_p2p.codec.grid import STEPS
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.errors import LossDiverged
from psyche_p2p.ids import Tier
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.aggregation import ROUNDING, list_stripes
from psyche_p2p.optim.optimizer import LocalWork, Step, Tensors
from psyche_p2p.optim.working import compute_clip_scale
from psyche_p2p.threads import map_in_threads
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import Train
from psyche_p2p.training.ipc.rounds import find_step, open_means, read_update
from psyche_p2p.training.state import ReplicaState, TrainingState
from psyche_p2p.wire.records import ClosedRound

_SHRINK = 1.05
_GPU_STRIPES = 32
"""A GPU rounds so many at once: one is less work than launching its kernels and waiting."""


def find_start(state: ReplicaState, command: Train) -> Tensors:
    """Return a round's weights: the replicated ones, or a step ahead of them."""
    if command.previous is None:
        return state.masters
    own = read_update(state.config, state.store, command.previous.blob)
    means = ((stripe, stripe.unpack(part.expand(), state.tier)) for stripe, part in own)
    step = Step(learning_rate_from_bits(command.previous.learning_rate_bits))
    ahead = state.replica.look_ahead(means, step, torch.get_num_threads())
    return {name: torch.from_numpy(weight) for name, weight in ahead.items()}


def load_start(state: TrainingState, command: Train) -> None:
    """Put a round's weights on the device."""
    state.working.load(find_start(state, command), command.round)


def compute_update(
    state: TrainingState, command: Train, gradients: GradientAccumulator, batch: Batch
) -> Tensors:
    """Compute the batch's gradient or local steps at the loaded weights, clipped to the bound."""

    def backpropagate(samples: slice) -> Tensors:
        gradients.compute(command.round, batch[samples])
        return gradients.read()

    optimizer, rate = state.replica.optimizer, learning_rate_from_bits(command.learning_rate_bits)
    work = LocalWork(
        len(batch), backpropagate, lambda: state.token_counts_v, rate, command.local_steps
    )
    return clip(state, command, state.working.complete(optimizer.local(state.working, work)))


def clip_and_quantize(state: ReplicaState, command: Train, gradient: Tensors) -> list[Quantized]:
    """Finish the step for a gradient that a script has computed, which is overwritten."""
    return quantize_for_round(state, command, clip(state, command, gradient))


def clip(state: ReplicaState, command: Train, update: Tensors) -> Tensors:
    """Scale an update in place to the round's public norm, which limits one trainer's sway."""
    bound = state.replica.optimizer.compute_norm_bound(command.local_steps)
    scale = compute_clip_scale(update, bound)
    return {name: tensor.mul_(scale) for name, tensor in update.items()}


def quantize_for_round(state: ReplicaState, command: Train, update: Tensors) -> list[Quantized]:
    """Round a clipped update to the round's bits, stripe by stripe. It may shrink in place."""
    stripes = list_stripes(state.config.model, command.shard_count)
    bound = state.replica.optimizer.compute_norm_bound(command.local_steps)
    parts = quantize_update(update, stripes, state.tier, command.bits, bound)
    require_finite(parts)
    return parts


def quantize_update(
    update: Tensors, stripes: Sequence[Stripe], tier: Tier, bits: int, norm_bound: float
) -> list[Quantized]:
    """Round an update on its device. In the rare case that this makes it too long, it shrinks."""
    shrink, at_once = _SHRINK, 1 if next(iter(update.values())).is_cpu else _GPU_STRIPES
    groups = [stripes[first : first + at_once] for first in range(0, len(stripes), at_once)]
    while True:
        parts = [part for group in groups for part in _quantize_stripes(update, group, tier, bits)]
        squares = map_in_threads(Quantized.compute_squared_norm, parts, torch.get_num_threads())
        norm = math.sqrt(math.fsum(squares))
        if norm < ROUNDING * norm_bound - 1e-9 * norm:  # witnesses may add in another order
            return parts
        for tensor in update.values():
            tensor.div_(shrink)
        shrink *= shrink  # a bound below the finest grid leaves only zero


def require_finite(parts: Sequence[Quantized]) -> None:
    """Raise LossDiverged if a device has rounded NaN: to the largest step, or to only zeros."""
    for part in parts:
        is_void_b = (part.codes_b > 0) & ~part.integers_bk.any(axis=1)
        if (is_void_b | (part.codes_b == len(STEPS) - 1)).any():
            raise LossDiverged("the update is not finite", "lower the learning rate")


def apply_round(state: ReplicaState, closed: ClosedRound) -> None:
    """Take a closed round's step on the replicated state; an empty round changes nothing."""
    if (step := find_step(closed)) is not None:
        threads = torch.get_num_threads()
        means = open_means(state.config, state.store, closed, state.tier, threads)
        state.replica.step(means, step, threads)
    state.replica.rounds = closed.round + 1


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
