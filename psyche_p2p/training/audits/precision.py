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


def measure_rounding(
    state: TrainingState, round_index: int, sample: Batch, own: GradientAccumulator
) -> float:
    """Return the distance of a sample's gradient, as `own` computes it, from the eager fp32 one."""

    def compute(precision: Precision, *, compiles: bool = False) -> Tensors:
        gradients = GradientAccumulator(
            state.config, state.model, 1, lambda _: None, precision, compiles=compiles
        )
        gradients.compute(round_index, sample)
        return state.working.complete(gradients.read())

    state.working.load(state.masters, round_index)
    stripes, found = list_stripes(state.config.model), compute(own.precision, compiles=own.compiles)
    rounded = quantize_update(found, stripes, state.tier, _BITS, _NO_BOUND)
    del found
    exact = {name: part.cpu() for name, part in compute(Precision.FLOAT32).items()}
    return measure_distance(zip(stripes, rounded, strict=True), exact, state.tier)
