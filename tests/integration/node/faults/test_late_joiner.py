"""A trainer that joins long after genesis syncs the weights and passes probation."""

from __future__ import annotations

from pathlib import Path

from lab.trainer.options import TrainerOptions

from psyche_p2p.events import MemberChanged, Resynced, Trained
from psyche_p2p.localnet.peer import Peer
from psyche_p2p.node.training.scheduler import MAX_REPLAYED_ROUNDS
from psyche_p2p.node.training.snapshots import read_offers
from psyche_p2p.observe.event_log import read_events
from tests.support.node.faults.network import Network

LATE = MAX_REPLAYED_ROUNDS + 1  # a peer that joined earlier would replay from genesis
ONE_EPOCH = (
    "rounds.epoch_s=3000",
    "rounds.warmup_s=12",
    "rounds.max_round_train_s=10",
    "rounds.cooldown_s=0.5",
    "members.waiting_for_members_extra_s=1.0",
    "members.init_min_members=2",
)
WINDOW = 7
OUTER_MOMENTUM = ("optimizer.local_steps=2", f"optimizer.reset_interval_rounds={WINDOW}")
SLOW = {1: TrainerOptions(sample_s=0.04).peer_arguments()}


def has_worked(network: Network, peer: Peer) -> bool:
    """Return whether any update of the peer was accepted."""
    network.update()
    return any(peer.tally.peer in trainers for trainers in network.peers[0].tally.accepted.values())


def find_newest(peer: Peer) -> int:
    """Return the round of the peer's newest snapshot."""
    offers = [
        offer for path in peer.home.glob("runs/*/snapshots.json") for offer in read_offers(path)
    ]
    return max((offer.param_round for offer in offers), default=0)


def count_samples(peer: Peer) -> int:
    """Return the size of the peer's latest batch."""
    logged = (entry.event for entry in read_events(peer.events_path))
    *_, last = (event for event in logged if isinstance(event, Trained))
    return last.batch_end - last.batch_start


def test_a_late_joiner_reaches_the_same_root_and_contributes(tmp_path: Path) -> None:
    with Network(tmp_path, (0, 1), (*ONE_EPOCH, *OUTER_MOMENTUM), words=SLOW) as network:
        agreed = LATE + 3  # what is closed is agreed on some rounds later
        network.until(f"round {agreed} is closed", lambda: network.last_round >= agreed)
        # a busy peer takes fewer snapshots: wait for the one that the joiner will fetch
        network.until("they are kept", lambda: find_newest(network.peers[0]) >= LATE)
        assert count_samples(network.peers[0]) > count_samples(network.peers[1])
        joiner = network.join(0)
        network.until("its work counts", lambda: has_worked(network, joiner))
        changes = network.noted(joiner, MemberChanged)
        assert "on probation" in [
            event.what for event in changes if event.peer == joiner.tally.peer
        ]
        network.until("it applied a round", lambda: bool(joiner.tally.roots))
        network.rounds_pass(2)
        network.require_equal_roots()
        assert min(joiner.tally.roots) > LATE, "it was spared the rounds before it came"
        assert network.noted(joiner, Resynced), "its parameters came from others"
        assert network.noted(joiner, Resynced)[0].param_round % WINDOW, "it began in mid-window"
        assert set(joiner.tally.roots) & set(network.peers[0].tally.roots)
