"""A run survives SIGKILL of each kind of process."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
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

        with suspended(laptop):
            expect_progress([founder])
        expect_progress(peers)


@pytest.mark.nightly
def test_peer_that_slept_through_a_long_step_trains_the_current_round(tmp_path: Path) -> None:
    """A round trains for 40 s, of which the sleeper has 35 s left when it wakes."""
    long_rounds = (
        "members.init_min_members=2",
        "rounds.global_batch_size=800",
        "optimizer.local_steps=32",
    )
    with found_network(tmp_path, (0, 0), long_rounds) as network:
        founder, laptop = peers = network.peers
        network.start(laptop)
        tally = laptop.tally
        wait_until(peers, "round 0 is under way", lambda: tally.has_trained)
        asleep_s = time.monotonic() + 5
        wait_until(peers, "the laptop is training", lambda: time.monotonic() > asleep_s)
        with suspended(laptop):
            wait_until([founder], "round 0 has closed", lambda: founder.tally.accepted)
        wait_until(peers, "the laptop has trained", lambda: tally.trained_ms)
        assert list(tally.trained_ms) == [1]
        began_s = tally.trained_ms[1] / 1000 - tally.training_s
        assert began_s - tally.applied_ms[1] / 1000 < 10
        wait_until(peers, "its update counts", lambda: tally.peer in tally.accepted.get(1, ()))


@contextmanager
def suspended(peer: Peer) -> Iterator[None]:
    """Stop all processes of a peer, as a system suspend does."""
    processes = (peer.pid, *children(peer.pid).values())
    try:
        for pid in processes:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in processes:
            os.kill(pid, signal.SIGCONT)


def kill_child(peer: Peer, kind: str) -> None:
    """Kill a peer's trainer or daemon, and wait until the node reports its restart."""
    os.kill(children(peer.pid)[kind], signal.SIGKILL)
    noted = peer.tally.noted
    wait_until(
        [peer],
        f"the {kind} is restarted",
        lambda: any(isinstance(event, Restarted) and event.what == kind for event in noted),
    )
