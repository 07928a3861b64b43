"""When a faulted peer counts as absent, and when as recovered."""

from pathlib import Path

import pytest
from lab.localnet.peer import Peer, Tally
from lab.localnet.plan import identity_of
from lab.soak.faults import Fault, Kind, sum_up

from psyche_p2p.common.events import Applied, Recorded, RoundClosed
from psyche_p2p.common.ids import PeerId

FREED_AT_ROUND = 10


def make_fault(kind: Kind = Kind.STOP) -> Fault:
    """Build a fault whose peer was resumed after the others closed round 10."""
    peer = Peer(0, Tally(identity_of(0, 0).peer_id, 0, "trainer"), Path("peer0"))
    fault = Fault(kind, peer, began_s=1.0, over_s=5.0)
    fault.freed_s, fault.round = 5.0, FREED_AT_ROUND
    return fault


def close(fault: Fault, number: int, *trainers: PeerId) -> None:
    event = RoundClosed(number, number, 1, 1, trainers, (), number + 1)
    fault.peer.tally.on_event(Recorded(0, event))


def test_suspended_peer_is_away() -> None:
    fault = make_fault()
    fault.freed_s = None
    close(fault, FREED_AT_ROUND + 5)
    assert fault.is_away


def test_resumed_peer_without_new_rounds_is_away() -> None:
    assert make_fault().is_away


def test_peer_that_follows_rounds_is_present_but_not_recovered() -> None:
    fault = make_fault()
    close(fault, FREED_AT_ROUND + 2)
    fault.look(7.0)
    assert not fault.is_away
    assert fault.back_s is None


@pytest.mark.parametrize(("number", "is_back"), [(1, False), (2, True)])
def test_recovery_needs_an_update_trained_after_the_fault(number: int, is_back: bool) -> None:
    fault = make_fault()
    close(fault, FREED_AT_ROUND + number, fault.peer.tally.peer)
    fault.look(7.5)
    assert (fault.recovery_s == 2.5) is is_back


def test_joining_peer_is_not_away() -> None:
    assert not make_fault(Kind.JOIN).is_away


def test_every_kind_is_counted() -> None:
    back, away = make_fault(), make_fault()
    back.back_s = 9.0
    summed = sum_up([back, away])
    assert summed["stopped"] == (2, [4.0])
    assert summed["joined"] == (0, [])


def test_conflicting_roots_for_one_round_are_recorded() -> None:
    tally = make_fault().peer.tally
    for roots in (("a",), ("a",), ("b",), ("a",)):
        tally.on_event(Recorded(0, Applied(3, roots, 0.1)))
    assert tally.contradicted == {3}
