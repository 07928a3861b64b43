"""Same seed, same losses: training nano alone against a stored curve.

The tolerance is for other CPUs and thread counts: reordered float sums diverge slowly. On another
Python version the built-in corpus differs, and with it the curve; there the test only requires
that the loss falls as far.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import pytest
import torch
from lab.bench.training.curve import CONFIG, distance, load_curve, tolerance, train

from psyche_p2p.config import load_run_config

SHORT = 20
TOLERANCE = 0.005


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def test_first_steps_follow_the_stored_curve() -> None:
    curve = load_curve()
    losses = list(islice(train(load_run_config(CONFIG)), SHORT))
    assert distance(losses, curve) < tolerance(curve, TOLERANCE)


def test_same_seed_gives_the_same_numbers_and_another_does_not() -> None:
    config = load_run_config(CONFIG)
    other = config.model_copy(update={"run": config.run.model_copy(update={"seed": 1})})
    first, second = (list(islice(train(config), 2)) for _ in range(2))
    assert first == second
    assert list(islice(train(other), 2)) != first


def test_comparison_can_fail() -> None:
    curve = load_curve()
    shifted = [loss + 0.006 for loss in curve.losses[:SHORT]]
    assert distance(shifted, curve) > TOLERANCE
    assert distance(curve.losses, curve) == 0.0
