"""A clock that jumps, with the real gossip mesh and DHT, which virtual peers bypass."""

import os
from collections.abc import Sequence
from pathlib import Path

import pytest
from lab.localnet.peer import Peer

from tests.support.real_peers import expect_progress, found_network, wait_until

# Python imports this as it starts. The wall clock is a day ahead while the file "ahead" exists.
_SITECUSTOMIZE = """
import pathlib, time

switch = pathlib.Path(__file__).with_name("ahead")
true_ns = time.time_ns
time.time_ns = lambda: true_ns() + (86_400 * 10**9 if switch.exists() else 0)
time.time = lambda: time.time_ns() / 1e9
"""


def wait_until_all_log(peers: Sequence[Peer], text: str) -> None:
    wait_until(peers, text, lambda: all(text in peer.log_path.read_text() for peer in peers))


@pytest.mark.nightly
def test_clock_that_jumps_is_named_on_both_machines_and_both_train_again(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = tmp_path_factory.mktemp("site")
    (site / "sitecustomize.py").write_text(_SITECUSTOMIZE)
    with found_network(tmp_path, (0, 0)) as network:
        peers = network.peers
        monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
        network.start(peers[1])
        expect_progress(peers)

        (site / "ahead").touch()
        wait_until_all_log(peers, "a clock is off")

        (site / "ahead").unlink()
        wait_until_all_log(peers, "the clocks agree again")
        expect_progress(peers)
