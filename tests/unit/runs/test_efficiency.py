"""The estimate of MuLoCo's sample efficiency follows published runs, and keeps to their range."""

import math
from pathlib import Path

import pytest

from psyche_p2p.config import load_run_config
from psyche_p2p.runs.creation.efficiency import estimate_efficiency
from tests.support.config.published import make_run

SMALL = load_run_config(Path("llama-100m")).model
SIZES_3B = {"hidden_size": 3072, "intermediate_size": 8192, "num_layers": 30}


@pytest.mark.parametrize(
    ("machines", "steps", "published"),
    [(8, 14_640, 0.75), (16, 14_640, 0.70), (8, 3660, 0.52), (16, 3660, 0.44)],
)
def test_estimate_matches_published_runs(machines: int, steps: int, published: float) -> None:
    """These are the runs of 3.1B parameters in arXiv 2505.23725."""
    model = SMALL.model_copy(update=SIZES_3B)
    estimate = estimate_efficiency(model, (1,) * machines, steps / 30, 30, early_steps=0)
    assert estimate == pytest.approx(published, rel=0.07)


def test_machine_with_next_to_no_samples_costs_no_efficiency() -> None:
    two = estimate_efficiency(SMALL, (1, 1), 200, 25, early_steps=0)
    assert two is not None
    three = estimate_efficiency(SMALL, (1000, 1000, 1), 200, 25, early_steps=0)
    assert three == pytest.approx(two, rel=1e-3)


@pytest.mark.parametrize(
    ("rounds", "early_steps", "nats"), [(224, 16, 0.018), (224, 32, 0.055), (64, 24, 0.072)]
)
def test_early_steps_cost_about_what_they_cost_a_tiny_model(
    rounds: int, early_steps: int, nats: float
) -> None:
    """The losses are means of measured runs, in which a tenth more tokens gained 0.022 nats."""
    waiting = estimate_efficiency(SMALL, (1,) * 8, rounds, 32, early_steps=0)
    overlapping = estimate_efficiency(SMALL, (1,) * 8, rounds, 32, early_steps)
    assert waiting is not None
    assert overlapping is not None
    assert 0.022 * math.log(waiting / overlapping, 1.1) == pytest.approx(nats, rel=0.35)


def test_fine_tuning_and_small_models_get_no_estimate() -> None:
    for model in (make_run("SmolLM2-135M").model, load_run_config(Path("nanogpt-20m")).model):
        assert estimate_efficiency(model, (1, 1), 200, 25, early_steps=0) is None


def test_a_run_of_a_few_steps_gets_no_estimate() -> None:
    assert estimate_efficiency(SMALL, (1, 1), 2, 8, early_steps=0) is None
