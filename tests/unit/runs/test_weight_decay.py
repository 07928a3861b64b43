"""The total weight decay of `fineweb-600m` depends neither on its planning nor on its machines."""

import math
from dataclasses import replace

import numpy as np
import pytest
from lab.bench.scaling.utilization import JOBS, make_planner

from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.state.schedule import (
    compute_learning_rate_bits,
    learning_rate_from_bits,
)
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import Step
from psyche_p2p.optim.replica import Replica
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import Planner
from tests.support.optim.rounds import MODEL

GPU = Measurement(
    "a GPU with 20,000 tokens/s",
    is_on_cpu=False,
    sample_s=0.05,
    step_s=0.2,
    evaluate_s=0.02,
    load_s=10,
    encode_s=6,
    store_s=3,
    apply_s=8,
    receive_s=2,
    save_s=5,
)
CPU = replace(
    GPU, device="a CPU with 100 tokens/s", is_on_cpu=True, sample_s=10, step_s=20, evaluate_s=10
)


def plan(measured: Measurement, machines: int, tokens: int | None) -> Planner:
    planner = make_planner(JOBS["605M"], machines)
    return replace(
        planner,
        config=with_changes(planner.config, {"members.init_min_members": min(8, machines)}),
        measured=measured,
        choices=replace(planner.choices, tokens=tokens),
    )


def apply_decay(config: RunConfig, growth: int) -> float:
    """Return ln(first / last weight) after a run of empty updates on a tiny model's replica."""
    rules = rules_of(config)
    # In float16 a small decay survives only beside an update (tests/unit/optim/test_float16.py).
    optimizer = config.optimizer.model_copy(update={"state_dtype": "float32"})
    replica = Replica(optimizer, MODEL, UNIVERSAL, sequence_length=rules.sequence_length)
    weight = replica.weights["lm_head.weight"]
    weight.fill(1)
    size = growth * rules.batch_size
    for start in range(0, rules.total_samples, size):
        samples = range(start, min(start + size, rules.total_samples))
        rate = learning_rate_from_bits(compute_learning_rate_bits(rules, samples))
        means = [(s, np.zeros(s.layouts[UNIVERSAL].size, np.float32)) for s in list_stripes(MODEL)]
        replica.step(means, Step(rate, rules.count_local_steps(size), (len(samples),)))
    return -math.log(weight[0, 0])


@pytest.mark.slow
@pytest.mark.parametrize("tokens", [None, 100 * 10**9])
def test_total_decay_is_the_same_for_any_plan_and_any_machines(tokens: int | None) -> None:
    totals = []
    for planned_on, planned_for in ((GPU, 16), (CPU, 16), (GPU, 1), (CPU, 1)):
        config = plan(planned_on, planned_for, tokens).plan_preset()
        # Sixteen GPUs and sixteen CPUs grow the rounds to different sizes.
        for trained_on in (GPU, CPU):
            growth = plan(trained_on, 16, tokens).predict(config).growth
            totals.append(apply_decay(config, growth))
    assert max(totals) <= 1.1 * min(totals)
    # The limit of 3 refers to the peak learning rate, and the schedule's mean is half of that.
    assert totals[0] == pytest.approx(1.5, rel=0.1)
