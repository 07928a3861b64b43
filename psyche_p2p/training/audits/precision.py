"""The precision self-test: some models amplify bf16's rounding until their gradient is noise."""

from __future__ import annotations

from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.training.audits.distance import measure_distance
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.state import TrainingState
from psyche_p2p.training.step import quantize_update

MAX_ROUNDING = 0.1
"""Beyond this a trainer changes to fp32. One sample in bf16 is usually at 0.03 to 0.05."""
TEST_ROUNDS = 256
"""Rounds between two self-tests."""
_BITS, _NO_BOUND = 8, 1e30


def measure_rounding(state: TrainingState, round_index: int, sample: Batch) -> float:
    """Return the distance of a sample's bf16 gradient from the fp32 one, at the master weights."""

    def compute(precision: Precision) -> Tensors:
        gradients = GradientAccumulator(state.config, state.model, 1, lambda _: None, precision)
        gradients.compute(round_index, sample)
        return {name: part.cpu() for name, part in state.working.complete(gradients.read()).items()}

    state.working.load(state.masters, round_index)
    stripes = list_stripes(state.config.model)
    rounded = quantize_update(compute(Precision.BFLOAT16), stripes, state.tier, _BITS, _NO_BOUND)
    return measure_distance(
        zip(stripes, rounded, strict=True), compute(Precision.FLOAT32), state.tier
    )
