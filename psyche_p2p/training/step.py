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

import torch
from torch import Tensor

from psyche_p2p.codec import BLOCK, Quantized, Stripe, quantize
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.ids import Tier
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.aggregation import ROUNDING
from psyche_p2p.optim.optimizer import LocalWork, Step, Tensors
from psyche_p2p.optim.working import compute_clip_scale
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import Train
from psyche_p2p.training.ipc.rounds import find_step, open_means, read_update
from psyche_p2p.training.state import ReplicaState, TrainingState
from psyche_p2p.wire.records import ClosedRound

_SHRINK = 1.05


def find_start(state: ReplicaState, command: Train) -> Tensors:
    """Return a round's weights: the replicated ones, or a step ahead of them."""
    if command.previous is None:
        return state.masters
    own = read_update(state.config, state.store, command.previous.blob)
    means = ((stripe, stripe.unpack(part.expand(), state.tier)) for stripe, part in own)
    step = Step(learning_rate_from_bits(command.previous.learning_rate_bits))
    return {name: torch.from_numpy(w) for name, w in state.replica.look_ahead(means, step).items()}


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
    update = state.working.complete(optimizer.local(state.working, work))
    scale = compute_clip_scale(update, optimizer.compute_norm_bound(command.local_steps))
    return {name: tensor.mul_(scale) for name, tensor in update.items()}


def quantize_update(
    update: Tensors, stripes: Sequence[Stripe], tier: Tier, bits: int, norm_bound: float
) -> list[Quantized]:
    """Round an update on its device. In the rare case that this makes it too long, it shrinks."""
    shrink = _SHRINK
    while True:
        parts = [
            quantize(pack_stripe(update, s, tier), s.count_values(tier), bits, torch, Tensor.cpu)
            for s in stripes
        ]
        norm = math.sqrt(math.fsum(part.compute_squared_norm() for part in parts))
        if norm < ROUNDING * norm_bound - 1e-9 * norm:  # witnesses may add in another order
            return parts
        for tensor in update.values():
            tensor.div_(shrink)
        shrink *= shrink  # a bound below the finest grid leaves only zero


def apply_round(state: ReplicaState, closed: ClosedRound) -> None:
    """Take a closed round's step on the replicated state; an empty round changes nothing."""
    if (step := find_step(closed)) is not None:
        state.replica.step(open_means(state.config, state.store, closed, state.tier), step)
    state.replica.rounds = closed.round + 1


def pack_stripe(update: Tensors, stripe: Stripe, tier: Tier) -> Tensor:
    """Return an update's values on a stripe, as blocks on its device."""
    blocks_bk = next(iter(update.values())).new_zeros(stripe.count_blocks(tier), BLOCK)
    stripe.pack(stripe.take_strips(update), tier, blocks_bk)
    return blocks_bk
