"""Real network namespaces: link shaping, and cleanup of all processes. Needs root."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from lab.wan.links import PathProfile
from lab.wan.network import Wan, why_unavailable

from psyche_p2p.common.errors import ResourceError
from tests.support.processes import expect_all_ended

TOOL = [sys.executable, "-m", "lab.wan"]
REASON = why_unavailable()
needs_namespaces = pytest.mark.skipif(bool(REASON), reason=REASON)


def namespace_of(process: str) -> str:
    """Return a process's network namespace, or an empty string if it has exited."""
    try:
        return str((Path("/proc") / process / "ns" / "net").readlink())
    except OSError:
        return ""


def namespaces_on_this_machine() -> set[str]:
    """Return the network namespaces of all processes."""
    return {namespace_of(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit()}


@pytest.mark.slow
@needs_namespaces
def test_peers_are_reachable_only_from_inside_the_network() -> None:
    listen = "import socket; s = socket.create_server(('{}', 7000)); print('up', flush=True); s.accept()[0].sendall(b'hello')"  # noqa: E501
    connect = "import socket; print(socket.create_connection(('{}', 7000), 5).recv(9))"
    with Wan([PathProfile(delay_ms=1)] * 2) as wan:
        server = subprocess.Popen(
            wan.command(0, [sys.executable, "-c", listen.format(wan.addresses[0])]),
            stdout=subprocess.PIPE,
        )
        with server:
            assert server.stdout is not None
            assert server.stdout.readline() == b"up\n"
            outside = subprocess.run(
                [sys.executable, "-c", connect.format(wan.addresses[0]).replace("5", "0.3")],
                capture_output=True,
                check=False,
            )
            inside = subprocess.run(
                wan.command(1, [sys.executable, "-c", connect.format(wan.addresses[0])]),
                capture_output=True,
                check=False,
            )
    assert outside.returncode != 0
    assert inside.stdout == b"b'hello'\n"
    assert wan.counters is not None
    assert wan.counters.delivered > 5


def start_sleeper(wan: Wan, peer: int) -> subprocess.Popen[bytes]:
    """Start a process and wait until it runs in the peer's namespace."""
    command = wan.command(peer, ["sh", "-c", "echo here; exec sleep 600"])
    sleeper = subprocess.Popen(command, stdout=subprocess.PIPE)
    assert sleeper.stdout is not None
    with sleeper.stdout as output:
        assert output.readline() == b"here\n"
    return sleeper


@needs_namespaces
def test_nothing_is_left_after_a_plain_end() -> None:
    with Wan([PathProfile()] * 3) as wan:
        sleepers = [start_sleeper(wan, peer) for peer in range(3)]
        inside = {namespace_of(str(sleeper.pid)) for sleeper in sleepers}
    assert [sleeper.wait(10) for sleeper in sleepers] == [-signal.SIGKILL] * 3
    assert len(inside) == 3
    assert not inside & namespaces_on_this_machine()


def start_a_run() -> tuple[subprocess.Popen[bytes], list[int]]:
    """Start `wan run` with commands that leave grandchildren; return it and all pids."""
    command = "sleep 600 & echo $! $$; wait"
    running = subprocess.Popen(
        [*TOOL, "run", "--peers", "2", "--", "sh", "-c", command],
        stdout=subprocess.PIPE,
    )
    assert running.stdout is not None
    lines = [running.stdout.readline() for _ in range(2)]
    return running, [int(pid) for line in lines for pid in line.split()]


@pytest.mark.slow
@needs_namespaces
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM, signal.SIGINT])
def test_nothing_is_left_when_the_tool_is_killed(how: signal.Signals) -> None:
    running, pids = start_a_run()
    inside = {namespace_of(str(pid)) for pid in pids}
    processes = [psutil.Process(pid) for pid in pids]
    running.send_signal(how)
    expect_all_ended(processes)
    running.communicate(timeout=20)
    assert len(inside) == 2
    assert not inside & namespaces_on_this_machine()
    assert not Path("/sys/class/net/wan0").exists()


@pytest.mark.slow
@needs_namespaces
def test_nothing_is_left_when_the_switch_is_killed() -> None:
    with Wan([PathProfile()] * 2) as wan:
        sleeper = start_sleeper(wan, 0)
        inside = namespace_of(str(sleeper.pid))
        os.kill(wan.switch_pid, signal.SIGKILL)
    assert sleeper.wait(10) == -signal.SIGKILL
    assert wan.counters is None
    assert inside not in namespaces_on_this_machine()


def test_missing_root_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.system", lambda: "Linux")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ResourceError, match=r"need root; run it as root"):
        Wan([PathProfile()]).__enter__()


def run_tool(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*TOOL, *arguments],
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.slow
@needs_namespaces
def test_the_tool_fills_in_addresses_and_passes_the_exit_code_on() -> None:
    script = "echo {peer} {address} {first} {addresses}; exit {peer}"
    result = run_tool("run", "--peers", "2", "--peer", "1:5,0,10", "--", "sh", "-c", script)
    assert result.returncode == 1
    assert sorted(result.stdout.splitlines()) == [
        "0 10.77.0.1 10.77.0.1 10.77.0.1,10.77.0.2",
        "1 10.77.0.2 10.77.0.1 10.77.0.1,10.77.0.2",
    ]
    assert json.loads(result.stderr.partition("packets: ")[2])["lost"] == 0


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["run", "--loss", "150%", "--", "true"], "a loss of 1.5"),
        (["run", "--peer", "2:5", "--", "true"], "N below 2"),
        (["run", "--peer", "1:5,oops", "--", "true"], "'oops' is not a loss"),
        (["run"], "Missing argument"),
        (["measure", "--delay-ms", "-1"], "a delay of -1.0 ms"),
    ],
)
def test_bad_input_is_one_line(arguments: list[str], message: str) -> None:
    result = run_tool(*arguments)
    assert result.returncode == 2
    assert message in result.stderr
    assert "Traceback" not in result.stderr
