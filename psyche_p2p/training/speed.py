"""A short benchmark of a trainer's device, for the speed that a peer states when it joins."""

import time
from collections.abc import Callable
from functools import partial

import torch

from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.training.batches import BatchMaker
from psyche_p2p.training.gradients import GradientAccumulator, wait_for_device
from psyche_p2p.training.ipc.messages import Measured
from psyche_p2p.training.state import TrainingState

_TRIES = 3
"""The most repetitions of a timing, of which the fastest counts."""
_ENOUGH_S = 0.25
"""The total seconds after which a timing is not repeated, since scheduling noise is then small."""
_FIRST_ENOUGH_S = 20.0
"""On a CPU, a first pass that takes at least this many seconds is used as the timing. Its one-time
costs, which can take seconds on a busy machine even for a tiny model, are then a small part of it.
"""
_SATURATED_S = 0.02
"""A pass of fewer seconds may be mostly launch overhead, so it is timed again with more samples."""
_GROWTH = 4
"""The factor by which the number of samples grows for that next timing."""


def measure_speed(
    state: TrainingState, gradients: GradientAccumulator, batches: BatchMaker
) -> Measured:
    """Time the gradient of a few samples and one local step, on the working copy."""
    samples = 0.0  # the assigned samples that the last timed batch stands for

    def compute(count: int) -> None:
        nonlocal samples
        batch, samples = batches.make_timed(count)
        gradients.compute(0, batch)

    count = len(state.devices)  # a sample for each rank
    if state.count_offloaded_layers():  # each pass reads them, however few samples it has
        count = gradients.micro_batch
    gpus = [state.device] if state.device.type == "cuda" else []
    with torch.random.fork_rng(gpus):
        seconds = _time(partial(compute, count))  # the first pass allocates
        if state.device.type != "cpu" or seconds < _FIRST_ENOUGH_S:
            seconds = time_fastest(partial(compute, count))
        most = gradients.micro_batch
        while seconds < _SATURATED_S and count < most:
            count = min(_GROWTH * count, most)
            seconds = time_fastest(partial(compute, count))
    has_local_steps = state.config.optimizer.traits.has_local_steps
    step_s = measure_local_step(state, gradients.read()) if has_local_steps else 0.0
    return Measured(samples * state.config.data.sequence_length / seconds, step_s)


@torch.no_grad()
def measure_local_step(state: TrainingState, gradients: Tensors) -> float:
    """Return the seconds of a local step on the working copy. The gradients are overwritten."""
    counts_v = state.token_counts_v  # counted at their first use, which must not be timed

    def step() -> None:
        state.working.descend(gradients, counts_v, learning_rate=0.0)
        wait_for_device(state.device)

    return time_fastest(step)


def time_fastest(action: Callable[[], object]) -> float:
    """Return the seconds of an action, which is repeated if it is short."""
    timings_s: list[float] = []
    while len(timings_s) < _TRIES and sum(timings_s) < _ENOUGH_S:
        timings_s.append(_time(action))
    return min(timings_s)


def _time(action: Callable[[], object]) -> float:
    began = time.perf_counter()
    action()
    return time.perf_counter() - began
