"""Attacks on a real network that the simulator also covers: copies, delays and false roots."""

from __future__ import annotations

from pathlib import Path

from lab.attacks.catalogue import Attack, set_attack
from lab.localnet.peer import Peer

from psyche_p2p.events import Reduced, RolledBack
from tests.integration.node.faults.test_byzantine_peers import ONE_EPOCH, convict_and_roll_back
from tests.integration.node.faults.test_faults import SHORT_EPOCHS
from tests.support.node.faults.network import Network, faulty_peer

LEARNT = 10
"""Rounds after which the run has adapted to a new round time."""


COPIES = 5


def test_copies_and_delays_drop_no_honest_peer(tmp_path: Path) -> None:
    """sim/test_single_attack.py bounds their cost in time, on a virtual clock."""
    with Network(tmp_path, (0, 0, 0, 0), ONE_EPOCH, {3: faulty_peer()}) as network:
        *honest, culprit = network.peers
        set_attack(culprit.home, Attack.LATE_FREE_RIDER)
        network.until("copies took the place of the work", lambda: count_copies(network) >= COPIES)
        require_places(network, honest)

        set_attack(culprit.home, Attack.STRAGGLER)
        network.rounds_pass(LEARNT)
        require_places(network, honest)
        network.require_equal_roots()


def test_root_dispute_between_full_model_holders_does_not_stop_the_run(tmp_path: Path) -> None:
    """The peers of smaller tiers recompute the full model's root."""
    with Network(tmp_path, (0, 1, 1, 0), SHORT_EPOCHS, {3: faulty_peer()}) as network:
        *honest, culprit = network.peers
        set_attack(culprit.home, Attack.FALSE_PARAMETERS)
        network.until_changed(honest, culprit, "dropped")  # it is not ready for the next epoch
        network.until_back(*honest)
        for peer in honest:
            assert all("dropped" not in network.changes(peer, other) for other in honest)
        network.require_equal_roots(besides=[culprit])


def count_copies(network: Network) -> int:
    """Count the rounds that accepted the last peer's update but not every other peer's."""
    first, *_, copier = network.peers
    everyone = len(network.peers)
    accepted = first.tally.accepted.values()
    return sum(copier.tally.peer in trainers and len(trainers) < everyone for trainers in accepted)


def test_cheater_is_convicted_and_rolled_back_from_pieces(tmp_path: Path) -> None:
    """In groups of three: the cheater and the killed peer would take a group of two with them."""
    network = convict_and_roll_back(tmp_path, Attack.LAST_BATCH, "committee.group_size=3", peers=6)
    sharded = {event.round for peer in network.peers for event in network.noted(peer, Reduced)}
    steps = network.noted(network.peers[0], RolledBack)
    assert any(sharded.intersection(range(s.first_round, s.end_round)) for s in steps)


def require_places(network: Network, honest: list[Peer]) -> None:
    """Assert that none of these peers was dropped."""
    for peer in honest:
        assert all("dropped" not in network.changes(peer, other) for other in honest)
