"""The training step on one page. An update is a pure function of the log and its header.

    trainer:   `compute_update`, then `clip_and_quantize`
    auditor:   both again; if the values differ, `clip`, and the distance from the published update
    everyone:  `apply_round`

With overlap, round r begins while round r - 1 is exchanged. The trainer then *looks ahead*: it
predicts the step of round r - 1 from its own published update, and takes its early steps from
there. AdamW's only step is early, so its update counts only if the log has accepted the previous
one. MuLoCo's round is `begin_update`, and after the step of round r - 1 `compute_update`, which
rebases (`optim/muloco.py`). `pipeline.py` stores an update beside the next round's passes.

A stripe is a slice of the model that is quantized as a unit, in blocks (`codec/stripes.py`).
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch

from psyche_p2p.codec import Quantized, Stripe
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.muloco import take_early_steps
from psyche_p2p.optim.optimizer import LocalWork, Step, Tensors, Vector
from psyche_p2p.optim.pacer import Pacer
from psyche_p2p.optim.replica import Means
from psyche_p2p.optim.working import EarlySteps, compute_clip_scale
from psyche_p2p.training.batches import RoundBatch
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import ComputeUpdate
from psyche_p2p.training.ipc.rounds import OwnUpdate, find_step, open_means, read_update
from psyche_p2p.training.quantizing import quantize_update, require_finite
from psyche_p2p.training.state import ReplicaState, TrainingState
from psyche_p2p.wire.messages import Prefix
from psyche_p2p.wire.records import ClosedRound


@dataclass(frozen=True, slots=True)
class Begun:
    """A round whose early steps are taken, and whose others need the true weights."""

    batch: RoundBatch
    early: EarlySteps


def compute_update(
    state: TrainingState,
    command: ComputeUpdate,
    gradients: GradientAccumulator,
    batch_from: Callable[[], RoundBatch] | Begun,
    find_weights: Callable[[], Tensors] | None = None,
    pacer: Pacer | None = None,
) -> tuple[RoundBatch, Tensors]:
    """Return the samples that a round has trained on, and its update.

    `find_weights` stands in for `find_start`. Without a `pacer`, the whole offer is trained.
    """
    # 1. The start weights. They may be a copy of the model, and only local steps need them again.
    find_weights = find_weights or partial(find_start, state, command)
    state.working.load(find_weights(), command.round)
    has_local_steps = state.config.optimizer.traits.has_local_steps
    if not has_local_steps:
        state.working.release()

    # 2. The batch (`batches.py`). It comes second because it may be sampled from those weights. A
    #    round that began early has its batch, and carries its early steps over to these weights.
    batch = batch_from.batch if isinstance(batch_from, Begun) else batch_from()
    work = _describe_work(state, command, gradients, batch, pacer or Pacer())
    if isinstance(batch_from, Begun):
        state.working.rebase(batch_from.early, work.learning_rate)

    # 3. The optimizer's local work: one gradient, or the local steps that are left.
    update = state.working.complete(state.replica.optimizer.local(state.working, work))
    if work.pacer.samples == len(batch.samples):
        return batch, update
    trained = batch.samples[: work.pacer.samples]
    if not has_local_steps:  # the passes have divided by the whole offer's count
        torch._foreach_mul_(list(update.values()), batch.samples.count() / max(1, trained.count()))
    return replace(batch, samples=trained), update


def begin_update(
    state: TrainingState,
    command: ComputeUpdate,
    gradients: GradientAccumulator,
    make_batch: Callable[[], RoundBatch],
    predict_weights: Callable[[], Tensors],
    pacer: Pacer,
) -> Begun:
    """Take a round's early steps, as `compute_update` takes its steps with the same `pacer`."""
    state.working.load(predict_weights(), command.round)
    batch = make_batch()
    work = _describe_work(state, command, gradients, batch, pacer)
    take_early_steps(state.working, work)
    return Begun(batch, state.working.pause(work.learning_rate))


def _describe_work(
    state: TrainingState,
    command: ComputeUpdate,
    gradients: GradientAccumulator,
    batch: RoundBatch,
    pacer: Pacer,
) -> LocalWork:
    state.working.dtype = gradients.precision.dtype

    def find_end(done: int) -> int:
        if done:
            pacer.advance(done)
        else:  # also after an attempt that ran out of memory
            pacer.samples = 0
            pacer.begin()
        return pacer.find_end()

    # 4. The forward and backward passes, over the part of the batch that the optimizer asks for.
    #    The time can be up after any local step, or after any micro-batch of a gradient.
    def backpropagate(part: slice) -> Tensors:
        is_local_step = state.config.optimizer.traits.has_local_steps
        gradients.compute(command.round, batch.samples[part], None if is_local_step else find_end)
        return gradients.read()

    return LocalWork(
        samples=len(batch.samples),
        backpropagate=backpropagate,
        count_tokens=lambda: state.token_counts_v,
        learning_rate=learning_rate_from_bits(command.learning_rate_bits),
        local_steps=command.offered_steps,
        pacer=pacer,
    )


def describe_prefix(state: ReplicaState, command: ComputeUpdate, pacer: Pacer) -> Prefix:
    """Return what a header states. Rollouts are packed, and always stand for all their prompts."""
    if state.config.objective.traits.has_rollouts:
        return replace(pacer.prefix, samples=command.batch.size)
    return pacer.prefix


def clip(state: ReplicaState, update: Tensors, steps: int) -> Tensors:
    """Scale an update in place as `clip_and_quantize` would. A distance needs it unquantized."""
    scale = compute_clip_scale(update, state.replica.optimizer.compute_norm_bound(steps))
    return {name: tensor.mul_(scale) for name, tensor in update.items()}


def clip_and_quantize(
    state: ReplicaState, command: ComputeUpdate, update: Tensors, steps: int
) -> list[Quantized]:
    """Return the stripes of an update of so many steps as they are published. It is only read."""
    # 5. Clipping. Witnesses refuse a longer update, which limits the sway of any one trainer.
    bound = state.replica.optimizer.compute_norm_bound(steps)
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


def is_ahead(command: ComputeUpdate, param_round: int) -> bool:
    """Return True if a round that begins after `param_round` applied rounds takes early steps."""
    return command.lookahead is not None and param_round == command.round - 1


def is_rebased(command: ComputeUpdate, param_round: int) -> bool:
    """Return True if it also has steps that must wait for the true weights."""
    return is_ahead(command, param_round) and command.local_steps > 1


def find_start(
    state: ReplicaState,
    command: ComputeUpdate,
    own: Iterable[tuple[Stripe, Quantized]] | None = None,
    is_wanted: Callable[[Stripe], bool] = lambda _: True,
) -> Tensors:
    """Return the weights at which a round begins: the replicated ones, or their predicted next.

    `own` is the previous update if it is in memory. Those must be the published values, and not the
    update before rounding: an auditor has only the former. `is_wanted` selects some stripes.
    """
    lookahead = command.lookahead
    if lookahead is None or not is_ahead(command, state.replica.rounds):
        return state.masters
    threads = torch.get_num_threads()

    def expand(pair: tuple[Stripe, Quantized]) -> tuple[Stripe, Vector]:
        stripe, part = pair
        return stripe, stripe.unpack(part.expand(), state.tier)

    update: Means
    if command.previous is None:  # the optimizer's moments alone predict
        stripes = filter(is_wanted, list_stripes(state.config.model))
        update = ((each, np.zeros(each.layouts[state.tier].size, np.float32)) for each in stripes)
    else:
        if own is None:
            assert command.previous.blob is not None, "it is in memory or in the store"
            own = read_update(state.config, state.store, command.previous.blob)
        update = map_in_threads(expand, (pair for pair in own if is_wanted(pair[0])), threads)

    # Where the previous round's rate or steps are unknown, those of this round are close.
    learning_rate = learning_rate_from_bits((command.previous or command).learning_rate_bits)
    batches = (lookahead.samples // lookahead.trainers,) * lookahead.trainers
    step = Step(learning_rate, command.local_steps, batches, lookahead.momentum_permille)
    ahead = state.replica.look_ahead(update, step, threads)
    return {name: torch.from_numpy(weight) for name, weight in ahead.items()}
