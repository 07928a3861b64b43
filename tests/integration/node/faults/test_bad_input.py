"""Operator mistakes end in one error line with a remedy, and the right exit code.

One peer has trained alone on a token file. Misconfigured peers then try to join it, and must not
affect it.
"""

from __future__ import annotations

import random
import re
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from lab.trainer.options import TrainerOptions

from psyche_p2p.config import load_run_config
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import Restarted, Stopped
from tests.support.node.faults.network import OPEN_NANO, PEER, Network, faulty_peer
from tests.support.node.faults.operator import begin, end, read_until, refuse
from tests.support.node.faults.other_python import make_stdlib
from tests.support.small_disk import small_disk

TOKENS = "corpus.bin"
ON_TOKENS = (
    "members.init_min_members=1",
    "data.provider=tokens",
    f'data.files=["{TOKENS}"]',
    "data.token_bytes=2",
)
IDLING = TrainerOptions(step_s=2.0).peer_arguments()
"""A trainer that mostly sleeps, which leaves the CPUs to the joining peers."""


@dataclass(frozen=True)
class Host:
    """The running peer, and the arguments for joining it."""

    network: Network
    folder: Path
    bootstrap: str
    name: str

    @property
    def run_file(self) -> str:
        return (self.folder / "network" / "run.toml").read_text()

    def coming(self, *arguments: str) -> list[str]:
        return ["--bootstrap", self.bootstrap, *arguments]


def write_tokens(folder: Path, seed: int) -> Path:
    folder.mkdir()
    (folder / TOKENS).write_bytes(
        bytes(byte for value in random.Random(seed).randbytes(100_000) for byte in (value, 0))
    )
    return folder


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    folder = tmp_path_factory.mktemp("bad-input")
    (folder / "network").mkdir()
    data = write_tokens(folder / "data", 1)
    with Network(folder / "network", (0,), ON_TOKENS, data_dir=data, words={0: IDLING}) as network:
        tally = network.peers[0].tally
        found = re.search(r'^name = "(.*)"', (folder / "network" / "run.toml").read_text(), re.M)
        assert found is not None
        yield Host(network, folder, tally.addresses[0], found[1])
        network.update()  # it has not noticed any of it
        assert not network.noted(network.peers[0], Stopped)
        assert not network.noted(network.peers[0], Restarted)
        assert network.peers[0].error_lines() == []


@pytest.fixture(scope="module")
def founders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[subprocess.Popen[str]]]:
    """Start two founders of one run, with different Python standard libraries."""
    folder = tmp_path_factory.mktemp("founders")
    run_file = folder / "run.toml"
    run_file.write_text(OPEN_NANO.replace("[members]", "[members]\ninit_min_members = 2"))
    stdlib = make_stdlib(folder / "stdlib", "abc.py")
    trainer = shlex.join(
        [sys.executable, "-m", "tests.support.node.faults.other_python", str(stdlib)]
    )
    arguments = ["--tier", "2", "--threads", "1", "--run-file", str(run_file)]
    peers = [begin(folder / "one", "start", *arguments)]
    try:
        bootstrap = read_until(peers[0], "bootstrap=").split("bootstrap=")[1].strip()
        coming = [*arguments, "--bootstrap", bootstrap, "--trainer-command", trainer]
        peers.append(begin(folder / "other", "start", *coming))
        yield peers
    finally:
        for peer in peers:
            peer.kill()
            peer.communicate()


# Cases that wait for the discovery timeout start together, and run during the other tests.


@pytest.fixture(scope="module", autouse=True)
def timing_out(
    host: Host, founders: list[subprocess.Popen[str]]
) -> Iterator[dict[str, subprocess.Popen[str]]]:
    forger_home = host.folder / "forger"
    forger_home.mkdir()
    run_file = host.folder / "forged.toml"
    run_file.write_text(OPEN_NANO)
    helpers = [
        begin(
            forger_home, "witness", "--run-file", str(run_file), program=faulty_peer("other-config")
        ),
        subprocess.Popen(
            [*PEER, "bootstrap", "--listen", "/ip4/127.0.0.1/tcp/0"],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        ),
    ]
    try:
        assert helpers[1].stdout is not None
        forger = read_until(helpers[0], "bootstrap=").split("bootstrap=")[1].strip()
        lonely = helpers[1].stdout.readline().strip()
        joiners = {
            name: begin(host.folder / name, "witness", *arguments)
            for name, arguments in {
                "id": host.coming("--run", "ff" * 32),
                "name": host.coming("--run", "nonesuch"),
                "lonely": ["--bootstrap", lonely],
                "forged": ["--bootstrap", forger],
            }.items()
        }
        helpers += joiners.values()
        yield joiners
    finally:
        for helper in helpers:
            helper.kill()
            helper.communicate()


@pytest.mark.parametrize(
    ("old", "new", "code", "expected"),
    [
        (
            "hidden_size = 64",
            "hidden_size = 256",
            ExitCode.MODEL,
            r"schema mismatch: the run '.*' of this network has [0-9a-f]{64}, the run file "
            r"[0-9a-f]{64}; config.hidden_size is 64 there, 256 here; join it",
        ),
        (
            "sequence_length = 64",
            "sequence_length = 32",
            ExitCode.CONFIG,
            r"is [0-9a-f]{64}, the run file's [0-9a-f]{64}; data.sequence_length is 64 there, 32",
        ),
    ],
)
def test_a_run_file_that_is_not_the_networks(
    host: Host, tmp_path: Path, old: str, new: str, code: ExitCode, expected: str
) -> None:
    run_file = tmp_path / "run.toml"
    assert old in host.run_file
    run_file.write_text(host.run_file.replace(old, new))
    found, line = refuse(tmp_path / "home", "witness", *host.coming("--run-file", str(run_file)))
    assert (found, bool(re.search(expected, line))) == (code, True), line


def test_software_whose_model_is_another(host: Host, tmp_path: Path) -> None:
    arguments = host.coming("--run", host.name)
    code, line = end(
        begin(tmp_path / "home", "witness", *arguments, program=faulty_peer("other-schema"))
    )
    assert code == ExitCode.MODEL, line
    hashes = "schema mismatch: the run has [0-9a-f]{64}, this software has [0-9a-f]{64}"
    assert re.search(f"{hashes}: config.qk_norm is \\(none\\) there, True here; use the", line), (
        line
    )


def test_a_run_and_a_run_file_that_differ(host: Host, tmp_path: Path) -> None:
    arguments = host.coming("--run", "another", "--run-file", str(host.folder / "network/run.toml"))
    code, line = refuse(tmp_path, "witness", *arguments)
    assert code == ExitCode.CONFIG
    assert "--run another is not the run of --run-file, which is nano-" in line


def test_data_that_differs(host: Host, tmp_path: Path) -> None:
    other = write_tokens(tmp_path / "other", 2)
    arguments = host.coming("--run", host.name, "--data-dir", str(other), "--threads", "1")
    code, line = refuse(tmp_path / "home", "start", *arguments)
    assert code == ExitCode.DATA, line
    pinned = load_run_config(host.folder / "network" / "run.toml").data.manifest
    assert f"the run's is {pinned}; compare" in line


def test_too_little_memory(tmp_path: Path) -> None:
    run_file = tmp_path / "run.toml"
    # by its activations: whether the disk has room for the parameters is asked first
    huge = OPEN_NANO.replace("intermediate_size = 512", "intermediate_size = 65536")
    huge = re.sub("(max_seq_len|sequence_length) = 128", r"\1 = 65536", huge)
    run_file.write_text(huge.replace("max_tier = 2", "max_tier = 7"))
    code, line = refuse(tmp_path / "home", "start", "--run-file", str(run_file))
    assert code == ExitCode.RESOURCES, line
    pattern = r"tier 0 needs about \d+\.\d GB, this device has \d+\.\d GB; use --tier [1-7]"
    assert re.search(pattern, line), line


def test_a_second_peer_with_the_same_identity(host: Host, tmp_path: Path) -> None:
    home = tmp_path / "home"
    home.mkdir()
    shutil.copy(host.network.peers[0].home / "peer.key", home / "peer.key")
    code, line = refuse(home, "witness", *host.coming("--run", host.name))
    assert code == ExitCode.RESOURCES, line
    assert "identity" in line


def test_a_second_peer_in_the_same_home(host: Host) -> None:
    peer = host.network.peers[0]
    before = peer.events_path.read_bytes()
    code, line = refuse(peer.home, "witness", *host.coming("--run", host.name))
    assert code == ExitCode.RESOURCES
    assert "another peer is running in" in line
    after = peer.events_path.read_bytes()
    assert after.startswith(before)
    assert b'"stopped"' not in after


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM], ids=["tcp", "udp"])
def test_a_taken_port(host: Host, tmp_path: Path, kind: socket.SocketKind) -> None:
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", 0))
        if kind is socket.SOCK_STREAM:
            taken.listen()
        port = taken.getsockname()[1]
        arguments = host.coming("--run", host.name, "--listen", f"127.0.0.1:{port}")
        code, line = refuse(tmp_path, "witness", *arguments)
    assert code == ExitCode.RESOURCES, line
    assert str(port) in line


def test_a_disk_that_is_full(host: Host, tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 1 << 16) as disk:
        (disk / "filler").write_bytes(bytes((1 << 16) - 8192))
        code, line = refuse(disk / "home", "witness", *host.coming("--run", host.name))
    assert code == ExitCode.STORAGE, line
    assert "No space left on device" in line


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("id", "no peer of run ffffffffff gives its configuration"),
        ("name", "no peer in this network is in a run named 'nonesuch', but in nano-"),
        ("lonely", "no peer in this network is in any run; check the bootstrap address"),
        ("forged", "gave a config whose hash differs: "),
    ],
)
def test_no_such_run(
    timing_out: dict[str, subprocess.Popen[str]], name: str, expected: str
) -> None:
    code, line = end(timing_out[name])
    assert code == ExitCode.NETWORK, line
    assert expected in line


def test_founders_on_two_pythons(founders: list[subprocess.Popen[str]]) -> None:
    """Neither exits, since the other may be fixed; each logs which file differs."""
    for peer in founders:
        line = read_until(peer, "a peer signed a different genesis")
        pattern = r'cause="abc.py differs: \d+ bytes of hash \w+ here, \d+ bytes of hash \w+ there"'
        assert re.search(pattern, line), line
