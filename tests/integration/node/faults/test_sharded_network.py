"""Sharded aggregation on eight real peers in two groups."""

from __future__ import annotations

from pathlib import Path

from psyche_p2p.events import Reduced
from tests.support.node.faults.faulty_peer import DIE_SCATTERING
from tests.support.node.faults.network import Network, faulty_peer

_SETTINGS = (
    "committee.group_size=4",
    "members.init_min_members=3",
    "rounds.max_round_train_s=20",
    "rounds.cooldown_s=0.5",
)


def test_trainer_killed_in_mid_scatter_catches_up_from_sums(tmp_path: Path) -> None:
    with Network(tmp_path, (0, 0, 1), _SETTINGS, {1: faulty_peer()}, witnesses=5) as network:
        trainers, victim = network.peers[:3], network.peers[1]

        def have_all_reduced_since(first: int) -> bool:
            noted = (network.noted(peer, Reduced) for peer in network.peers)
            return all(any(event.round >= first for event in events) for events in noted)

        network.until("all peers reduce", lambda: have_all_reduced_since(0))
        network.order(victim, DIE_SCATTERING)
        network.until_ended(victim)
        network.rounds_pass(2)
        network.start_again(victim)
        network.until_back(*trainers)
        back = network.last_round
        network.until("all peers reduce again", lambda: have_all_reduced_since(back))
        network.until_back(*trainers)
        network.require_equal_roots(besides=network.peers[3:])

        sizes: dict[tuple[int, int], set[int]] = {}
        for event in (event for peer in network.peers for event in network.noted(peer, Reduced)):
            sizes.setdefault((event.round, event.shard), set()).add(event.size_bytes)
        assert {shard for _, shard in sizes} == {0, 1}
        assert all(len(found) == 1 for found in sizes.values())
        first_round = min(index for index, _ in sizes)
        roots = trainers[0].tally.roots
        assert roots[first_round] != roots[first_round + 1], "a sharded round moves the weights"
