"""Members that stop and return within one epoch contribute again without a new epoch.

There is one long epoch and members may miss 1,000 rounds, so a returning peer is still a member.
"""

from __future__ import annotations

import resource
import signal
from collections.abc import Iterator

import psutil
import pytest
from lab.processes import children

from psyche_p2p.errors import ExitCode
from psyche_p2p.events import MemberChanged
from tests.integration.node.faults.test_faults import TIERS
from tests.support.node.faults.network import Network, faulty_peer, processes_of, suspended

STOPPED_S = 30.0
ONE_EPOCH = (
    "rounds.epoch_s=3000",
    "rounds.max_round_train_s=10",
    "members.max_missed_rounds=1000",
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    folder = tmp_path_factory.mktemp("network")
    with Network(folder, TIERS, ONE_EPOCH, {2: faulty_peer("die-proposing")}) as network:
        yield network


@pytest.fixture
def network(shared: Network) -> Iterator[Network]:
    shared.until_back(*shared.peers)
    yield shared
    assert all(peer.tally.phase == "TRAIN" for peer in shared.peers)  # still the first epoch
    for peer in shared.peers:
        assert {change.what for change in shared.noted(peer, MemberChanged)} <= {"admitted"}


def test_a_member_is_stopped_for_half_a_minute(network: Network) -> None:
    victim = network.peers[1]
    with suspended(*processes_of(victim)):
        before = network.last_round
        network.let_pass(STOPPED_S)
        network.until("the others go on", lambda: network.last_round >= before + 8)
        passed = network.last_round - before
    network.until_back(*network.peers)
    missed = range(before + 4, before + passed - 2)
    trained = set(victim.tally.losses)
    assert not trained.intersection(missed), "it trained rounds that were long over"
    network.require_equal_roots()


def test_a_node_is_killed_and_started_again(network: Network) -> None:
    victim = network.peers[0]
    network.kill(victim)
    network.rounds_pass(8)
    network.start_again(victim)
    network.until_well()


def test_the_proposer_is_killed(network: Network) -> None:
    victim = network.peers[2]
    network.order(victim, "die-proposing")
    network.until_ended(victim)
    assert victim.exit_code == -signal.SIGKILL
    network.rounds_pass(8)
    network.start_again(victim)
    network.until_well()


def test_a_disk_is_full_and_has_room_again(network: Network) -> None:
    victim = network.peers[3]
    log = next(victim.home.glob("runs/*/log"))
    room = log.stat().st_size + 100  # the next block is cut short
    for pid in (victim.pid, children(victim.pid)["trainer"]):
        psutil.Process(pid).rlimit(resource.RLIMIT_FSIZE, (room, resource.RLIM_INFINITY))
    network.until_ended(victim)
    assert victim.exit_code == ExitCode.STORAGE
    cures = ("free some space", "raise the file size limit")  # in the log or in the wal
    assert any(cure in victim.last_log_line() for cure in cures)
    network.start_again(victim)
    network.until_well()


def test_everyone_is_killed_at_once(network: Network) -> None:
    last = network.last_round
    network.kill(*network.peers)
    first, *others = network.peers
    network.start_again(first)
    network.until("the first peer listens", lambda: bool(first.tally.addresses))
    for peer in others:
        network.start_again(peer)
    network.until_back(*network.peers)
    assert last < min(network.peers[0].tally.roots.keys() - set(range(last + 1)))
    network.require_equal_roots()
