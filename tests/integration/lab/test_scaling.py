"""The benchmarks of scale: the simulator's link arithmetic, and the bars that `--check` applies."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab.bench.scaling import scale


def test_all_to_all_rounds_take_as_long_as_the_uplink_needs() -> None:
    """Each of 8 peers uploads 7 updates of 56 MB at 20 Mbit/s."""
    figures = scale.measure(scale.Scenario(peers=8, batch_s=1, group_size=256))
    assert figures.round_s == pytest.approx(7 * 0.45e9 / 20e6, rel=0.05)
    assert figures.sent_bits == pytest.approx(7 * 0.45, rel=0.05)
    assert figures.blocks == 1


def test_sharding_halves_the_traffic_of_16_peers() -> None:
    """A peer sends its update to four reducers, and its share of the sums."""
    figures = scale.measure(scale.Scenario(peers=16, rounds=3))
    assert figures.received_bits == pytest.approx(15 / 4 * 0.45 + 3 / 4 * 1.2, rel=0.05)
    assert figures.sent_bits < scale.MAX_BITS
    assert figures.busy > scale.MIN_BUSY


def test_long_batches_hide_the_transfer_and_cause_little_gossip() -> None:
    figures = scale.measure(scale.Scenario(peers=7))
    assert figures.busy > 0.95
    assert figures.gossip_bits * 1e9 / 8 < 250_000
    assert figures.cpu_ms > 0
    assert not list(scale.find_misses({7: figures}, {7: figures}))
    slower = replace(figures, round_s=2 * figures.round_s, busy=0.5, received_bits=3.4)
    assert len(list(scale.find_misses({7: figures, 8: slower}, {7: slower}))) == 5
