"""The estimate of MuLoCo's sample efficiency follows the measurements, and charges for growth."""

from __future__ import annotations

import pytest

from psyche_p2p.runs.creation.efficiency import estimate_speedup_on_free_links


@pytest.mark.parametrize(
    ("peers", "rounds", "measured"), [(2, 96, 1.74), (4, 96, 2.74), (8, 48, 3.86)]
)
def test_estimate_matches_the_pretraining_benchmark(
    peers: int, rounds: int, measured: float
) -> None:
    assert estimate_speedup_on_free_links(peers, rounds) == pytest.approx(measured, rel=0.05)


def test_fewer_rounds_cost_more_with_more_peers() -> None:
    one, four, eight, many = (
        estimate_speedup_on_free_links(peers, 391) / estimate_speedup_on_free_links(peers, 98)
        for peers in (1, 4, 8, 32)
    )
    assert 1 == one < four < eight < many


def test_rounds_beyond_the_fitted_range_earn_no_credit() -> None:
    assert estimate_speedup_on_free_links(8, 10**6) == estimate_speedup_on_free_links(8, 256)
