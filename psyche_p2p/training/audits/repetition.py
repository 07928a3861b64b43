"""The self-test at a trainer's start: do its steps repeat bit for bit, and what does that cost?"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch

from psyche_p2p.common.errors import PsycheError
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.training.batches import BatchMaker
from psyche_p2p.training.gradients import GradientAccumulator, open_accumulator
from psyche_p2p.training.speed import time_fastest
from psyche_p2p.training.state import TrainingState

MAX_OVERHEAD = 0.05
"""The slowdown from which a GPU trains with its usual kernels, and claims no exactness."""


class Repetition(NamedTuple):
    """The result of the self-test."""

    does_repeat: bool = False
    overhead: float = 0.0
    """The fraction by which the deterministic kernels lengthen the forward and backward passes."""


def try_deterministic_kernels(
    state: TrainingState,
    usual: GradientAccumulator,
    batches: BatchMaker,
    compile_layers: Callable[[GradientAccumulator], None],
) -> Repetition:
    """Take a step twice with PyTorch's deterministic kernels. This overwrites the working copy.

    A CPU always uses these kernels, and so times nothing.
    """
    is_cpu = state.device.type == "cpu"
    arithmetic = replace(usual.describe(), is_repeatable=True)
    tested = open_accumulator(state.config, state.model, arithmetic)
    try:
        trial, _ = batches.make_timed(1 if is_cpu else usual.micro_batch)
        if tested.compiles and not is_cpu:  # other kernels need other graphs
            compile_layers(tested)
        first = _checksum_step(state, tested, trial)
        # With fewer samples or without its graphs, the step has not tested what a round runs.
        does_repeat = _checksum_step(state, tested, trial) == first and not tested.changes
        if is_cpu or not does_repeat:
            return Repetition(does_repeat)
        tested_s = time_fastest(partial(tested.compute, 0, trial))
        usual.compute(0, trial)  # its first pass allocates
        usual_s = time_fastest(partial(usual.compute, 0, trial))
    except RuntimeError, PsycheError:  # a missing kernel, or trouble that a round will report
        return Repetition()
    finally:
        state.working.release()
    return Repetition(does_repeat=True, overhead=tested_s / usual_s - 1)


def _checksum_step(state: TrainingState, gradients: GradientAccumulator, trial: Batch) -> list[int]:
    """Return the sum of the bit patterns in each tensor of a step, which needs no copy of it."""
    state.working.load(state.masters)
    gradients.compute(0, trial)
    step = gradients.read()
    if state.config.optimizer.traits.has_local_steps:
        state.working.descend(step, state.token_counts_v, learning_rate=0.0)  # in place
    sums = [tensor.view(torch.int32).sum(dtype=torch.int32) for tensor in step.values()]
    return torch.stack(sums).tolist()
