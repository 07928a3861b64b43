"""What `launch --on` advises works in the state that it advises it in, over real OpenSSH."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S

from tests.support.ssh import Network, needs_ssh, open_network

pytestmark = needs_ssh
_LAUNCH = "psyche-peer launch --on pc2"
_IDLE = """
import pathlib, re, time
log = pathlib.Path.home() / "log"
while log.exists() and not re.search("pc2: (loading|failed)", log.read_text()):
    time.sleep(0.1)
"""
"""A script that ends as soon as its worker has the files, or has failed."""


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with open_network(tmp_path) as opened:
        (opened.project / "idle.py").write_text(_IDLE)
        yield opened


def enter(network: Network, line: str) -> str:
    command = network.type(line)
    command.process.wait(PATIENCE_S)
    return command.output


def test_locked_key(network: Network) -> None:
    network.add("pc2")
    enter(network, "ssh-keygen -p -N passphrase -f ~/.ssh/id_ed25519")
    assert "unlock your key with ssh-add" in enter(network, f"{_LAUNCH} idle.py")
    keyboard = network.host.home / "keyboard"
    keyboard.write_text("#!/bin/sh\necho passphrase")
    keyboard.chmod(0o700)
    agent = f"SSH_ASKPASS={keyboard} SSH_ASKPASS_REQUIRE=force ssh-agent"
    assert "pc2: loading" in enter(network, f"{agent} sh -c 'ssh-add && {_LAUNCH} idle.py'")


def test_full_disk(network: Network) -> None:
    worker = network.add("pc2", mounts="mkdir .cache; mount -t tmpfs -o size=64k none .cache")
    assert "set XDG_CACHE_HOME there" in enter(network, f"{_LAUNCH} idle.py")
    with (worker.home / ".profile").open("a") as profile:
        profile.write("export XDG_CACHE_HOME=~/large")
    assert "pc2: loading" in enter(network, f"{_LAUNCH} idle.py")


def test_files_that_do_not_travel(network: Network) -> None:
    worker = network.add("pc2")
    enter(network, "mkdir ../data; echo row > ../data/rows; touch .settings")
    said = enter(network, f"{_LAUNCH} idle.py ../data")
    assert "with ln -s, and pass the link's path" in said
    assert "a line !PATH to .psycheignore" in said
    enter(network, f"ln -s ../data; echo '!.settings' > .psycheignore; {_LAUNCH} idle.py data")
    assert (worker.work / "data" / "rows").read_text() == "row\n"
    assert (worker.work / ".settings").exists()


@pytest.mark.parametrize(
    ("wrong", "advice", "right"),
    [
        ("idle", "write: -m NAME", "-m idle"),
        ("--join CODE idle.py", "leave out --join", "idle.py"),
        ("--env A idle.py", "or --env NAME=VALUE", "--env A=1 idle.py"),
    ],
)
def test_option(network: Network, wrong: str, advice: str, right: str) -> None:
    network.add("pc2")
    assert advice in enter(network, f"{_LAUNCH} {wrong}")
    assert "pc2: loading" in enter(network, f"{_LAUNCH} {right}")
