"""The transport and `doctor` across real routers: nftables, conntrack and miniupnpd."""

import subprocess
from pathlib import Path

import pytest
from lab.localnet.plan import PSYCHE_PEER
from lab.nat.pairs import cross
from lab.nat.routers import Nat, why_unavailable
from lab.nat.scenes import open_homes

from tests.support.real_peers import SLOW_MACHINE, SMALL_MODEL

REASON = why_unavailable()
pytestmark = pytest.mark.skipif(bool(REASON), reason=REASON)
PAIRS = {
    (Nat.PRESERVING, Nat.PRESERVING): True,
    (Nat.PRESERVING, Nat.CGNAT): True,
    (Nat.PRESERVING, Nat.LEAKY): False,
    (Nat.LEAKY, Nat.LEAKY): False,
    (Nat.PRESERVING, Nat.SYMMETRIC): False,
    (Nat.SYMMETRIC, Nat.SYMMETRIC_CGNAT): False,
    (Nat.SYMMETRIC, Nat.UPNP): True,
    (Nat.PRESERVING, Nat.NO_UDP): False,
    (Nat.NO_UDP, Nat.UPNP): True,
    (Nat.SYMMETRIC, Nat.NAT_PMP): True,
    (Nat.NO_UDP, Nat.NAT_PMP): True,
    (Nat.DUAL_STACK, Nat.DUAL_STACK): True,
}
"""Every pair must deliver, and those with True must connect directly."""


@pytest.mark.parametrize("pair", PAIRS)
def test_every_pair_delivers(pair: tuple[Nat, Nat]) -> None:
    crossing = cross(pair)
    assert crossing.is_delivered
    assert crossing.is_direct or not PAIRS[pair]


def test_doctor_sees_its_nat_and_each_path(tmp_path: Path) -> None:
    kinds = (Nat.UPNP, Nat.SYMMETRIC, Nat.PRESERVING)
    with open_homes(kinds, 2, tmp_path, seed=0, changes=SMALL_MODEL, pace=SLOW_MACHINE) as homes:
        code = homes.found()
        homes.join(code)
        command = homes.internet.command(2, [*PSYCHE_PEER, "doctor", code, "--upnp"])
        screen = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    for words in (
        "UPnP: no router answers",
        "port-preserving",
        "direct: ",
        "would train the full model",
        "relayed; to its relay",
    ):
        assert words in screen


def test_run_outlives_lost_mappings_a_new_address_and_the_founders_restart(tmp_path: Path) -> None:
    kinds = (Nat.UPNP, Nat.PRESERVING, Nat.CGNAT)
    with open_homes(kinds, 3, tmp_path, seed=0) as homes:
        founder, _, last = homes.trainers
        homes.join(homes.found())
        homes.wait("all pairs are direct", homes.is_direct)

        homes.internet.forget_mappings(1)
        homes.wait_for_rounds(3)
        homes.internet.renumber(2)
        homes.wait_for_rounds(3)
        homes.wait("all pairs are direct again", homes.is_direct)

        # The old invite code must still lead to the founder.
        address = founder.tally.addresses[0]
        last.kill()
        homes.restart(founder)
        homes.restart(last)
        homes.wait_for_rounds(3)
        assert founder.tally.addresses[0] == address
        assert homes.count_forks() == 0


def test_two_homes_that_need_a_relay_outlive_each_of_two(tmp_path: Path) -> None:
    kinds = (Nat.SYMMETRIC, Nat.SYMMETRIC_CGNAT, Nat.PUBLIC, Nat.PUBLIC)
    with open_homes(kinds, 3, tmp_path, seed=0) as homes:
        homes.join(homes.found("--bootstrap", homes.start_bootstrap()))
        *hidden, member, bootstrap = homes.peers
        bootstrap.kill()
        homes.wait_for_rounds(3)
        homes.restart(bootstrap)
        homes.wait_for_rounds(15)  # the homes find it again
        member.kill()
        homes.wait_for_rounds(3, hidden)
        assert homes.count_forks() == 0
