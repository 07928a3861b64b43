"""Every process of every peer is killed at once, in any phase: the run resumes where it was."""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from click.testing import CliRunner
from lab.localnet.peer import Peer

from psyche_p2p.cli.inspection.log import log
from psyche_p2p.coordinator import decode_command
from psyche_p2p.events import Applied, Diverged, Resynced, Started
from psyche_p2p.ids import Height
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.observe.event_log import read_events
from psyche_p2p.wire import Block, DecidedBlock
from psyche_p2p.wire.commands import CloseRound
from tests.support.node.faults.network import Network

SEED = 9
STARTING = "starting"
PHASES = ("TRAIN", "COOLDOWN", "TRAIN", "WARMUP", "TRAIN", "WAITING_FOR_MEMBERS", STARTING)
EPOCHS = (
    "rounds.epoch_s=8",
    "rounds.warmup_s=7",
    "rounds.max_round_train_s=7",
    "rounds.cooldown_s=0.5",
    "members.waiting_for_members_extra_s=1.0",
)
_AT_MOST_LATER_S = 0.8
_ALL = 1 << 20


def test_run_resumes_after_all_peers_are_killed(tmp_path: Path) -> None:
    require_resumption(1, tmp_path)


def require_resumption(moments: int, tmp_path: Path) -> None:
    """Kill all peers at that many moments of the run, and assert that it has one history."""
    source = random.Random(SEED)
    with Network(tmp_path, (0, 0, 1), EPOCHS) as network:
        for number in range(moments):
            phase, later_s = PHASES[number % len(PHASES)], source.uniform(0, _AT_MOST_LATER_S)
            if phase == STARTING:
                network.kill_all()
                network.start_all()
            else:
                network.until(f"{phase} comes", partial(is_anyone_in, network, phase))
            network.let_pass(later_s)
            network.kill_all()
            network.start_all()
            network.until_back(*network.peers)
        network.kill_all()
        network.start_all_but_first()
        network.until_back(*network.peers[1:])
        network.start_again(network.peers[0])
        network.until_well()
        assert not [peer.tally.contradicted for peer in network.peers if peer.tally.contradicted]
        network.kill_all()
        require_one_history(network.peers)
    for peer in network.peers:
        require_each_round_applied_once(peer)


def is_anyone_in(network: Network, phase: str) -> bool:
    return any(peer.tally.phase == phase for peer in network.peers)


def require_one_history(peers: Sequence[Peer]) -> None:
    """Assert that all logs are valid, hold the same blocks, and close each round once."""
    histories = []
    for peer in peers:
        (path,) = peer.home.glob("runs/*/log")
        blocks = [decided.block for decided in read_log(path)]
        output = CliRunner().invoke(log, ["verify", str(path), "--json"]).output
        values = json.loads(output)
        assert (values["valid"], values["height"]) == (True, len(blocks)), output
        histories.append(blocks)
    longest = max(histories, key=len)
    for blocks in histories:
        assert blocks == longest[: len(blocks)]
    settled = settled_rounds(longest)
    assert settled == list(range(len(settled)))


def read_log(path: Path) -> list[DecidedBlock]:
    store = BlockLog.open(path)  # cuts off what the kill left unfinished
    try:
        return list(store.blocks(Height(1), _ALL))
    finally:
        store.close()


def settled_rounds(blocks: Sequence[Block]) -> list[int]:
    commands = [decode_command(data) for block in blocks for data in block.commands]
    return [command.round for command in commands if isinstance(command, CloseRound)]


def require_each_round_applied_once(peer: Peer) -> None:
    """Assert that each process applied consecutive rounds, except after a resync."""
    last: int | None = None
    for recorded in read_events(peer.events_path):
        match recorded.event:
            case Started() | Resynced() | Diverged():
                last = None
            case Applied(param_round=number):
                assert last is None or number == last + 1, f"peer {peer.number}: {last}, {number}"
                last = number
