"""Emulated links are no better than requested. test_links.py checks exact times."""

import pytest
from lab.wan.links import PathProfile
from lab.wan.network import Wan
from lab.wan.probe import measure

from tests.unit.lab.wan.test_wan import needs_namespaces


@pytest.mark.nightly
@needs_namespaces
def test_delay_and_loss_are_what_was_asked() -> None:
    with Wan([PathProfile(delay_ms=50, loss=0.02)] * 2, seed=5) as wan:
        measured = measure(wan, datagrams=1500, mebibytes=1)
    assert measured.rtt_p50_ms >= 100
    assert measured.loss == pytest.approx(0.02, abs=0.009)  # 3 sigma


@pytest.mark.nightly
@needs_namespaces
def test_the_rate_is_a_ceiling() -> None:
    with Wan([PathProfile(delay_ms=5, up_mbit=20, down_mbit=20)] * 2) as wan:
        measured = measure(wan, datagrams=10, mebibytes=6)
    headers = 1 - 52 / 1500
    assert 0 < measured.tcp_mbit < 1.02 * 20 * headers
