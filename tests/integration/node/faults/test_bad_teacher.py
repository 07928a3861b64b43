"""A teacher with invalid targets is reported by every witness and dropped; the run continues.

It is one of four peers and otherwise honest, so only its targets can expose it.
"""

from __future__ import annotations

from pathlib import Path

from lab.attacks.catalogue import Attack, set_attack

from tests.support.node.faults.network import Network, faulty_peer

TIERS = (0, 1, 1, 0)
CHANGES = (
    "distillation.enabled=true",
    "distillation.start_round=3",
    "rounds.epoch_s=600",
    "members.init_min_members=4",
    "members.max_missed_rounds=3",  # on a busy machine an honest student may be late twice
    "members.waiting_for_members_extra_s=1.0",
)


def test_teacher_with_invalid_targets_is_reported_and_dropped(tmp_path: Path) -> None:
    with Network(tmp_path, TIERS, CHANGES, {3: faulty_peer()}) as network:
        *honest, culprit = network.peers
        set_attack(culprit.home, Attack.BAD_TEACHER)
        network.until_accused(honest, culprit, "of the probability")  # reported by each validator
        network.until_accused(honest, culprit, "3 witnesses refuse its targets")  # and by a block
        network.until_changed(honest, culprit, "dropped")
        network.until_back(*honest)  # the other teacher's students train again
        for peer in honest:
            assert all(not network.accusations(peer, other) for other in honest)
            assert all("dropped" not in network.changes(peer, other) for other in honest)
        network.require_equal_roots()
