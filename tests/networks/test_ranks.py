"""A peer with two ranks agrees with a peer that has one."""

from pathlib import Path

import pytest

from tests.support.real_peers import expect_progress, found_network


@pytest.mark.nightly
def test_peer_with_two_ranks_and_a_joiner_reach_equal_roots(tmp_path: Path) -> None:
    """The ranks begin alone, because either peer may be too slow for a share beside the other."""
    with found_network(tmp_path, (0, 0), ["members.init_min_members=1"], "cpu,cpu") as network:
        founder, joiner = network.peers
        expect_progress([founder])
        network.start(joiner)
        expect_progress(network.peers, do_all_train=False)
