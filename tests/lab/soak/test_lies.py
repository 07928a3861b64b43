"""Whose turn it is among the lies, and what the rounds were like under each."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab.attacks.behaviour import Lie
from lab.soak.lies import Liar

from psyche_p2p.config import load_run_config
from psyche_p2p.events import Recorded, RoundClosed
from psyche_p2p.localnet.network import LocalNetwork
from psyche_p2p.localnet.outcome import Wait, list_waits
from psyche_p2p.localnet.peer import Tally
from psyche_p2p.localnet.plan import Plan, identity_of
from tests.node.faults.network import NANO

LONG_S = 3600.0


@pytest.fixture
def liar(tmp_path: Path) -> Liar:
    network = LocalNetwork(Plan((0, 0, 0)), load_run_config(NANO), tmp_path, None)
    network.assemble()
    return Liar(network, LONG_S)


def test_every_lie_has_its_turn_and_silence_only_when_it_can_be_borne(liar: Liar) -> None:
    told: list[Lie] = []
    now_s = 0.0
    while len(told) < len(Lie):
        was_away = liar.is_as_if_away
        assert was_away or liar.turn(now_s, has_room=False) not in (Lie.SILENT, Lie.FALSE_SIZE)
        liar.turn(now_s, has_room=True)
        told += [one for _, one in liar.turns[len(told) :]]
        assert liar.is_as_if_away is (told[-1] in (Lie.SILENT, Lie.FALSE_SIZE))
        now_s += LONG_S
    assert told == list(Lie)


def test_rounds_are_counted_under_the_lie_that_they_began_with(liar: Liar) -> None:
    liar.turns = [(0, Lie.NONE), (5000, Lie.SLOTH)]
    waits = [Wait(1, 1000, 1.0), Wait(2, 2000, 3.0), Wait(3, 5000, 7.0)]
    assert liar.sum_up(waits, disputed={2}) == {
        "truth": {"rounds": 2, "median_s": 2.0, "longest_s": 3.0, "disagreements": 1},
        "sloth": {"rounds": 1, "median_s": 7.0, "longest_s": 7.0, "disagreements": 0},
    }


def test_a_round_is_over_when_the_first_peer_says_so() -> None:
    quick, slow = (Tally(identity_of(0, number).peer_id, 0, "trainer") for number in range(2))
    for tally, times_ms in ((quick, (1000, 2000)), (slow, (1500, 2200, 4000))):
        for number, time_ms in enumerate(times_ms):
            tally.on_event(Recorded(time_ms, RoundClosed(number, number, 1, 1, (), ())))
    assert list_waits([quick, slow]) == [Wait(1, 1000, 1.0), Wait(2, 2000, 2.0)]
