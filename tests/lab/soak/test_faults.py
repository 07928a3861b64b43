"""When a peer that was hurt counts as away, and when as back."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab.soak.faults import Fault, Kind, sum_up

from psyche_p2p.events import Applied, Recorded, RoundClosed
from psyche_p2p.ids import PeerId
from psyche_p2p.localnet.peer import Peer, Tally
from psyche_p2p.localnet.plan import identity_of

FREED_AT_ROUND = 10


def hurt(kind: Kind = Kind.STOP) -> Fault:
    """A peer that was stopped and woken when the others had closed round 10."""
    peer = Peer(0, Tally(identity_of(0, 0).peer_id, 0, "trainer"), Path("peer0"))
    fault = Fault(kind, peer, began_s=1.0, over_s=5.0)
    fault.freed_s, fault.round = 5.0, FREED_AT_ROUND
    return fault


def close(fault: Fault, number: int, *trainers: PeerId) -> None:
    event = RoundClosed(number, number, 1, 1, trainers, ())
    fault.peer.tally.on_event(Recorded(0, event))


def test_who_has_not_been_woken_is_away() -> None:
    fault = hurt()
    fault.freed_s = None
    close(fault, FREED_AT_ROUND + 5)
    assert fault.is_away


def test_who_has_seen_no_round_since_is_away() -> None:
    assert hurt().is_away


def test_who_sees_new_rounds_is_not_away_but_not_back() -> None:
    fault = hurt()
    close(fault, FREED_AT_ROUND + 2)
    fault.look(7.0)
    assert not fault.is_away
    assert fault.back_s is None


@pytest.mark.parametrize(("number", "is_back"), [(1, False), (2, True)])
def test_only_what_was_trained_since_proves_that_it_is_back(number: int, is_back: bool) -> None:
    fault = hurt()
    close(fault, FREED_AT_ROUND + number, fault.peer.tally.peer)
    fault.look(7.5)
    assert (fault.recovery_s == 2.5) is is_back


def test_a_newcomer_is_not_missed() -> None:
    assert not hurt(Kind.JOIN).is_away


def test_every_kind_is_counted() -> None:
    back, away = hurt(), hurt()
    back.back_s = 9.0
    summed = sum_up([back, away])
    assert summed["stopped"] == (2, [4.0])
    assert summed["joined"] == (0, [])


def test_other_parameters_after_the_same_round_are_remembered() -> None:
    tally = hurt().peer.tally
    for roots in (("a",), ("a",), ("b",), ("a",)):
        tally.on_event(Recorded(0, Applied(3, roots, 0.1)))
    assert tally.contradicted == {3}
