"""The attack rotation, and round statistics per attack."""

from pathlib import Path

import pytest
from lab.attacks.catalogue import Attack
from lab.localnet.network import LocalNetwork
from lab.localnet.peer import Tally
from lab.localnet.plan import Plan, identity_of
from lab.soak.attacks import ROTATION, AttackRotation
from lab.soak.waits import Wait, list_waits

from psyche_p2p.common.events import Recorded, RoundClosed
from psyche_p2p.config import load_run_config
from tests.support.node.builders import NANO

LONG_S = 3600.0


@pytest.fixture
def rotation(tmp_path: Path) -> AttackRotation:
    network = LocalNetwork(Plan((0, 0, 0)), load_run_config(NANO), tmp_path, None)
    network.assemble()
    return AttackRotation(network, LONG_S)


def test_rotation_runs_every_attack_and_silences_only_within_the_fault_bound(
    rotation: AttackRotation,
) -> None:
    started: list[Attack] = []
    now_s = 0.0
    while len(started) < len(ROTATION):
        was_away = rotation.is_as_if_away
        assert was_away or rotation.turn(now_s, has_room=False) not in (
            Attack.SILENT_ONCE_WARM,
            Attack.FALSE_SIZE,
        )
        rotation.turn(now_s, has_room=True)
        started += [attack for _, attack in rotation.turns[len(started) :]]
        assert rotation.is_as_if_away is (
            started[-1] in (Attack.SILENT_ONCE_WARM, Attack.FALSE_SIZE)
        )
        now_s += LONG_S
    assert started == list(ROTATION)


def test_rounds_are_attributed_to_the_attack_at_their_start(rotation: AttackRotation) -> None:
    rotation.turns = [(0, Attack.NONE), (5000, Attack.STRAGGLER)]
    waits = [Wait(1, 1000, 1.0), Wait(2, 2000, 3.0), Wait(3, 5000, 7.0)]
    assert rotation.sum_up(waits, disputed={2}) == {
        "none": {"rounds": 2, "median_s": 2.0, "longest_s": 3.0, "disagreements": 1},
        "straggler": {"rounds": 1, "median_s": 7.0, "longest_s": 7.0, "disagreements": 0},
    }


def test_round_ends_when_the_first_peer_reports_it() -> None:
    quick, slow = (Tally(identity_of(0, number).peer_id, 0, "trainer") for number in range(2))
    for tally, times_ms in ((quick, (1000, 2000)), (slow, (1500, 2200, 4000))):
        for number, time_ms in enumerate(times_ms):
            tally.on_event(Recorded(time_ms, RoundClosed(number, number, 1, 1, (), (), number + 1)))
    assert list_waits([quick, slow]) == [Wait(1, 1000, 1.0), Wait(2, 2000, 2.0)]
