"""Same seed, same losses: training nano alone against a stored curve.

The tolerance is for other CPUs and thread counts: reordered float sums diverge slowly.
"""

from collections.abc import Iterator
from itertools import islice

import pytest
import torch
from lab.bench.training.curve import CASES, distance, load_curve, make_setting, measure_case
from lab.localnet.outcome import measure_leap
from lab.simulate_training import Simulation

SHORT = 20
TOLERANCE = 0.005


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def train_nano(rounds: int, seed: int = 0) -> list[float]:
    simulation = Simulation(make_setting(CASES["nano"], seed))
    return list(islice(simulation.train_rounds(), rounds))


@pytest.mark.nightly
def test_first_rounds_follow_the_stored_curve() -> None:
    assert distance(train_nano(SHORT), load_curve()) < TOLERANCE


@pytest.mark.nightly
def test_same_seed_gives_the_same_numbers_and_another_does_not() -> None:
    assert train_nano(2) == train_nano(2) != train_nano(2, seed=1)


@pytest.mark.nightly
def test_short_run_of_a_preset_does_not_blow_up() -> None:
    leap, loss = measure_case("short", CASES["short"], seed=0)
    assert leap.is_met
    assert loss.is_met


def test_leap_counts_from_the_lowest_earlier_loss() -> None:
    assert measure_leap([6.0, 3.0, 3.5, 4.5, 2.0]) == 1.5
    assert measure_leap([6.0, 3.0]) == 0.0


def test_comparison_can_fail() -> None:
    curve = load_curve()
    shifted = [loss + 0.006 for loss in curve[:SHORT]]
    assert distance(shifted, curve) > TOLERANCE
    assert distance(curve, curve) == 0.0
