"""A trainer that joins long after genesis syncs the weights and passes probation."""

from __future__ import annotations

import sys
from pathlib import Path

from lab.localnet.peer import Peer
from lab.trainer.options import TrainerOptions

from psyche_p2p.events import Resynced
from tests.support.node.faults.mid_window_peer import MAX_REPLAYED_ROUNDS, WINDOW
from tests.support.node.faults.network import Network

MID_WINDOW_PEER = (sys.executable, "-m", "tests.support.node.faults.mid_window_peer")
LATE = MAX_REPLAYED_ROUNDS + 1  # a peer that joined earlier would replay from genesis
ONE_EPOCH = (
    "rounds.epoch_s=3000",
    "rounds.warmup_s=12",
    "rounds.max_round_train_s=10",
    "rounds.cooldown_s=0.5",
    "members.waiting_for_members_extra_s=1.0",
    "members.init_min_members=2",
)
OUTER_MOMENTUM = ("optimizer.local_steps=2", f"optimizer.reset_interval_rounds={WINDOW}")
SLOW = {1: TrainerOptions(sample_s=0.04).peer_arguments()}


def has_worked(network: Network, peer: Peer) -> bool:
    """Return whether any update of the peer was accepted."""
    network.update()
    return any(peer.tally.peer in trainers for trainers in network.peers[0].tally.accepted.values())


def test_a_late_joiner_reaches_the_same_root_and_contributes(tmp_path: Path) -> None:
    settings, programs = (*ONE_EPOCH, *OUTER_MOMENTUM), dict.fromkeys(range(3), MID_WINDOW_PEER)
    with Network(tmp_path, (0, 1), settings, programs, words=SLOW) as network:
        fast, slow = (peer.tally for peer in network.peers)
        network.until("it is late", lambda: min(len(fast.roots), len(slow.roots)) > LATE)
        joiner = network.join(0)
        network.until("its work counts", lambda: has_worked(network, joiner))
        network.until_changed([joiner], joiner, "on probation")
        network.rounds_pass(2)
        network.until("both applied one round", lambda: bool({*joiner.tally.roots} & {*fast.roots}))
        network.require_equal_roots()
        assert fast.accepted_tokens > slow.accepted_tokens, "the batches were unequal"
        assert network.noted(joiner, Resynced), "its parameters came from others"
        snapshot_round = network.noted(joiner, Resynced)[0].param_round
        assert snapshot_round % WINDOW, "it began in mid-window"
        assert min(joiner.tally.roots) > snapshot_round, "it was spared the rounds before"
