"""Real launchers and libp2p daemons, around a script that only opens connections."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import time
import venv
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S, Machines, Script, open_machines

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.launch.launcher.codes import format_code, parse_code
from psyche_p2p.launch.launcher.process import ParentScript
from psyche_p2p.launch.launcher.protocol import CONTROL, DATA, Hello, Verdict
from psyche_p2p.launch.launcher.worker import Worker
from psyche_p2p.launch.script.channel import CONNECT, RECEIVED
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.streams.host import StreamHost
from psyche_p2p.net.streams.stream import Stream
from tests.support.launch.launcher import write_echo

_ECHO = "../echo.py"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    write_echo(tmp_path)
    with open_machines(tmp_path) as opened:
        yield opened


def finish(script: Script) -> None:
    (script.folder / "finish").touch()
    script.finish()


def expect_error(script: Script, exit_code: ExitCode, pattern: str) -> None:
    assert script.process.wait(PATIENCE_S) == exit_code, script.output
    script.read(f"error: .*{pattern}")
    assert script.output.count("error: ") == 1


def test_hosts_end_stops_only_the_workers_that_need_it(machines: Machines) -> None:
    host = machines.launch("host", _ECHO)
    loading = machines.launch("loading", "--join", host.code, _ECHO, "loads")
    saving = machines.launch("saving", "--join", host.code, _ECHO, "once")
    waiting = machines.launch("waiting", "--join", host.code, "--machines", 2, _ECHO)
    loading.read("connected to the host at 127.0.0.1 over TCP")
    saving.read("helps")
    waiting.read("helps")
    finish(host)
    for worker in (loading, waiting):
        expect_error(worker, ExitCode.NETWORK, "the host has finished without this worker")
    finish(saving)
    assert not list(host.folder.glob("home/launch/host-*"))


def test_code_survives_resume_but_not_a_new_launch(machines: Machines) -> None:
    host = machines.launch("host", _ECHO)
    code = host.code
    worker = machines.launch("worker", "--join", code, _ECHO)
    worker.read("helps")
    host.process.send_signal(signal.SIGINT)
    assert host.process.wait(PATIENCE_S) == -signal.SIGINT
    worker.read("the host has stopped; waiting")

    host = machines.launch("host", "--resume", _ECHO)
    assert host.code == code
    worker.read("(?s)script starts again.*loads.*helps")
    host.process.kill()
    worker.read("the connection to the host is lost; waiting")

    assert machines.launch("host", _ECHO).code != code
    expect_error(worker, ExitCode.CONFIG, "does not know this code")


async def test_worker_gives_up_on_a_host_that_stays_away(machines: Machines) -> None:
    max_absence_s = 2.0
    host = machines.launch("host", _ECHO)
    ours, theirs = socket.socketpair()
    worker = Worker(ParentScript(theirs), "worker", Identity.generate(), max_absence_s)
    running = asyncio.create_task(worker.run(parse_code(host.code)))
    with theirs:
        with closing(Stream(ours)) as script:
            assert await script.read() == b"{}"
            await script.write(RECEIVED + CONNECT)
            assert await script.read() == b"{}"
            await asyncio.wait(
                [running], timeout=max_absence_s
            )  # time with the host does not count
            killed_s = time.monotonic()
            host.process.kill()  # as for a worker that is offline at the end, there is no farewell
            await asyncio.to_thread(host.process.wait)
            await script.write(RECEIVED + CONNECT)
            refusal = json.loads(await asyncio.wait_for(script.read(), PATIENCE_S))
        await running
    assert "the host has not answered for 2" in refusal["error"]
    assert time.monotonic() - killed_s > max_absence_s


def test_expired_code_admits_only_its_earlier_machines(machines: Machines) -> None:
    host = machines.launch("host", _ECHO)
    code = host.code
    known = machines.launch("known", "--join", code, _ECHO)
    known.read("helps")
    for script in (known, host):
        script.process.terminate()
        assert script.process.wait(PATIENCE_S) == -signal.SIGTERM
    (path,) = host.folder.glob("home/launch/host-*/state")
    assert path.stat().st_mode & 0o077 == 0
    state = json.loads(path.read_text())
    state["grants"][0]["expires_s"] -= 7 * 86_400
    path.write_text(json.dumps(state))

    host = machines.launch("host", "--resume", _ECHO)
    expect_error(machines.launch("late", "--join", code, _ECHO), ExitCode.CONFIG, "has expired")
    machines.launch("known", "--join", code, _ECHO).read("helps")
    assert "accepted late" not in host.output
    machines.launch("late", "--join", host.code, _ECHO).read("helps")


async def test_wrong_secret_gets_no_data_and_a_wrong_host_no_secret(machines: Machines) -> None:
    host = machines.launch("host", _ECHO)
    code = parse_code(host.code)
    host.read("loads")
    loopback = (code.addresses[0].with_port(0),)
    async with Daemon(DaemonConfig(Identity.generate(), loopback, is_private=True)) as daemon:
        streams = StreamHost(daemon)
        await streams.dial(code.host, code.addresses)
        for secret, verdict in ((bytes(16), Verdict.UNKNOWN), (code.secret, Verdict.ADMITTED)):
            with closing(await streams.open(code.host, CONTROL)) as control:
                await control.write(Hello(secret, bytes(16), "guesser").encode())
                assert await control.read() == verdict.value
                with closing(await streams.open(code.host, DATA)) as data:
                    assert bool(await data.read()) == (verdict is Verdict.ADMITTED)
    other = format_code(replace(code, host=Identity.generate().peer_id))
    worker = machines.launch("worker", "--join", other, _ECHO)
    expect_error(worker, ExitCode.CONFIG, "does not have the key")


def test_workers_queue_and_forks_keep_no_connection_open(machines: Machines) -> None:
    host = machines.launch("host", _ECHO)
    (hold := host.folder / "hold").touch()
    workers = [machines.launch(name, "--join", host.code, _ECHO, "forks") for name in "ab"]
    for worker in workers:
        worker.read("loads")
        worker.read("connected")
    workers[0].process.terminate()
    workers[0].process.wait(PATIENCE_S)
    hold.unlink()
    host.read("lost b")
    assert "accepted a" not in host.output


def test_same_command_twice_at_once_shares_no_key(machines: Machines) -> None:
    first = parse_code(machines.launch("host", _ECHO).code)
    second = parse_code(machines.launch("host", "--resume", _ECHO).code)
    assert second.host != first.host
    detour = replace(second, addresses=(*first.addresses, *second.addresses))
    machines.launch("worker", "--join", format_code(detour), _ECHO).read("helps")


def test_notebook_without_this_package_starts_its_launcher(
    machines: Machines, tmp_path: Path
) -> None:
    venv.create(tmp_path / "bare", symlinks=True)
    line = machines.launch("setup", "--notebook").read("(import .*)\n")
    (tmp_path / "cells.py").write_text(line + (tmp_path / "echo.py").read_text())
    kernel = "exec ../bare/bin/python -E ../cells.py"
    host = machines.shell("host", kernel)
    machines.shell("typo", f"PSYCHE_JOIN={host.code[:-1]} {kernel}").read("ConfigError: .*damaged")
    worker = machines.shell("worker", f"PSYCHE_JOIN={host.code} {kernel}")
    worker.read(f"helps {host.process.pid}")
    finish(host)
    worker.read("Unavailable: the host has finished")
    assert worker.process.wait(PATIENCE_S) == 1
