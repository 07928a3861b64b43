"""`psyche-peer bootstrap` refuses bad addresses."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import RunId
from psyche_p2p.crypto.identity import Identity
from tests.support.cli import shell
from tests.support.node.codes import write_code
from tests.unit.cli.test_main import refused


def test_a_malformed_address_is_one_line_and_exit_code_3() -> None:
    code, line = refused("bootstrap", "--listen", "/ip4/127.0.0.1/tcq/1")
    assert code is ExitCode.CONFIG
    assert "'tcq' is not a supported protocol; write it like" in line
    code, line = refused("bootstrap", "--peer", "/ip4/127.0.0.1/tcp/1")
    assert (code, "does not include a peer id" in line) == (ExitCode.CONFIG, True)


@pytest.mark.parametrize(
    "words",
    [
        ("bootstrap", "--announce", "/ip4/203.0.113.7/tcp/0"),
        ("start", "--run-file", "run.toml", "--announce", "203.0.113.7"),
        ("witness", "--run-file", "run.toml", "--announce", "203.0.113.7", "--listen", "0.0.0.0"),
    ],
)
def test_announced_address_requires_a_port(words: tuple[str, ...]) -> None:
    code, line = refused(*words)
    assert code is ExitCode.CONFIG
    assert line.startswith("error: --announce ")
    assert "--listen" in line


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":40123",
        "203.0.113.7:",
        "203.0.113.7:0",
        "203.0.113.7:70000",
        "203.0.113.7:ssh",
        "203.0.113.7:1:2",
        "203.0.113.777",
        "0.0.0.0",
        "[::1",
        "my\npod",
        "tcp://pod.example.org:40123",
        "/ip4/203.0.113.7/tcp/40123",
    ],
)
def test_malformed_announce_is_one_line(text: str) -> None:
    code, line = refused("join", "--listen", "0.0.0.0:4001", "--announce", text)
    assert code is ExitCode.CONFIG
    assert line.startswith(f"error: --announce {text!r}")


@pytest.mark.parametrize("command", ["join", "witness"])
def test_bare_command_finds_the_run_on_the_lan(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_id = RunId(bytes(range(32)))
    address = f"/ip4/192.168.1.2/tcp/4001/p2p/{Identity.generate().peer_id}"
    lan = AsyncMock(return_value=[write_code(run_id, [address])])
    run_peer = Mock(return_value=ExitCode.OK)
    monkeypatch.setattr("psyche_p2p.api.discovery.discover_on_lan", lan)
    monkeypatch.setattr("psyche_p2p.cli.start.run_peer", run_peer)
    assert shell.run(command, "--home", tmp_path) == ExitCode.OK
    options = run_peer.call_args.args[0]
    assert options.run == run_id.hex()
    assert options.lan_run == run_id
    assert list(map(str, options.bootstrap)) == [address]
    assert options.is_witness == (command == "witness")
