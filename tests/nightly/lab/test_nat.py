"""The transport and `doctor` across real routers: nftables, conntrack and miniupnpd."""

import subprocess
from pathlib import Path

import pytest
from lab.bench.nat import PAIRS
from lab.localnet.plan import PSYCHE_PEER
from lab.nat.pairs import cross
from lab.nat.routers import Nat, why_unavailable
from lab.nat.scenes import open_homes

from tests.support.real_peers import SLOW_MACHINE, SMALL_MODEL

REASON = why_unavailable()
pytestmark = pytest.mark.skipif(bool(REASON), reason=REASON)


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
