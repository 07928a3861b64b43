"""Homes behind real routers train together, with nothing but an invite code."""

from pathlib import Path

import pytest
from lab.nat.routers import POD_PORT, POD_PUBLIC_PORT, Nat, why_unavailable
from lab.nat.scenes import open_homes

from tests.support import vpn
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


@pytest.mark.nightly
@pytest.mark.skipif(bool(REASON), reason=REASON)
def test_rented_machine_is_a_hub_through_one_remapped_tcp_port(tmp_path: Path) -> None:
    kinds = (Nat.POD, Nat.PRESERVING, Nat.SYMMETRIC)
    with open_homes(
        kinds, len(kinds), tmp_path, seed=0, changes=SMALL_MODEL, pace=SLOW_MACHINE
    ) as homes:
        public = f"{homes.internet.addresses[0]}:{POD_PUBLIC_PORT}"
        homes.join(homes.found("--listen", f"0.0.0.0:{POD_PORT}", "--announce", public))
        expect_progress(homes.trainers)


@pytest.mark.nightly
@pytest.mark.skipif(bool(vpn.why_unavailable()), reason=vpn.why_unavailable())
def test_code_works_through_wireguard_beside_bridges(tmp_path: Path) -> None:
    """Neither home can be dialed. The public site only forwards WireGuard, and runs no peer."""
    kinds = (Nat.CGNAT, Nat.SYMMETRIC_CGNAT, Nat.PUBLIC)
    with open_homes(kinds, 2, tmp_path, seed=0, changes=SMALL_MODEL, pace=SLOW_MACHINE) as homes:
        # Both homes have the same bridges, which are older than the VPN and would fill the code.
        for site in (0, 1):
            for subnet, bridge in enumerate(("docker0", "br0", "br1", "br2"), 17):
                homes.internet.run(
                    site,
                    f"ip link add {bridge} up type bridge",
                    f"ip address add 172.{subnet}.0.1/16 dev {bridge}",
                )
        with vpn.open_vpn(homes.internet, tmp_path) as vpn_hosts:
            code = homes.found()  # this run has no owner, who would also print it
            read_output = homes.trainers[0].log_path.read_text
            homes.wait("the VPN is named", lambda: "the same VPN" in read_output())
            assert "only this LAN" not in read_output()
            assert vpn_hosts[0] in read_output()
            homes.join(code)
            expect_progress(homes.trainers)
