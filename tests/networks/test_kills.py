"""A run survives SIGKILL of each kind of process."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
from lab.localnet.peer import Peer
from lab.processes import children

from psyche_p2p.common.events import Restarted
from tests.support.real_peers import expect_progress, found_network, wait_until


def test_run_goes_on_after_a_trainer_a_daemon_and_a_node_are_killed(tmp_path: Path) -> None:
    with found_network(tmp_path, (0, 0, 1)) as network:
        founder, second, third = peers = network.peers
        network.start(second)
        network.start(third)
        expect_progress(peers)

        kill_child(third, "trainer")
        expect_progress(peers)

        kill_child(founder, "daemon")
        expect_progress(peers)

        os.kill(second.pid, signal.SIGKILL)
        wait_until(peers, "the node has ended", lambda: not second.is_up)
        expect_progress([founder, third])
        network.start(second)
        expect_progress(peers)


@pytest.mark.nightly
def test_founder_goes_on_while_the_other_of_two_sleeps(tmp_path: Path) -> None:
    with found_network(tmp_path, (0, 0), ["members.init_min_members=2"]) as network:
        founder, laptop = peers = network.peers
        network.start(laptop)
        expect_progress(peers)

        processes = (laptop.pid, *children(laptop.pid).values())
        try:
            for pid in processes:
                os.kill(pid, signal.SIGSTOP)
            expect_progress([founder])
        finally:
            for pid in processes:
                os.kill(pid, signal.SIGCONT)
        expect_progress(peers)


def kill_child(peer: Peer, kind: str) -> None:
    """Kill a peer's trainer or daemon, and wait until the node reports its restart."""
    os.kill(children(peer.pid)[kind], signal.SIGKILL)
    noted = peer.tally.noted
    wait_until(
        [peer],
        f"the {kind} is restarted",
        lambda: any(isinstance(event, Restarted) and event.what == kind for event in noted),
    )
