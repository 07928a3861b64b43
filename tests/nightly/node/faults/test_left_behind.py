"""A running peer whose next blocks have been pruned everywhere skips ahead by itself."""

from __future__ import annotations

from pathlib import Path

from psyche_p2p.node.storage.block_log import copied_log
from tests.support.node.faults.network import processes_of, suspended
from tests.support.node.faults.pruned import find_log, make_pruning_network, until_pruned


def test_suspended_peer_returns_after_its_next_block_was_pruned(tmp_path: Path) -> None:
    with make_pruning_network(tmp_path) as network:
        (founder,) = network.peers
        sleeper = network.join(0)
        network.until("it applied a round", lambda: bool(sleeper.tally.roots))
        with suspended(*processes_of(sleeper)):
            with copied_log(find_log(founder)) as log:
                height = log.height
            until_pruned(network, founder, height + 1)
        last = network.last_round
        network.until("it applies new rounds", lambda: max(sleeper.tally.roots) > last)
        network.require_equal_roots()
        assert "starting again from a later anchor" in sleeper.log_path.read_text()
