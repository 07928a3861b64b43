"""The benchmarks of scale: the simulator's link arithmetic, and the bars that `--check` applies."""

from dataclasses import replace

import pytest
from lab.bench.scaling import scale

UPDATE_BITS = 2.15
"""Per parameter, of an update and of a sum."""


@pytest.mark.nightly
def test_all_to_all_rounds_take_as_long_as_the_uplink_needs() -> None:
    """Each of 8 peers uploads 7 updates of 269 MB at 20 Mbit/s; one seed varies by 3%."""
    runs = [
        scale.measure(scale.Scenario(peers=8, batch_s=1, group_size=256, seed=s)) for s in range(3)
    ]
    figures, round_s = runs[0], sum(run.round_s for run in runs) / len(runs)
    assert round_s == pytest.approx(7 * UPDATE_BITS * 1e9 / 20e6, rel=0.05)
    assert figures.sent_bits == pytest.approx(7 * UPDATE_BITS, rel=0.05)
    assert figures.blocks == 1


@pytest.mark.nightly
def test_sharding_halves_the_traffic_of_16_peers() -> None:
    """A peer sends its update to four reducers, and its share of the sums."""
    figures = scale.measure(scale.Scenario(peers=16, rounds=3))
    assert figures.received_bits == pytest.approx((15 + 3) / 4 * UPDATE_BITS, rel=0.05)
    assert figures.sent_bits < scale.MAX_BITS
    assert figures.busy > scale.MIN_BUSY


@pytest.mark.nightly
def test_trainers_wait_only_for_the_transfer_and_cause_little_gossip() -> None:
    """Without shards, an update goes to the five others. Early steps hide that in round 2."""
    figures = scale.measure(scenario := scale.Scenario(peers=6, group_size=256))
    round_s = scenario.batch_s + 5 * UPDATE_BITS * 1e9 / 20e6 / 2
    assert figures.busy == pytest.approx(scenario.batch_s / round_s, rel=0.02)
    assert figures.gossip_bits * 1e9 / 8 < 250_000
    assert figures.cpu_ms > 0
    assert not list(scale.find_misses({6: figures}, {6: figures}))
    slower = replace(
        figures, round_s=2 * figures.round_s, busy=0.5, received_bits=1.2 * figures.received_bits
    )
    assert len(list(scale.find_misses({6: figures, 8: slower}, {6: slower}))) == 5
