"""The training step on one page. An update is a pure function of what the log names.

    trainer:   `compute_update`, then `clip_and_quantize`
    auditor:   `compute_update` again, `clip`, and the distance from the published update
    everyone:  `apply_round`

With overlap, round r trains while round r - 1 is exchanged. The trainer then *looks ahead*: it
predicts the step of round r - 1 from its own published gradient. The new update counts only if the
log has accepted that gradient. `pipeline.py` stores it beside the next round's passes.

A stripe is a slice of the model that is quantized as a unit, in blocks (`codec/stripes.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

import torch

from psyche_p2p.codec import Quantized, Stripe
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import LocalWork, Step, Tensors, Vector
from psyche_p2p.optim.working import compute_clip_scale
from psyche_p2p.training.batches import RoundBatch
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import ComputeUpdate
from psyche_p2p.training.ipc.rounds import OwnUpdate, find_step, open_means, read_update
from psyche_p2p.training.quantizing import quantize_update, require_finite
from psyche_p2p.training.state import ReplicaState, TrainingState
from psyche_p2p.wire.records import ClosedRound


def compute_update(
    state: TrainingState,
    command: ComputeUpdate,
    gradients: GradientAccumulator,
    make_batch: Callable[[], RoundBatch],
    find_weights: Callable[[], Tensors] | None = None,
) -> tuple[RoundBatch, Tensors]:
    """Return a round's batch and its update. `find_weights` stands in for `find_start`."""
    # 1. The start weights. They may be a copy of the model, and only local steps need them again.
    find_weights = find_weights or partial(find_start, state, command)
    state.working.load(find_weights(), command.round)
    if not state.config.optimizer.traits.has_local_steps:
        state.working.release()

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
    return batch, state.working.complete(state.replica.optimizer.local(state.working, work))


def clip(state: ReplicaState, command: ComputeUpdate, update: Tensors) -> Tensors:
    """Scale an update in place as `clip_and_quantize` would. A distance needs it unquantized."""
    bound = state.replica.optimizer.compute_norm_bound(command.local_steps)
    scale = compute_clip_scale(update, bound)
    return {name: tensor.mul_(scale) for name, tensor in update.items()}


def clip_and_quantize(
    state: ReplicaState, command: ComputeUpdate, update: Tensors
) -> list[Quantized]:
    """Return the stripes of an update as they are published. `update` is only read."""
    # 5. Clipping. Witnesses refuse a longer update, which limits the sway of any one trainer.
    bound = state.replica.optimizer.compute_norm_bound(command.local_steps)
    scale = compute_clip_scale(update, bound)

    # 6. Quantizing, to the round's bits.
    stripes = list_stripes(state.config.model, command.shard_count)
    parts = quantize_update(update, stripes, state.tier, command.bits, bound, scale)
    require_finite(parts)
    return parts


def apply_round(
    state: ReplicaState,
    closed: ClosedRound,
    own: Iterable[OwnUpdate] = (),
    is_wanted: Callable[[Stripe], bool] | None = None,
) -> None:
    """Take a closed round's step on the replicated state; an empty round changes nothing."""
    if (step := find_step(closed)) is not None:
        threads = torch.get_num_threads()
        means = open_means(state.config, state.store, closed, state.tier, threads, own, is_wanted)
        state.replica.step(means, step, threads)
    state.replica.rounds = closed.round + 1


def find_start(
    state: ReplicaState,
    command: ComputeUpdate,
    own: Iterable[tuple[Stripe, Quantized]] | None = None,
) -> Tensors:
    """Return a round's weights: the replicated ones, or a step ahead of them.

    `own` is the previous update if it is in memory. Those must be the published values, and not the
    gradient before rounding: an auditor has only the former.
    """
    if command.previous is None:
        return state.masters
    if own is None:
        assert command.previous.blob is not None, "it is in memory or in the store"
        own = read_update(state.config, state.store, command.previous.blob)

    def expand(pair: tuple[Stripe, Quantized]) -> tuple[Stripe, Vector]:
        stripe, part = pair
        return stripe, stripe.unpack(part.expand(), state.tier)

    # The round's accepted samples are not known yet, so a decay by tokens assumes the usual batch.
    learning_rate = learning_rate_from_bits(command.previous.learning_rate_bits)
    step = Step(learning_rate, batches=(state.config.rounds.global_batch_size,))
    threads = torch.get_num_threads()
    ahead = state.replica.look_ahead(map_in_threads(expand, own, threads), step, threads)
    return {name: torch.from_numpy(weight) for name, weight in ahead.items()}
