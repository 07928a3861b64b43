"""Sharded aggregation on real peers, in two groups of two and with one spare voter."""

from __future__ import annotations

from pathlib import Path

from tests.support.node.faults.sharded import (
    kill_in_mid_scatter,
    open_sharded_network,
    require_one_model,
)


def test_trainer_killed_in_mid_scatter_catches_up_from_sums(tmp_path: Path) -> None:
    with open_sharded_network(tmp_path, 5, "committee.group_size=2") as network:
        kill_in_mid_scatter(network)
        require_one_model(network)
