"""The decisions of `--on`, without ssh: machines, cards, installations, routes and retries."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ConfigError, DiskFull, ExitCode, Unavailable
from psyche_p2p.launch.launcher.interpreter import Interpreter
from psyche_p2p.launch.remote.agent import choose_route
from psyche_p2p.launch.remote.fleet import Retries, find_last_words
from psyche_p2p.launch.remote.installation import compare_installations, format_apt
from psyche_p2p.launch.remote.jobs import choose_hosts_card, plan_script, read_variables
from psyche_p2p.launch.remote.machines import (
    CopyProgress,
    Device,
    Remote,
    explain_rsync_failure,
    parse_machines,
)
from psyche_p2p.launch.remote.messages import Invitation, decode_message, encode_message
from tests.support.cli.shell import run

PYTHON = Interpreter("/env/py", "/env", {})
PC2 = Remote("pc2")
OURS = {"executable": "/py", "protocol": "11", "pip": "26"}
SCRIPTS = {"executable": "/env/py", "Python": "3.11", "torch": "2.9", "trl": "1.0", "pip": "26"}


def test_machines_are_parsed() -> None:
    texts = ["pc2", "me@10.0.0.2:2222:~/my env", "cuda:1"]
    assert parse_machines(texts) == [PC2, Remote("me@10.0.0.2", 2222, "~/my env"), Device("cuda:1")]
    with pytest.raises(ConfigError, match="twice"):
        parse_machines(["pc2", "pc2:/opt/env"])


@pytest.mark.parametrize("text", ["-oProxyCommand=id", "-v", "me@-v", "a b", "$(id)", "", "cuda"])
def test_name_that_is_no_machine_is_refused(
    text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("launch", "--home", tmp_path, "--on", text, __file__) == ExitCode.CONFIG
    assert "is not a valid machine name" in capsys.readouterr().err


def test_unset_variable_is_refused_without_showing_it() -> None:
    assert read_variables(["A=b=c", "EMPTY="]) == {"A": "b=c", "EMPTY": ""}
    with pytest.raises(ConfigError) as refused:
        read_variables(["hf_secret"])
    assert "hf_secret" not in str(refused.value)


def test_each_script_sees_one_card(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,3")
    machines = parse_machines(["cuda:1", "pc2"])
    plan = plan_script(machines, [], ["not utf-8 \udcff"], {}, tmp_path / "h", PYTHON)
    card, remote = plan.jobs.values()
    assert choose_hosts_card(machines) == {"CUDA_VISIBLE_DEVICES": "5"}
    assert card.variables["CUDA_VISIBLE_DEVICES"] == "3"
    assert card.variables["PSYCHE_PYTHON"] == "/env/py"
    assert not remote.variables
    assert card.folder != remote.folder
    assert decode_message(encode_message(card)) == card
    with pytest.raises(ConfigError, match="the host's script"):
        choose_hosts_card([Device("cuda:0")])


def test_installations_are_compared() -> None:
    def describe(**changes: str) -> dict[str, str]:
        versions = (SCRIPTS | changes).items()
        return OURS | {f"script's {name}": value for name, value in versions if value}

    def compare(**changes: str) -> list[str]:
        return compare_installations(PC2, describe(), describe(**changes))

    assert compare() == []
    assert compare(torch="2.8")[0].startswith("torch is 2.8 there and 2.9 here;")
    assert compare(trl="")[0].endswith("ssh pc2 '/env/py -m pip install trl==1.0'")
    assert "'/env/py -m ensurepip && /env/py -m pip install" in compare(trl="", pip="")[0]
    with pytest.raises(ConfigError, match=r"pip install torch==2\.9"):
        compare(torch="")
    with pytest.raises(ConfigError, match=r"different protocol.*pip wheel.*ssh pc2.*/py -m pip"):
        compare_installations(PC2, describe(), describe() | {"protocol": "10"})
    with pytest.raises(ConfigError, match="/typo is not Python"):
        compare_installations(Remote("pc2", python="/typo"), describe(), OURS)


def test_root_installs_without_sudo() -> None:
    assert format_apt("rsync", {"uid": "0"}) == "apt update && apt install rsync"
    assert format_apt("rsync", {"uid": "1000"}) == "sudo apt update && sudo apt install rsync"


@pytest.mark.parametrize(
    "line", [b"Welcome", b"[]", b'["Exited", {}]', b'["Exited", {"code": []}]']
)
def test_malformed_message_is_refused(line: bytes) -> None:
    with pytest.raises(ValueError):
        decode_message(line)


def test_rsync_is_understood() -> None:
    progress = CopyProgress()
    for line in ("a", "  500  50%  1kB/s", "  1,000 100% 1kB/s (xfr#1, to-chk=1/2)", "  20  1% "):
        progress.on_line(line)
    assert progress.done_bytes == 1020
    assert isinstance(explain_rsync_failure(11, "write failed: No space left on device"), DiskFull)
    assert isinstance(explain_rsync_failure(30, "timeout"), Unavailable)


async def test_direct_path_is_preferred_and_a_missing_tunnel_is_explained() -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(await reader.readline())

    async def choose(*addresses: str) -> str:
        return await choose_route(Invitation(dict.fromkeys(addresses, ""), addresses[-1]))

    async with (
        await asyncio.start_server(echo, "127.0.0.1") as first,
        await asyncio.start_server(echo, "127.0.0.1") as second,
    ):
        with socket.socket() as other:
            other.bind(("127.0.0.1", 0))
            bound = (first.sockets[0], second.sockets[0], other)
            direct, tunnel, dead = (f"/ip4/127.0.0.1/tcp/{each.getsockname()[1]}" for each in bound)
            assert await choose(dead, direct, tunnel) == direct
            assert await choose(dead, tunnel) == tunnel
            with pytest.raises(Unavailable, match="is in use"):
                await choose(dead)
        with pytest.raises(ConfigError, match="AllowTcpForwarding"):
            await choose(dead)


def test_only_what_may_pass_is_tried_again() -> None:
    retries = Retries()
    unknown = ConfigError("no such machine")
    assert not retries.allows_after_error(unknown, has_connected=False)
    assert retries.allows_after_error(Unavailable("lost"), has_connected=True)
    assert retries.allows_after_error(unknown, has_connected=False), "its name sleeps with it"
    assert not Retries().allows_after_exit(1, 5, has_trained=False)
    assert not Retries().allows_after_exit(ExitCode.CONFIG, 5, has_trained=True), "excluded"
    tries = [
        retries.allows_after_exit(1, lasted_s, has_trained=True) for lasted_s in (5, 5, 5, 999)
    ]
    assert tries == [True, True, False, True]


def test_failure_shows_our_error_or_the_whole_traceback() -> None:
    traceback = ["Traceback (most recent call last):", *["  File"] * 30, "KeyError"]
    assert find_last_words(["loading", *traceback]) == traceback
    assert find_last_words(["loading", "error: other rows"]) == ["error: other rows"]
