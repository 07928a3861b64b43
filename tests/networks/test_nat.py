"""Three homes behind real routers train together, with nothing but an invite code."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab.nat.routers import POD_PORT, POD_PUBLIC_PORT, Nat, why_unavailable
from lab.nat.scenes import open_homes

from tests.support.real_peers import SLOW_MACHINE, SMALL_MODEL, expect_progress

REASON = why_unavailable()


@pytest.mark.skipif(bool(REASON), reason=REASON)
def test_homes_behind_nat_reach_equal_roots(tmp_path: Path) -> None:
    """The founder maps a port. The joiners cannot reach each other, and need it as their hub."""
    kinds = (Nat.UPNP, Nat.PRESERVING, Nat.SYMMETRIC)
    with open_homes(
        kinds, len(kinds), tmp_path, seed=0, changes=SMALL_MODEL, pace=SLOW_MACHINE
    ) as homes:
        homes.join(homes.found())
        expect_progress(homes.trainers)


@pytest.mark.skipif(bool(REASON), reason=REASON)
def test_rented_machine_is_a_hub_through_one_remapped_tcp_port(tmp_path: Path) -> None:
    kinds = (Nat.POD, Nat.PRESERVING, Nat.SYMMETRIC)
    with open_homes(
        kinds, len(kinds), tmp_path, seed=0, changes=SMALL_MODEL, pace=SLOW_MACHINE
    ) as homes:
        public = f"{homes.internet.addresses[0]}:{POD_PUBLIC_PORT}"
        homes.join(homes.found("--listen", f"0.0.0.0:{POD_PORT}", "--announce", public))
        expect_progress(homes.trainers)
