"""tools/soak with real peers, for three minutes and for half an hour."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab.nat.routers import why_unavailable
from lab.soak.attacks import ROTATION

from tests.integration.lab.soak.test_soak import PEER, require_unharmed, soak

REASON = why_unavailable()


@pytest.mark.alone
def test_network_survives_half_an_hour_of_faults_and_attacks(tmp_path: Path) -> None:
    # a joining peer may be kept out as long as the flood of joins lasts, and an epoch more
    timeout = ("--stall-s", "150")
    report = soak(tmp_path, 30, "--peers", "5", "--program", PEER, "--byzantine", *timeout)
    require_unharmed(report)
    assert all(fault["count"] for fault in report["faults"].values())
    assert report["accusations"], "the attacker was never caught"
    assert report["attacks"].keys() == {attack.value for attack in ROTATION}
    assert not report["ejections"], "no attack leaves self-contained evidence"


@pytest.mark.alone
def test_network_survives_three_minutes_of_faults(tmp_path: Path) -> None:
    report = soak(tmp_path, 3, "--peers", "5", "--kill-every", "10", "--program", PEER)
    require_unharmed(report)
    assert any(fault["count"] for fault in report["faults"].values())


@pytest.mark.skipif(bool(REASON), reason=REASON)
@pytest.mark.alone
def test_network_survives_faults_with_half_of_its_peers_behind_nat(tmp_path: Path) -> None:
    report = soak(tmp_path, 3, "--peers", "6", "--nat", "--program", PEER)
    require_unharmed(report)
    assert any(fault["count"] for fault in report["faults"].values())
