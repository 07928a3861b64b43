"""The transport across real NAT routers: punched, mapped, over IPv6, or spliced by a hub."""

from __future__ import annotations

import pytest
from lab.nat.pairs import cross
from lab.nat.routers import Nat, why_unavailable

REASON = why_unavailable()
pytestmark = pytest.mark.skipif(bool(REASON), reason=REASON)


@pytest.mark.parametrize(
    ("kinds", "is_direct"),
    [
        ((Nat.PRESERVING, Nat.CGNAT), True),
        ((Nat.SYMMETRIC, Nat.UPNP), True),
        ((Nat.NO_UDP, Nat.NAT_PMP), True),
        ((Nat.DUAL_STACK, Nat.DUAL_STACK), True),
        ((Nat.PRESERVING, Nat.SYMMETRIC), False),
    ],
)
def test_data_crosses_two_routers(kinds: tuple[Nat, Nat], is_direct: bool) -> None:
    crossing = cross(kinds)
    assert (crossing.is_delivered, crossing.is_direct) == (True, is_direct)
