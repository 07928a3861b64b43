"""A peer's options: from their declaration to the command line and to the trainer."""

import socket
import subprocess
import sys
from pathlib import Path
from typing import get_args, get_type_hints

import pytest

from psyche_p2p.cli.start import join, read_peer_options, start, witness
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.model.checkpoint.reader import LoadStrategy
from psyche_p2p.node.options import Listen, PeerOptions, parse_listen, parse_name, parse_prompt
from psyche_p2p.training.state import open_training_state
from tests.support.coordinator.world import make_config
from tests.support.paths import ROOT
from tests.support.training.teams import make_setup

WITH_NEW_OPTIONS = """
import sys
import psyche_p2p.node, psyche_p2p.training
psyche_p2p.node.__path__.insert(0, sys.argv[1] + "/node")
psyche_p2p.training.__path__.insert(0, sys.argv[1] + "/training")

from psyche_p2p.cli.start import read_peer_options, start
from psyche_p2p.config import load_run_config, run_id
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.jobs.local_model import make_setup
from psyche_p2p.training.ipc.pipe import decode_message, encode_message

context = start.make_context("start", ["--home", *sys.argv[1:]])
options = read_peer_options(context.params)
config = load_run_config(options.run_file)
folder = Home(options.home).run_folder(run_id(config))
setup = make_setup(config, options, folder, "", compute_footprint(config, options), None)
print(options.new_in_node.name, decode_message(encode_message(setup)).new_in_training.name)
print(context.get_help())
"""


def parse(text: str) -> PeerOptions:
    return read_peer_options(start.make_context("start", text.split()).params)


@pytest.mark.slow
def test_a_declaration_alone_makes_a_flag_that_reaches_its_process(tmp_path: Path) -> None:
    for package, before in (("node", "    home: "), ("training", "    device: ")):
        field = f"    new_in_{package}: Annotated[Path | None, Flag()] = None\n"
        field += f'    """New for {package}."""\n'
        source = (ROOT / "psyche_p2p" / package / "options.py").read_text()
        (tmp_path / package).mkdir()
        (tmp_path / package / "options.py").write_text(source.replace(before, field + before))
    flags = "--run-file nano --new-in-node a/one --new-in-training b/two"
    command = [sys.executable, "-c", WITH_NEW_OPTIONS, str(tmp_path), *flags.split()]
    printed = " ".join(subprocess.check_output(command, text=True).split())
    assert printed.startswith("one two Usage:")
    assert "--new-in-node PATH New for node." in printed
    assert "--new-in-training PATH New for training." in printed


def test_trainer_keeps_its_options_whole(tmp_path: Path) -> None:
    setup = make_setup(tmp_path, make_config(), 0)
    assert open_training_state(setup).options is setup


def test_command_line_and_python_have_the_same_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.delenv("PSYCHE_UPNP", raising=False)
    assert parse("") == PeerOptions(name=socket.gethostname().partition(".")[0])
    assert PeerOptions().event_log == Path.home() / ".psyche-p2p" / "events.jsonl"


def test_flags_and_variables_become_values_in_the_units_of_their_fields(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("PSYCHE_UPNP", "0")
    monkeypatch.setenv("PSYCHE_TRAINER_COMMAND", "python 'my model.py'")
    assert parse(
        "--yes --no-lan --listen 10.0.0.1:7 --max-disk 0.5 --max-memory 2 "
        "--name pc --allow-host A --allow-host b:1 --no-compile"
    ) == PeerOptions(
        name="pc",
        assume_yes=True,
        advertises_on_lan=False,
        listen=Listen("10.0.0.1", 7),
        max_disk_bytes=500_000_000,
        max_memory_bytes=2_000_000_000,
        allowed_hosts=("a", "b:1"),
        compile=False,
        uses_upnp=False,
        trainer_command=("python", "my model.py"),
    )


def test_each_command_has_the_flags_of_its_role() -> None:
    some = {"home", "run", "tier", "device", "checkpoint"}
    lacking = [some - {flag.name for flag in command.params} for command in (start, join, witness)]
    assert lacking == [set(), {"run", "checkpoint"}, {"tier", "device", "checkpoint"}]


def test_event_log_cannot_leave_the_home_where_the_owners_commands_read_it() -> None:
    assert "events" not in {flag.name for flag in (*start.params, *join.params, *witness.params)}
    assert parse("--home somewhere").event_log == Path("somewhere", "events.jsonl")


def test_choices_are_those_that_the_trainer_knows() -> None:
    hints = get_type_hints(PeerOptions)
    known = {strategy.value for strategy in LoadStrategy}
    assert set(get_args(hints["load_strategy"])) == {"auto", *known}


def test_no_address_is_announced_that_cannot_be_dialled() -> None:
    assert not parse("--listen 127.0.0.1 --lan").advertises_on_lan
    with pytest.raises(ConfigError, match="needs a fixed port in --listen"):
        parse("--announce example.org")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.0.0.1", ["/ip4/127.0.0.1/tcp/0"]),
        ("0.0.0.0:4001", ["/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/4001"]),
        ("[::1]:65535", ["/ip6/::1/tcp/65535"]),
        ("::1", ["/ip6/::1/tcp/0"]),
    ],
)
def test_a_host_and_a_port_become_multiaddrs(text: str, expected: list[str]) -> None:
    assert list(map(str, parse_listen(text).multiaddrs)) == expected


@pytest.mark.parametrize(
    "text", ["", "example", "1.2.3.4:x", "1.2.3.4:65536", "1.2.3.4:-1", "[::1"]
)
def test_invalid_listen_is_refused_with_an_example(text: str) -> None:
    with pytest.raises(ConfigError, match="write it like"):
        parse_listen(text)


@pytest.mark.parametrize("text", ["x" * 33, "two\nlines", "\x1b[31m"])
def test_unprintable_or_long_name_is_refused(text: str) -> None:
    assert parse_name("Anna's PC") == "Anna's PC"
    with pytest.raises(ConfigError, match="cannot be a peer's name"):
        parse_name(text)


@pytest.mark.parametrize("text", [" ", "\x1b[31m", "caf\udce9"])
def test_empty_or_unprintable_report_prompt_is_refused(text: str) -> None:
    assert parse_prompt("def f():\n\t") == "def f():\n\t"
    with pytest.raises(ConfigError, match="is not a prompt"):
        parse_prompt(text)
