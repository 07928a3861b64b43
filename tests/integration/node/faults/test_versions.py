"""Real peers of another protocol version are refused; a peer that keeps diverging stops."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from psyche_p2p.config import toml_lines
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import Diverged
from psyche_p2p.version import PROTOCOL_VERSION
from tests.support.coordinator.world import make_config
from tests.support.node.faults.faulty_peer import CORRUPT
from tests.support.node.faults.network import Network, faulty_peer
from tests.support.node.faults.operator import ask, begin, end, read_until

NEWER = (sys.executable, "-m", "tests.support.node.faults.other_version")
OURS, NEXT = PROTOCOL_VERSION, PROTOCOL_VERSION + 1
MUST_UPDATE = f"version {NEXT}, this software speaks {OURS}; update psyche-p2p on this machine"
WARMUP_S = 600
"""Longer than a test waits, so a run that waited for the refused peer would fail it."""
ONE_EPOCH = (
    "members.init_min_members=3",
    "members.max_missed_rounds=1000",  # a dropped peer could not withdraw
    "rounds.epoch_s=3600",
    f"rounds.warmup_s={WARMUP_S}",
)


@pytest.fixture(scope="module")
def newer_run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Serve a run with the next version; yield its template, bootstrap address and invite code."""
    folder = tmp_path_factory.mktemp("newer")
    template = folder / "run.toml"
    lines = toml_lines(make_config())
    template.write_text("\n".join(line for line in lines if "protocol_version" not in line))
    host = begin(folder / "home", "witness", "--run-file", str(template), program=NEWER)
    try:
        address = read_until(host, "bootstrap=").split("bootstrap=")[1].strip()
        code = read_until(host, f"psyche:{NEXT}:").split()[-1]
        yield {"template": str(template), "address": address, "code": code}
    finally:
        host.terminate()
        host.communicate()


@pytest.mark.parametrize(
    "command",
    [
        "join {code}",
        "start --bootstrap {address}",
        "witness --bootstrap {address} --run test",
        "witness --bootstrap {address} --run-file {template}",
    ],
)
def test_older_peer_is_told_to_update(
    command: str, newer_run: dict[str, str], tmp_path: Path
) -> None:
    code, line = end(begin(tmp_path, *command.format(**newer_run).split()))
    assert code == ExitCode.CONFIG
    assert line.endswith(MUST_UPDATE)


def test_older_visitor_is_told_to_update(newer_run: dict[str, str], tmp_path: Path) -> None:
    status = ask("status", "--bootstrap", newer_run["address"], "--home", str(tmp_path))
    assert status.returncode == ExitCode.CONFIG
    assert status.stderr.endswith(f"{MUST_UPDATE}\n")


def test_run_waits_neither_for_a_newer_founder_nor_for_a_diverging_peer(tmp_path: Path) -> None:
    programs = {2: faulty_peer(CORRUPT), 3: NEWER}
    with Network(tmp_path, (0,) * 4, ONE_EPOCH, programs, range(3), expected_ends=[3]) as network:
        first, second, faulty, newer = network.peers
        network.until_ended(newer)
        assert newer.exit_code == ExitCode.CONFIG
        assert (
            f"version {OURS}, this software speaks {NEXT}; the run's owner" in newer.last_log_line()
        )
        assert network.changes(first, newer) == []

        (faulty.home / CORRUPT).write_text("in every round")
        network.until_ended(faulty)
        assert faulty.exit_code == ExitCode.DIVERGED
        assert "diverged from the run's 3 times in a row" in faulty.last_log_line()
        assert len(network.noted(faulty, Diverged)) >= 3
        network.until_back(first, second)
        network.require_equal_roots(besides=[faulty, newer])
        network.until_changed([first], faulty, "withdrew")
        assert not any("disconnected" in peer.log_path.read_text() for peer in network.peers)
