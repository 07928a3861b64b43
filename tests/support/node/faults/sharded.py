"""A real network with two groups of reducers, in which a trainer dies in mid-scatter."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

from psyche_p2p.events import Reduced
from tests.support.node.faults.faulty_peer import DIE_SCATTERING
from tests.support.node.faults.network import Network, faulty_peer

_TIERS = (0, 0, 1)
_SETTINGS = (
    "members.init_min_members=3",
    "members.waiting_for_members_extra_s=5",  # witnesses can join only after genesis
    "rounds.epoch_s=150",  # one that is late even so votes from the next epoch on
    "rounds.max_round_train_s=20",
    "rounds.cooldown_s=0.5",
)


def open_sharded_network(folder: Path, peers: int, *settings: str, faults: str = "") -> Network:
    """Return a network of three trainers; the second is faulty, and the others are witnesses."""
    witnesses = peers - len(_TIERS)
    return Network(
        folder, _TIERS, (*_SETTINGS, *settings), {1: faulty_peer(faults)}, witnesses=witnesses
    )


def until_sharded(network: Network) -> None:
    """Wait until a round that is not closed yet has been reduced."""
    first = network.last_round + 1

    def is_reduced() -> bool:
        noted = (event for peer in network.peers for event in network.noted(peer, Reduced))
        return any(event.round >= first for event in noted)

    network.until("a round is sharded", is_reduced)


def kill_in_mid_scatter(network: Network) -> None:
    """Kill a trainer, let the others go on without it, and bring it back."""
    trainers, victim = network.peers[: len(_TIERS)], network.peers[1]
    until_sharded(network)
    network.order(victim, DIE_SCATTERING)
    network.until_ended(victim)
    network.until_changed(trainers[:1], victim, "dropped")
    network.start_again(victim)
    network.until_back(*trainers)


def require_one_model(network: Network) -> None:
    """Assert equal sums in each group, equal roots, and that sharded rounds moved the weights."""
    sizes = defaultdict[tuple[int, int], set[int]](set)
    for event in (event for peer in network.peers for event in network.noted(peer, Reduced)):
        sizes[event.round, event.shard].add(event.size_bytes)
    assert {shard for _, shard in sizes} == {0, 1}
    assert all(len(found) == 1 for found in sizes.values())
    witnesses = [peer for peer in network.peers if peer.tally.role == "witness"]
    network.require_equal_roots(besides=witnesses)
    roots = network.peers[0].tally.roots
    sharded = {index for index, _ in sizes if {index, index + 1} <= roots.keys()}
    assert any(roots[index] != roots[index + 1] for index in sharded)
