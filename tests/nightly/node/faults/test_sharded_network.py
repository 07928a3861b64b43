"""Sharded aggregation on eight real peers, in two groups of four."""

from __future__ import annotations

from pathlib import Path

from psyche_p2p.node.training.scheduler import MAX_REPLAYED_ROUNDS
from tests.support.node.faults.sharded import (
    kill_in_mid_scatter,
    open_sharded_network,
    require_one_model,
)


def test_kill_in_mid_scatter_and_a_joiner_that_needs_a_snapshot(tmp_path: Path) -> None:
    """Without the killed peer there is one group, until an epoch gives it its vote back."""
    with open_sharded_network(
        tmp_path, 8, "committee.group_size=4", "rounds.epoch_s=60"
    ) as network:
        kill_in_mid_scatter(network)
        network.rounds_pass(max(1, MAX_REPLAYED_ROUNDS + 1 - network.last_round))
        joiner = network.join(2)
        first = network.last_round + 2
        network.until("the joiner follows", lambda: (joiner.tally.param_round or 0) > first)
        require_one_model(network)
