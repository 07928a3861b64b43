"""The libp2p daemon's sandbox: what a hijacked daemon can reach, and what an honest one needs."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import pytest
from lab.nat.routers import why_unavailable

from psyche_p2p.crypto.identity import encode_key
from psyche_p2p.net.libp2p.launch import find_landlock_abi, with_parent_death_signal
from tests.support.net.real import daemon_of, identity_of

ABI = find_landlock_abi() or 0
NEEDED = {"read its key", "listen", "reach the node"}
DENIED_FROM = {"truncate": 3, "signal": 6, "abstract socket": 6, "named socket": 9}
"""The attempts that early versions of Landlock allow, as SECURITY.md says."""
ALWAYS_DENIED = 10

pytestmark = pytest.mark.skipif(not ABI, reason="needs Landlock")


@pytest.fixture
def places() -> Iterator[tuple[Path, Path]]:
    """A user's home and a daemon's directory, with paths that are short enough for sockets."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(TemporaryDirectory()))
        folder = Path(stack.enter_context(TemporaryDirectory()))
        (home / "owner.key").write_bytes(encode_key(identity_of("owner")))
        (folder / "peer.key").write_bytes(encode_key(identity_of("peer")))
        for address in (f"{home}/bus", f"\0{home}/bus", f"{folder}/streams"):
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(address)
            listener.listen()
        yield home, folder


def run(*command: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)


def probe(abi: int, places: tuple[Path, Path]) -> set[str]:
    result = run(sys.executable, "-m", "tests.support.net.sandbox_probe", abi, *places)
    assert result.returncode == 0, result.stderr
    return set(result.stdout.splitlines())


def find_own_daemon() -> psutil.Process:
    (daemon,) = (child for child in psutil.Process().children() if child.name() == "p2pd")
    return daemon


def test_without_the_rules_the_probe_reaches_everything(places: tuple[Path, Path]) -> None:
    # Yama may keep any process from its parent's memory.
    possible = probe(0, places) | {"read memory"}
    assert len(possible) == len(NEEDED) + len(DENIED_FROM) + ALWAYS_DENIED


@pytest.mark.parametrize("abi", range(1, ABI + 1))
def test_hijacked_daemon_reaches_no_file_token_or_program(
    abi: int, places: tuple[Path, Path]
) -> None:
    left_open = {name for name, since in DENIED_FROM.items() if abi < since}
    assert probe(abi, places) == NEEDED | left_open


async def test_real_daemon_has_no_environment_and_cannot_load_the_owner_key(
    places: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    home, folder = places
    monkeypatch.setenv("HF_TOKEN", "secret")
    async with daemon_of("alice"):
        daemon = find_own_daemon()
        assert daemon.environ() == {}
        binary = daemon.exe()
    # Without the rules, it would load the key, and then fail on the address.
    command = [binary, f"-id={home}/owner.key", f"-listen=/unix{folder}/missing/control.sock"]
    result = run(*with_parent_death_signal(command, confined_to=str(folder)))
    assert "owner.key: permission denied" in result.stderr


def test_daemon_runs_where_seccomp_denies_landlock() -> None:
    result = run(sys.executable, "-m", "tests.support.net.without_landlock")
    assert result.stdout == "Landlock: None; the daemon answers: True\n", result.stderr


def test_dynamically_linked_daemon_is_explained(tmp_path: Path) -> None:
    result = run(*with_parent_death_signal([sys.executable, "-V"], confined_to=str(tmp_path)))
    assert "is not statically linked" in result.stderr


@pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())
def test_names_resolve_through_a_link_also_after_its_target_is_replaced(tmp_path: Path) -> None:
    scene = (sys.executable, "-m", "tests.support.net.dns_scene", tmp_path)
    result = run("unshare", "--mount", "--net", *scene)
    expected = ["resolved", "resolved again", "restarts without names: 0"]
    assert result.stdout.splitlines() == expected, result.stderr
