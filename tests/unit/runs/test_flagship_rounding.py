"""The rounding error of `fineweb-600m`'s float16 state, which docs/concepts/optimizer.md states.

A tiny replica follows the planned run's schedule, momentum and weight decay, with independent
random updates.
"""

import math
from collections.abc import Iterator

import numpy as np
import pytest
from lab.bench.scaling.utilization import JOBS, make_planner

from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.state.schedule import (
    compute_learning_rate_bits,
    compute_momentum_permille,
    learning_rate_from_bits,
)
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.muloco import MATRIX_SIZE
from psyche_p2p.optim.optimizer import Step
from psyche_p2p.optim.replica import Replica
from tests.support.optim.rounds import MODEL, draw_values
from tests.unit.optim.test_replica import draw_means

_TRAINERS = 16
_DRAWN_RMS = 0.02
_MATRIX = "lm_head.weight"


def measure_errors() -> Iterator[float]:
    """Yield each round's rounding error, relative to its exact step."""
    planner = make_planner(JOBS["605M"], _TRAINERS)
    config = planner.plan_preset()
    rules = rules_of(config)
    size = planner.predict(config).growth * rules.batch_size
    local_steps = rules.count_local_steps(size)
    scale = MATRIX_SIZE * math.sqrt(local_steps / _TRAINERS) / _DRAWN_RMS
    half, full = (
        Replica(
            config.optimizer.model_copy(update={"state_dtype": dtype}),
            MODEL,
            UNIVERSAL,
            sequence_length=rules.sequence_length,
        )
        for dtype in ("float16", "float32")
    )
    half.set_weight(_MATRIX, draw_values(0)[_MATRIX])
    for index, start in enumerate(range(0, rules.total_samples, size)):
        samples = range(start, min(start + size, rules.total_samples))
        rate = learning_rate_from_bits(compute_learning_rate_bits(rules, samples))
        batches = (math.ceil(len(samples) / _TRAINERS),) * _TRAINERS
        momentum_permille = compute_momentum_permille(batches, samples, rules.total_samples)
        step = Step(rate, local_steps, batches, momentum_permille)
        full.load(half.to_arrays(UNIVERSAL), UNIVERSAL, index)
        before = full.weights[_MATRIX].copy()
        for replica in (half, full):
            replica.step(draw_means(index + 1, scale), step)
        exact = full.weights[_MATRIX]
        yield float(np.linalg.norm(half.weights[_MATRIX] - exact) / np.linalg.norm(exact - before))


@pytest.mark.nightly
def test_rounding_is_as_published() -> None:
    errors = list(measure_errors())
    assert np.median(errors) <= 0.01
    assert max(errors[:-10]) <= 0.1
