"""A real network with epochs of a few seconds, whose peers prune all that they may."""

from __future__ import annotations

from pathlib import Path

from lab.localnet.peer import Peer
from lab.trainer.options import TrainerOptions

from psyche_p2p.ids import Height
from psyche_p2p.node.storage.block_log import copied_log
from tests.support.node.faults.network import Network

_SHORT_EPOCHS = (
    "rounds.epoch_s=5",
    "rounds.warmup_s=4.5",
    "rounds.max_round_train_s=4.5",
    "rounds.cooldown_s=0.2",
    "rounds.global_batch_size_start=4",
    "rounds.global_batch_size_end=4",
    "members.waiting_for_members_extra_s=0.2",
    "members.init_min_members=1",
    "members.min_members=1",
    "committee.rollback_rounds=2",
    "committee.audit_fraction=0.0",
)
_WORDS = (*TrainerOptions(sample_s=0.15).peer_arguments(), "--keep-blocks", "1")


def make_pruning_network(folder: Path) -> Network:
    """Return a network of one founder."""
    return Network(folder, (0,), _SHORT_EPOCHS, words={0: _WORDS, 1: _WORDS})


def find_log(peer: Peer) -> Path:
    (path,) = peer.home.glob("runs/*/log")
    return path


def is_pruned(peer: Peer, height: int) -> bool:
    with copied_log(find_log(peer)) as log:
        return log.height > height and not log.blocks(Height(height), 1)


def until_pruned(network: Network, peer: Peer, height: int) -> None:
    while not is_pruned(peer, height):
        network.rounds_pass(1)
