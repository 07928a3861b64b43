"""Libraries do not wait for a Hugging Face hub that does not answer."""

import socket
from unittest.mock import Mock

import pytest
from huggingface_hub import constants

from psyche_p2p.model.hf import hub
from tests.support.node.stand_in_hub import stand_in_hub

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _online(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(hub, "time", Mock(monotonic=lambda: 0.0))  # always the same minute
    hub._probe.cache_clear()


def test_silent_hub_is_waited_for_once_and_is_offline_only_inside_the_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hub, "_PROBE_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as port:  # nobody reads its connections
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{port.getsockname()[1]}")
        for _ in range(2):
            with hub.hub_offline_if_unreachable():
                assert constants.is_offline_mode()
            assert not constants.is_offline_mode()
    assert hub._probe.cache_info().misses == 1


def test_hub_that_answers_with_an_error_stays_online(monkeypatch: pytest.MonkeyPatch) -> None:
    with stand_in_hub() as server:
        monkeypatch.setattr(constants, "ENDPOINT", server.url)
        with hub.hub_offline_if_unreachable():
            assert not constants.is_offline_mode()
