"""A run survives crashed and suspended processes, and a bit flip in memory.

Four peers, epochs of seconds, and members are dropped after two missed rounds: each victim is
dropped and must be back in the next epoch. The tests share one network, which must be healthy
before each.
"""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from lab.attacks.catalogue import Attack, set_attack
from lab.localnet.peer import Peer
from lab.processes import children

from psyche_p2p.coordinator import decode_command
from psyche_p2p.events import Diverged, Resynced
from psyche_p2p.ids import Height
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.wire.commands import Admit
from tests.support.node.faults.network import Network, faulty_peer

TIERS = (0, 0, 0, 1)
CROWD = 100
SHORT_EPOCHS = (
    "rounds.epoch_s=12",
    "rounds.warmup_s=10",
    "rounds.max_round_train_s=10",
    "rounds.cooldown_s=0.5",
    "members.waiting_for_members_extra_s=1.0",
    "members.init_min_members=3",
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    folder = tmp_path_factory.mktemp("network")
    with Network(folder, TIERS, SHORT_EPOCHS, {2: faulty_peer("die-proposing,corrupt")}) as network:
        yield network


@pytest.fixture
def network(shared: Network) -> Network:
    shared.until_back(*shared.peers)
    return shared


def test_a_trainer_is_killed_in_mid_round(network: Network) -> None:
    victim = network.peers[3]
    trainer = children(victim.pid)["trainer"]
    os.kill(trainer, signal.SIGSTOP)
    network.rounds_pass(2)  # so that it certainly holds something unfinished
    os.kill(trainer, signal.SIGKILL)
    network.until(
        "the trainer is started again",
        lambda: network.has_restarted(victim, "trainer"),
    )
    network.until_well()


def test_the_daemon_is_killed(network: Network) -> None:
    victim = network.peers[1]
    os.kill(children(victim.pid)["daemon"], signal.SIGKILL)
    network.until(
        "the daemon is started again",
        lambda: network.has_restarted(victim, "daemon"),
    )
    network.until_well()


def test_parameters_change_in_memory(network: Network) -> None:
    victim = network.peers[2]
    network.order(victim, "corrupt")
    network.until("it notices", lambda: bool(network.noted(victim, Diverged)))
    network.until("it takes the others'", lambda: bool(network.noted(victim, Resynced)))
    # the others name it too, unless it noticed before it attested; never another peer
    for peer in network.peers:
        assert not any(
            network.accusations(peer, other) for other in network.peers if other is not victim
        )
    network.until_well(besides=[victim])


def test_a_killed_node_gets_back_in_though_a_crowd_asks_to_join(
    network: Network, tmp_path: Path
) -> None:
    victim, first, attacker_home = network.peers[3], network.peers[0], network.peers[2].home
    drops = network.changes(first, victim).count("dropped")
    set_attack(attacker_home, Attack.JOIN_FLOOD)
    network.kill(victim)
    network.until("it is dropped", lambda: network.changes(first, victim).count("dropped") > drops)
    network.until("a crowd is there", lambda: count_joins(first, tmp_path / "log") >= CROWD)
    network.start_again(victim)
    network.until_well(besides=[network.peers[2]])
    set_attack(attacker_home, Attack.NONE)


def count_joins(peer: Peer, copy: Path) -> int:
    """Count the joins in a copy of a running peer's log."""
    shutil.copy(next(peer.home.glob("runs/*/log")), copy)
    with closing(BlockLog.open(copy)) as log:
        blocks = log.blocks(Height(1), log.height)
    commands = [decode_command(data) for decided in blocks for data in decided.block.commands]
    return sum(isinstance(command, Admit) for command in commands)
