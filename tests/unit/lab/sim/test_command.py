"""`tools/sim`: its output, timeline, and shrinking of failures."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner
from lab.attacks.catalogue import Attack
from lab.sim import __main__ as command
from lab.sim.monitor import Violation
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Schedule, random_schedule
from lab.sim.shrink import reduce_schedule, replay_command, shrink
from lab.sim.world import Result, World

from psyche_p2p.common.errors import ExitCode

FIGURES = {
    "rounds_decided",
    "violations",
    "messages_per_round",
    "bytes_per_round",
    "decide_latency_ms_p50",
    "virtual_s",
}


@pytest.mark.slow
def test_json_figures() -> None:
    arguments = ["--peers", "7", "--byzantine", "2", "--loss", "0.05", "--rounds", "3", "--json"]
    result = CliRunner().invoke(command.simulate, arguments)
    assert result.exit_code == 0
    figures = json.loads(result.stdout)
    assert figures.keys() >= FIGURES
    assert figures["rounds_decided"] >= 3, "samples of missing updates may take more rounds"
    assert figures["violations"] == 0


def test_exceeding_the_fault_bound_prints_a_warning() -> None:
    result = CliRunner().invoke(
        command.simulate, ["--peers", "3", "--byzantine", "1", "--rounds", "1"]
    )
    assert "3 peers tolerate 0 Byzantine" in result.stderr


@pytest.mark.nightly
def test_the_timeline_shows_every_peer_and_fault(tmp_path: Path) -> None:
    page = tmp_path / "out.html"
    arguments = ["--random", "--seed", "30", "--timeline", str(page)]
    result = CliRunner().invoke(command.simulate, arguments)
    assert result.exit_code == 0
    text = page.read_text()
    schedule = random_schedule(30)
    assert all(f"peer {index}" in text for index in range(schedule.peers))
    assert all(fault.kind.value in text for fault in schedule.faults)
    assert "block decided height 1 in view" in text
    assert "http" not in text.replace("http://www.w3.org/2000/svg", "")


@pytest.mark.slow
def test_a_page_that_cannot_be_written_is_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["sim", "--rounds", "1", "--timeline", "/nowhere/out.html"])
    assert command.main() == ExitCode.STORAGE
    assert "create the directory first" in capsys.readouterr().err


def test_a_failing_seed_is_shrunk_and_can_be_run_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A world that fails whenever a double voter is in it: all else is taken away."""

    class FakeWorld(World):
        def run(self, limit_ms: int) -> Result:
            attacks = {attack for _, kinds in self.schedule.byzantine for attack in kinds}
            broken = (Violation(0, "fake", ""),) if Attack.DOUBLE_VOTER in attacks else ()
            return Result(0, broken, 0, 0, 0, (), 0, False, 0, 0, 0)

        def is_quorum_lost(self) -> bool:
            return False

    monkeypatch.setattr(command, "World", FakeWorld)
    arguments = ["--random", "--peers", "7", "--byzantine", "2", "--schedules", "50"]
    result = CliRunner().invoke(command.simulate, arguments)
    assert result.exit_code == ExitCode.INVALID
    described, _, again = result.stdout.rpartition("again: tools/sim ")
    assert described.count("attacks:") == 1
    assert "Fault(" not in described
    assert CliRunner().invoke(command.simulate, again.split()).exit_code == ExitCode.INVALID


def test_shrinking_keeps_what_matters() -> None:
    storm = Fault(FaultKind.STORM, 10, 10, ())
    crash = Fault(FaultKind.CRASH, 20, 10, (0,))
    byzantine = ((1, (Attack.SILENT,)), (2, (Attack.FORGER,)))
    full = Schedule(4, 7, 3, LinkModel(loss=0.1), byzantine, (storm, crash))
    smallest = shrink(
        full, lambda schedule: crash in schedule.faults and 2 in schedule.byzantine_indices
    )
    assert smallest == replace(
        full, rounds=1, links=LinkModel(), byzantine=byzantine[1:], faults=(crash,)
    )
    words = replay_command(smallest, full).split()
    assert words[words.index("--without") + 1] == "0"
    assert words[words.index("--honest") + 1] == "1"
    assert reduce_schedule(full, (0,), (1,), clean_links=True) == replace(smallest, rounds=3)
