"""`--on` leaves the user's ssh connections as they were, and uses a named environment."""

from __future__ import annotations

import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.launch.remote.probes import (
    end_reporter,
    launch_reporter,
    wait_for_reports,
    write_program,
)
from tests.support.launch.remote.scenes import GONE_S
from tests.support.ssh import Computer, Network, needs_ssh, open_network, wait_until

pytestmark = needs_ssh


@pytest.fixture
def sockets() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # `tmp_path` is too long for a socket
        yield Path(folder)


def share_connections(network: Network, sockets: Path, setting: str) -> None:
    network.configure_ssh(f"Host *\n ControlMaster auto\n ControlPath {sockets}/%C\n {setting}")


@contextmanager
def keep_session(network: Network, name: str) -> Iterator[None]:
    """Open a session as the user would, and check that it still answers after the block."""
    command = network.host.command(f"exec ssh {name} cat")
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0) as ssh:

        def check() -> None:
            assert ssh.stdin is not None
            assert ssh.stdout is not None
            ssh.stdin.write(b"hello\n")
            assert ssh.stdout.readline() == b"hello\n"

        try:
            check()
            yield
            check()
        finally:
            ssh.kill()


def list_tunnels(computer: Computer) -> list[str]:
    lines = subprocess.check_output(computer.command("ss -4Hltnp"), text=True).splitlines()
    return [line.split()[3] for line in lines if "sshd" in line and "127.0.0.1" in line]


@pytest.mark.parametrize("persist", ["no", "8h"])
def test_sessions_that_were_opened_during_a_run_outlive_it(
    tmp_path: Path, sockets: Path, persist: str
) -> None:
    with open_network(tmp_path) as network:
        worker = network.add("pc2")
        network.add("outer")
        network.add("inner")
        network.configure_ssh("Host pc2\n ProxyJump outer,root@inner:22")
        share_connections(network, sockets, f"ControlPersist {persist}")
        script = launch_reporter(network, "--on pc2")
        wait_for_reports(script, worker, 1)
        assert list_tunnels(worker)
        assert list(sockets.iterdir()) == []
        with keep_session(network, "outer"), keep_session(network, "pc2"):
            end_reporter(network, script)
            wait_until(lambda: not list_tunnels(worker), GONE_S)


def test_users_master_is_used_and_keeps_only_its_own_tunnel(tmp_path: Path, sockets: Path) -> None:
    with open_network(tmp_path) as network:
        worker = network.add("pc2")
        share_connections(network, sockets, "RemoteForward 7000 localhost:7000")
        with keep_session(network, "pc2"):
            (worker.home / ".ssh" / "authorized_keys").unlink()  # as if it took a second factor
            for count, number in enumerate((signal.SIGINT, signal.SIGKILL), 1):
                script = launch_reporter(network, "--on pc2")
                wait_for_reports(script, worker, count)
                assert len(list_tunnels(worker)) == 2
                script.process.send_signal(number)
                script.process.wait()
                wait_until(lambda: len(list_tunnels(worker)) < 2, GONE_S)
                assert list_tunnels(worker) == ["127.0.0.1:7000"]


@pytest.mark.parametrize("named", ["~/envs/train", "~/envs/train/bin/python"])
def test_named_environment_is_on_the_path(tmp_path: Path, named: str) -> None:
    with open_network(tmp_path) as network:
        worker = network.add("pc2", is_on_path=False)
        (worker.home / "envs").mkdir()
        environment = (worker.home / "psyche").rename(worker.home / "envs" / "train")
        write_program(environment / "bin" / "nvcc", "#!/bin/sh\nprintf found")
        write_program(worker.home / "base" / "nvcc", "#!/bin/sh\nprintf shadowed")
        path = f"$HOME/base:$PATH:{environment}/bin"
        (worker.home / ".profile").write_text(f"export PATH={path}")
        script = launch_reporter(network, f"--on pc2:{named}", "os.popen('nvcc').read()")
        assert wait_for_reports(script, worker, 1) == ["found"]
