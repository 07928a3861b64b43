"""The supervised libp2p daemon: start, restart after a crash, and cleanup."""

import asyncio
import fcntl
import os
import re
import shutil
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest

from psyche_p2p.common.errors import ConfigError, ResourceError, Unavailable
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.libp2p.daemon import (
    Daemon,
    DaemonConfig,
    DaemonDied,
)
from psyche_p2p.net.libp2p.multiaddr import decode_multiaddr, parse_multiaddr
from psyche_p2p.net.libp2p.ports import reserve_ports
from psyche_p2p.net.streams.host import StreamHost
from psyche_p2p.wire.control import identify_request
from tests.support.net.real import LOOPBACK, daemon_of, daemons, identity_of, kill
from tests.support.paths import ROOT
from tests.support.pretended import pretend
from tests.support.timeouts import NEVER_S


async def test_daemon_runs_with_our_identity_in_private_directory() -> None:
    async with daemon_of("alice") as daemon:
        answer = await daemon.control.ask(identify_request())
        assert answer.peer == daemon.peer_id == identity_of("alice").peer_id
        assert tuple(map(decode_multiaddr, answer.addresses)) == daemon.listen
        assert stat.S_IMODE(daemon.folder.stat().st_mode) == 0o700
        assert {path.name for path in daemon.folder.iterdir()} == {"config.json", "control.sock"}


async def test_daemon_offers_strangers_no_relay() -> None:
    async with daemons("alice", "eve") as (alice, eve):
        await eve.control.connect(alice.peer_id, alice.listen)
        described = b""
        with closing(await StreamHost(eve).open(alice.peer_id, "/ipfs/id/1.0.0")) as stream:
            while data := await stream.read(1 << 16):
                described += data
        assert set(re.findall(rb"/[a-z][a-z2/-]+/\d\.\d\.\d(?:/[a-z]+)?", described)) == {
            b"/ipfs/id/1.0.0",
            b"/ipfs/id/push/1.0.0",
            b"/ipfs/kad/1.0.0",
            b"/ipfs/ping/1.0.0",
            b"/libp2p/circuit/relay/0.2.0/stop",  # the far end of a circuit; a relay speaks "hop"
        }
        with pytest.raises(Unavailable, match="not supported"):
            await StreamHost(eve).open(alice.peer_id, "/libp2p/circuit/relay/0.2.0/hop")


@pytest.mark.parametrize(
    ("proposal", "answer"),
    [("/noise", "/noise"), ("/tls/1.0.0", "na"), ("/plaintext/2.0.0", "na")],
)
async def test_tcp_is_secured_by_noise_alone(proposal: str, answer: str) -> None:
    def frame(line: str) -> bytes:  # of multistream-select
        return bytes([len(line) + 1]) + f"{line}\n".encode()

    header = frame("/multistream/1.0.0")
    async with daemon_of("alice") as daemon:
        (address,) = daemon.listen
        reader, writer = await asyncio.open_connection(address.host, address.port)
        with closing(writer):
            writer.write(header + frame(proposal))
            assert await reader.readline() == header
            assert await reader.readline() == frame(answer)


async def test_shutdown_needs_no_sigkill_and_leaves_no_process_or_file(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("psyche_p2p.net.libp2p.daemon.TERMINATE_TIMEOUT_S", NEVER_S)
    async with daemons("alice", "bob") as (alice, bob):
        pids = [_pid(alice), _pid(bob)]
        folders = [alice.folder, bob.folder]
    assert not any(_is_alive(pid) for pid in pids)
    assert not any(folder.exists() for folder in folders)
    with pytest.raises(Unavailable, match="not running"):
        _ = alice.control


async def test_killed_daemon_restarts_at_same_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psyche_p2p.net.libp2p.daemon.PROBE_EVERY_S", NEVER_S)
    deaths: list[DaemonDied] = []
    async with daemon_of("alice", deaths.append) as daemon, daemon_of("bob") as bob:
        kill(daemon)
        assert await daemon.running(after_generation=0) == 1
        await bob.control.connect(daemon.peer_id, daemon.listen)
        assert daemon.restarts == 1
    assert [death.exit_code for death in deaths] == [-signal.SIGKILL]


async def test_shutdown_succeeds_while_a_dead_daemons_output_is_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    drain, has_died = Daemon._drain_output, asyncio.Event()

    async def linger(daemon: Daemon, process: asyncio.subprocess.Process, ready: Any) -> None:
        await drain(daemon, process, ready)
        await process.wait()
        asyncio.get_running_loop().call_later(0.1, has_died.set)
        await asyncio.sleep(0.5)

    monkeypatch.setattr(Daemon, "_drain_output", linger)
    async with daemon_of("alice") as daemon:
        folder = daemon.folder
        kill(daemon)
        await has_died.wait()
    assert not folder.exists()


async def test_hung_daemon_is_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psyche_p2p.net.libp2p.daemon.PROBE_EVERY_S", 0.5)
    async with daemon_of("alice") as daemon, daemon_of("bob") as bob:
        os.kill(_pid(daemon), signal.SIGSTOP)
        await daemon.running(after_generation=0)
        await bob.control.connect(daemon.peer_id, daemon.listen)
        assert (daemon.restarts, bob.restarts) == (1, 0)


async def test_bloated_daemon_is_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    async with daemon_of("alice") as daemon:
        with monkeypatch.context() as patch:
            patch.setattr("psyche_p2p.net.libp2p.daemon.MAX_MEMORY_BYTES", 1 << 20)
            await daemon.stopped(generation=0)
        assert await daemon.running(after_generation=0) == 1


async def test_pending_requests_fail_when_daemon_dies() -> None:
    async with daemon_of("alice") as daemon, daemon_of("bob") as silent:
        control, generation = daemon.control, daemon.generation

        os.kill(_pid(silent), signal.SIGSTOP)
        waiting = [asyncio.create_task(control.connect(silent.peer_id, silent.listen))]
        await control.ask(identify_request())  # so the earlier request has arrived too
        kill(daemon)
        await daemon.stopped(generation)
        results = await asyncio.gather(*waiting, return_exceptions=True)
        assert [type(result) for result in results] == [Unavailable]


@pytest.mark.parametrize("machine", ["linux", "mac"])
def test_daemon_dies_with_its_parent(machine: str) -> None:
    code = (
        "import asyncio, os, sys\n"
        "from tests.support.net.real import daemon_of\n"
        "async def main():\n"
        "    async with daemon_of('orphan') as daemon:\n"
        "        print(daemon._process.pid, daemon.folder, flush=True)\n"
        "        await asyncio.Event().wait()\n"
        "asyncio.run(main())\n"
    )
    command = [sys.executable, "-c", code]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, cwd=ROOT, env=pretend(machine)
    ) as parent:
        assert parent.stdout is not None
        pid, folder = parent.stdout.readline().split()
        assert _is_alive(int(pid))
        watchers = psutil.Process(int(pid)).children()
        assert bool(watchers) == (machine == "mac")
        parent.kill()
        parent.wait()
    _wait_until_dead(int(pid))
    for watcher in watchers:
        _wait_until_dead(watcher.pid)
    shutil.rmtree(folder, ignore_errors=True)  # the next daemon of any test may have been faster


async def test_port_in_use_and_foreign_address_give_clear_errors() -> None:
    async def start(listen: str) -> None:
        async with Daemon(DaemonConfig(identity_of("bob"), listen=(parse_multiaddr(listen),))):
            pass

    async with daemon_of("alice") as alice:
        with pytest.raises(
            ResourceError, match=f"port {alice.listen[0].port} .* is already in use"
        ):
            await start(str(alice.listen[0]))
    with pytest.raises(ConfigError, match="none of the addresses"):
        await start("/ip4/203.0.113.9/tcp/4001")


async def test_failed_dials_give_clear_errors() -> None:
    async with daemons("alice", "bob") as (alice, bob):
        absent = Identity.from_seed(b"n" * 32).peer_id
        with pytest.raises(Unavailable, match="connection refused"):
            await alice.control.connect(absent, [parse_multiaddr("/ip4/127.0.0.1/tcp/1")])
        with pytest.raises(ConfigError, match=f"a peer other than {identity_of('eve').peer_id}"):
            await alice.control.connect(identity_of("eve").peer_id, bob.listen)
        with pytest.raises(Unavailable, match="that is this peer itself"):
            await alice.control.connect(alice.peer_id, alice.listen)


async def test_daemon_works_over_ipv6_only() -> None:
    listen = (parse_multiaddr("/ip6/::1/tcp/0"),)
    try:
        (reserved,) = reserve_ports(listen)
    except ConfigError:
        pytest.skip("this machine has no IPv6 loopback")
    assert reserved.host == "::1"

    config = DaemonConfig(identity_of("six"), listen=(reserved,))
    async with Daemon(config) as six, daemon_of("alice") as alice:
        await alice.control.connect(six.peer_id, six.listen)
        assert six.peer_id in await alice.control.connected_peers()


async def test_long_tmpdir_does_not_break_the_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deep = tmp_path / ("d" * 90)
    deep.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(deep))

    async with Daemon(DaemonConfig(identity_of("deep"), listen=LOOPBACK)) as daemon:
        assert await daemon.control.connected_peers() == frozenset()
    assert list(deep.iterdir()) == []


async def test_only_directories_of_killed_peers_are_removed(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(short_folder))
    for name in ("dead", "alive"):
        (short_folder / f"psyche-{name}").mkdir()
        with socket.socket(socket.AF_UNIX) as unix_socket:
            unix_socket.bind(str(short_folder / f"psyche-{name}" / "control.sock"))
    alive = os.open(short_folder / "psyche-alive", os.O_RDONLY)
    fcntl.flock(alive, fcntl.LOCK_EX)  # its daemon may be dead, and about to be restarted
    (short_folder / "psyche-of-another-kind").mkdir()

    async with daemon_of("alice") as daemon:
        left = {entry.name for entry in os.scandir(short_folder)}
        assert left == {"psyche-alive", "psyche-of-another-kind", daemon.folder.name}
    os.close(alive)


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """A directory with a short path: a socket's path is limited to about 100 characters."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield Path(folder)


def _pid(daemon: Daemon) -> int:
    assert daemon._process is not None
    return daemon._process.pid


def _is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def _wait_until_dead(pid: int) -> None:
    deadline = time.monotonic() + 60
    while _is_alive(pid):
        assert time.monotonic() < deadline, f"process {pid} outlived its parent"
        os.sched_yield()
