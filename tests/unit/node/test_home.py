"""A peer's home directory: its lock, and the state that survives a restart."""

import os
import shutil
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ResourceError
from psyche_p2p.common.ids import RunId
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.bulk.auth import pin_certificate
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.node.storage.home import Home
from tests.support.manual_clock import ManualClock

DAY_MS = 86_400_000
NOW_MS = 20_000 * DAY_MS


def test_second_peer_in_the_same_home_is_refused(tmp_path: Path) -> None:
    second = Home(tmp_path)
    with Home(tmp_path).locked(), pytest.raises(ResourceError, match="another peer is running in"):
        second.locked().__enter__()
    with Home(tmp_path).locked():
        pass  # free again


def test_runner_is_the_pid_that_holds_the_lock(tmp_path: Path) -> None:
    home = Home(tmp_path)
    assert home.runner() is None
    with home.locked():
        assert Home(tmp_path).runner() == os.getpid()
        assert (tmp_path / "lock").read_text() == f"{os.getpid()}\n"
    assert home.runner() is None  # whatever the file still says


def test_identity_and_certificate_outlive_a_restart_until_they_must_be_renewed(
    tmp_path: Path,
) -> None:
    clock = ManualClock(NOW_MS)
    with Home(tmp_path).locked():
        identity = Home(tmp_path).identity()
        first = Home(tmp_path).certificate(identity, clock)
    clock.advance_ms(300 * DAY_MS)
    assert Home(tmp_path).identity() == identity
    assert Home(tmp_path).certificate(identity, clock) == first
    pinned = pin_certificate(identity.peer_id, first.certificate_der, first.signature)
    assert pinned.is_valid_at(clock.time_ms() + 365 * DAY_MS), "a run may last long"
    clock.advance_ms(60 * DAY_MS)
    renewed = Home(tmp_path).certificate(identity, clock)
    assert renewed.fingerprint != first.fingerprint
    assert Home(tmp_path).certificate(identity, clock) == renewed


def test_corrupt_certificate_file_is_regenerated(tmp_path: Path) -> None:
    clock = ManualClock(NOW_MS)
    home = Home(tmp_path)
    with home.locked():
        identity = home.identity()
        first = home.certificate(identity, clock)
    (tmp_path / "certificate").write_text("tomorrow")
    assert home.certificate(identity, clock) == first


def test_a_run_is_known_once_it_has_a_log(tmp_path: Path) -> None:
    home = Home(tmp_path)
    folder = home.run_folder(RunId(b"r" * 32))
    assert home.known_runs() == []
    folder.log.write_bytes(b"x")
    assert home.known_runs() == [folder]


def test_port_and_peer_cache_survive_a_restart(tmp_path: Path) -> None:
    root = tmp_path / "home"
    root.mkdir()
    home, peer = Home(root), Identity.generate().peer_id
    address = parse_multiaddr(f"/ip4/10.0.0.1/tcp/4001/p2p/{peer}")
    assert (home.read_port(), home.read_peer_cache("run")) == (None, ())
    home.write_port(4001)
    home.write_peer_cache("run", [address])
    assert (Home(root).read_port(), Home(root).read_peer_cache("run")) == (4001, (address,))
    assert home.read_peer_cache("another") == ()
    copy = Home(shutil.copytree(root, tmp_path / "copy"))
    assert (copy.read_port(), copy.read_peer_cache("run")) == (None, (address,))
    (root / "port").write_text((root / "port").read_text().replace("4001", "70000"))
    (root / "met-peers").write_text(f"run\nnonsense\n{address}\n/ip4/10.0.0.1/tcp/1\n/ip4/")
    assert (home.read_port(), home.read_peer_cache("run")) == (None, (address,))
