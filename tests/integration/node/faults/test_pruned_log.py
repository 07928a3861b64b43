"""Restart and late join on a real network, after the first blocks have been pruned."""

from __future__ import annotations

from pathlib import Path

from psyche_p2p.cli.inspection.log import verify_log
from psyche_p2p.events import Resynced
from psyche_p2p.node.storage.block_log import copied_log
from tests.support.node.faults.pruned import find_log, is_pruned, make_pruning_network, until_pruned


def test_peers_restart_and_join_from_a_pruned_log(tmp_path: Path) -> None:
    with make_pruning_network(tmp_path) as network:
        (founder,) = network.peers
        until_pruned(network, founder, 1)
        network.kill_all()
        founder.tally.addresses = ()
        network.start_all()
        joiner = network.join(0)
        network.until_back(founder)
        network.until("the joiner applied a round", lambda: bool(joiner.tally.roots))
        network.until(
            "both applied one round", lambda: bool({*joiner.tally.roots} & {*founder.tally.roots})
        )
        network.require_equal_roots()
        assert network.noted(joiner, Resynced), "its parameters came from the founder"
    for peer in (founder, joiner):
        assert is_pruned(peer, 1)
        with copied_log(find_log(peer)) as log:
            assert verify_log(log.path)[1].height == log.height
