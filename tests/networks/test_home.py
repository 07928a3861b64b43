"""A default run in a home: the specification's commands, and a founder that dies."""

import importlib.util
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from _environment import TOOLS
from lab.localnet.peer import Peer, Tally

from psyche_p2p.common.events import RunFound
from psyche_p2p.node.storage.home import Home
from tests.support.readme import read_command
from tests.support.real_peers import SLOW_MACHINE, SMALL_MODEL, expect_progress, wait_until

_PROGRAM = (sys.executable, "-m", "psyche_p2p.cli")
_ON_LOOPBACK = ("--listen", "127.0.0.1", "--dashboard-port", "off")
_TRAINER = ("--threads", "1", *SLOW_MACHINE.peer_arguments())


def call(*words: object) -> str:
    command = [*_PROGRAM, *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{shlex.join(command)}: {done.stderr}"
    return done.stdout


@contextmanager
def running(folder: Path, name: str, *words: object) -> Iterator[Peer]:
    (home := folder / name).mkdir(exist_ok=True)
    with closing(Peer(0, Tally(Home(home).identity().peer_id, 0, "trainer"), home)) as peer:
        peer.start([*_PROGRAM, *map(str, words), "--home", str(home)])
        try:
            yield peer
        finally:
            peer.kill()


def read_line(peer: Peer, pattern: str) -> str:
    wait_until([peer], pattern, lambda: re.search(pattern, peer.log_path.read_text()))
    return str(re.findall(pattern, peer.log_path.read_text())[-1])


def read_words(name: str, value: str = "") -> list[str]:
    """Return the arguments of a command in the README, with `value` for its placeholder."""
    return shlex.split(re.sub(r"<\w+>", value, read_command(name)))[1:]


@pytest.mark.nightly
def test_machines_knock_and_go_on_without_their_founder(tmp_path: Path) -> None:
    changes = (f"--set={change}" for change in SMALL_MODEL)
    call("run", "create", "nano", "--tokens", 10**8, *changes, "--out", tmp_path / "my-run")
    with ExitStack() as stack:

        def start(name: str, *words: object) -> Peer:
            return stack.enter_context(
                running(tmp_path, name, *words, *_ON_LOOPBACK, "--name", name)
            )

        def admit(peer: Peer) -> str:
            return call("run", "invite", read_line(peer, r"owner types (\S+)"), "--home", pc.home)

        pc = start("pc", "start", tmp_path / "my-run", *_TRAINER)
        address = read_line(pc, r"start --bootstrap (\S+)")
        laptop = start("laptop", *read_words("start --bootstrap", address), "--yes", *_TRAINER)
        witness = start("witness", *read_words("witness", address), "--yes")
        assert admit(laptop) == "laptop is admitted\n"
        assert admit(witness) == "witness is admitted\n"
        expect_progress([pc, laptop])
        wait_until([witness], "the witness follows the run", lambda: witness.tally.accepted)
        witness.kill()
        expect_valid_update(pc)
        expect_observer_to_hear(tmp_path / "my-run" / "run.toml", address)

        code = json.loads(call("run", "invite", "--json", "--home", pc.home))["code"]
        assert "0 of 1" in call("run", "invite", "--list", "--home", pc.home)
        friend = start("friend", "join", code, "--witness", "--yes")
        wait_until([friend], "the friend follows the run", lambda: friend.tally.accepted)

        os.killpg(friend.pid, signal.SIGSTOP)  # or it would be a quorum with the laptop
        pc.kill()
        assert "pc" in read_line(laptop, r'waiting for ([\w ,]+)" remedy=.*run continue')
        status = call("run", "status", "--home", laptop.home)
        assert re.search(r"no quorum: waiting for [\w ,]*pc", status)
        shutil.copy(pc.home / "owner.key", laptop.home)
        last_round = max(laptop.tally.accepted)
        successor = stack.enter_context(running(tmp_path, "laptop", "run", "continue"))
        assert int(read_line(successor, r"continues after (\d+) of")) >= last_round - 1
        os.killpg(friend.pid, signal.SIGCONT)

        def has_moved(peer: Peer) -> bool:
            return len({e.run_id for e in peer.tally.noted if isinstance(e, RunFound)}) == 2

        pc = start("pc", "start", tmp_path / "my-run", *_TRAINER)
        peers = [successor, pc, friend]
        wait_until(peers, "all are in the successor", lambda: all(map(has_moved, peers)))
        wait_until(
            peers,
            "the founder is admitted",
            lambda: "machine joined name=pc" in read_end(successor),
        )


def expect_valid_update(peer: Peer) -> None:
    """Find the newest update in the log, and give it to the program of `tools/inspect-blob`."""
    lines = call("inspect", "log", "--json", "--home", peer.home).splitlines()
    *_, update = (update for line in lines for update in json.loads(line)["updates"])
    _, *program = TOOLS["inspect-blob"]
    _, _, blob = read_words("inspect blob <hash", update["blob"])
    words = (blob, "--home", str(peer.home))
    shown = subprocess.check_output([sys.executable, *program, *words], text=True)
    assert "down_proj" in shown


def read_end(peer: Peer) -> str:
    return peer.log_path.read_text().rpartition(" configuration run=")[2]


def expect_observer_to_hear(run_file: Path, address: str) -> None:
    if importlib.util.find_spec("libp2p") is None:
        assert os.environ.get("PSYCHE_TEST_SKIPS") != "fail", "the observer extra is not installed"
        return
    lines = call(
        "inspect", "gossip", "--config", run_file, "--peer", address, "--count", 20, "--json"
    )
    assert len({json.loads(line)["sender"] for line in lines.splitlines()}) > 1, "one is forwarded"
