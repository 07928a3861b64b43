"""Sharded aggregation on real peers, in two groups of four."""

from __future__ import annotations

from pathlib import Path

import pytest

from psyche_p2p.events import Reduced
from psyche_p2p.node.training.scheduler import MAX_REPLAYED_ROUNDS
from tests.support.node.faults.faulty_peer import FALSE_SUM
from tests.support.node.faults.sharded import (
    kill_in_mid_scatter,
    open_sharded_network,
    require_one_model,
    until_sharded,
)


@pytest.mark.alone
def test_kill_in_mid_scatter_and_a_joiner_that_needs_a_snapshot(tmp_path: Path) -> None:
    """Without the killed peer there is one group, until an epoch gives it its vote back."""
    with open_sharded_network(
        tmp_path, 8, "committee.group_size=4", "rounds.epoch_s=61", "members.open=true"
    ) as network:
        kill_in_mid_scatter(network)
        until_sharded(network)
        network.rounds_pass(max(1, MAX_REPLAYED_ROUNDS + 1 - network.last_round))
        joiner = network.join(2)
        first = network.last_round + 2
        network.until("the joiner follows", lambda: (joiner.tally.param_round or 0) > first)
        require_one_model(network)


@pytest.mark.alone
def test_reducer_that_signs_false_sums_loses_its_seat(tmp_path: Path) -> None:
    with open_sharded_network(tmp_path, 8, "committee.group_size=4", faults=FALSE_SUM) as network:
        until_sharded(network)
        attacker = network.peers[1]

        def is_unsharded() -> bool:
            return network.last_round > network.noted(attacker, Reduced)[-1].round + 4

        network.until("the attacker has reduced", lambda: bool(network.noted(attacker, Reduced)))
        network.until("seven seats make one group", is_unsharded)
        honest = [peer for peer in network.peers if peer is not attacker]
        assert any(
            "is wrong" in fault for by in honest for fault in network.accusations(by, attacker)
        )
        assert not any(network.accusations(by, of) for by in honest for of in honest)
        require_one_model(network)
