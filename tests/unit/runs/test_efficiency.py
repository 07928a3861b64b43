"""The estimate of MuLoCo's sample efficiency follows published runs, and keeps to their range."""

from __future__ import annotations

from pathlib import Path

import pytest

from psyche_p2p.config import load_run_config
from psyche_p2p.runs.creation.efficiency import estimate_efficiency
from tests.unit.config.test_families import make_run

SMALL = load_run_config(Path("llama-100m")).model
SIZES_3B = {"hidden_size": 3072, "intermediate_size": 8192, "num_layers": 30}


@pytest.mark.parametrize(
    ("machines", "steps", "published"),
    [(8, 14_640, 0.75), (16, 14_640, 0.70), (8, 3660, 0.52), (16, 3660, 0.44)],
)
def test_estimate_matches_published_runs(machines: int, steps: int, published: float) -> None:
    """These are the runs of 3.1B parameters in arXiv 2505.23725."""
    estimate = estimate_efficiency(SMALL.model_copy(update=SIZES_3B), (1,) * machines, steps)
    assert estimate == pytest.approx(published, rel=0.07)


def test_machine_with_next_to_no_samples_costs_no_efficiency() -> None:
    two = estimate_efficiency(SMALL, (1, 1), 5000)
    assert two is not None
    assert estimate_efficiency(SMALL, (1000, 1000, 1), 5000) == pytest.approx(two, rel=1e-3)


def test_fine_tuning_and_small_models_get_no_estimate() -> None:
    for model in (make_run("SmolLM2-135M").model, load_run_config(Path("nanogpt-20m")).model):
        assert estimate_efficiency(model, (1, 1), 5000) is None


def test_a_run_of_a_few_steps_gets_no_estimate() -> None:
    assert estimate_efficiency(SMALL, (1, 1), 16) is None
